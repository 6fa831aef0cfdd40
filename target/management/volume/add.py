"""The command ``volume add``, which creates a volume at one site, or a pair at both. [IO]

For a pair, it configures a pending volume at both sites, creates the pair, and only then shows the volume to hosts.
Hosts therefore never see the S-VOL under a WWID of its own, and two new volumes are known to be equal without a copy.
"""

import asyncio
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from storage_model.errors import UserError
from storage_model.options.sizes import format_exact_size, parse_size
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal
from storage_model.pair.tiebreak import Protection
from storage_model.protocol.management import JsonObject
from storage_model.standards.scsi_sense import SenseKey
from target.configuration.lun_history import first_free
from target.configuration.volumes import MAX_LUN, Pending, check_name
from target.management.context import Arguments, Context, PeerUnavailable
from target.management.volume.steps import (
    LOCAL,
    REPLICATED,
    STRETCHED,
    CommandSite,
    SiteFacts,
    VolumeFacts,
    find_control,
    take_name,
)
from target.replication.data_path.status_report import build_pair_status
from target.replication.replica.replica import Replica

POLL_SECONDS = 0.02
PROGRESS_SECONDS = 2.0
PAIR_CHANGE_SECONDS = 20.0  # how long a command retries a pair change that is refused for a transient reason
WITNESS_SECONDS = 5.0  # how long a new pair waits for a witness that an array cannot use
SETTLE_SECONDS = 30.0  # how long a new pair waits for an automatic resync, or for its arbiter

_Facts = Mapping[CommandSite, SiteFacts]


@dataclass(frozen=True, slots=True)
class _Request:
    """The validated arguments. ``settings`` has the keys of ``VolumeFacts.settings`` that the command can set."""

    name: str
    settings: dict[str, Any]
    lun: int | None
    file: str | None
    peer_file: str | None

    def file_at(self, site: CommandSite) -> str | None:
        return self.file if site.peer is None else self.peer_file


async def add_volume(context: Context, arguments: Arguments) -> JsonObject:
    """Add a volume, or complete an earlier attempt. Return its LUN, WWID and URLs once it is protected."""
    request, here = _parse_request(context, arguments), CommandSite(context)
    _ = context.drop_ins  # fails without a state directory
    if request.settings["mode"] == LOCAL:
        async with context.this_site():
            facts = {here: await here.inspect(request.name)}
            _check_existing(request, facts)
            numbers = _choose_numbers(request, facts, await _ask_peer(context, request.name))
            await _configure(request, here, request.settings, numbers[here])
            return _describe_result(request, {here: await here.inspect(request.name)}, facts)
    async with context.both_sites() as peer:
        sites = CommandSite(context, peer), here
        before = await _inspect(sites, request.name)
        await _add_pair(context, request, before)
        for site in sites:
            await site.run("volume.set-pending", name=request.name)
        result = _describe_result(request, await _inspect(sites[::-1], request.name), before)
    return result | await _wait_until_protected(context, request.name)


def _parse_request(context: Context, arguments: Arguments) -> _Request:
    name, mode, block = take_name(arguments), arguments.take("mode", str, LOCAL), arguments.take("block", int, 512)
    size_bytes = parse_size(arguments.take("size", str, required=True), "size")
    group, fence, lun = arguments.take("group", str), arguments.take("fence", str), arguments.take("lun", int)
    file, peer_file = arguments.take("file", str), arguments.take("peer_file", str)
    settings = {
        "block": block,
        "provisioning": "full" if arguments.take("full", bool, False) else "thin",
        "quorum": arguments.take("quorum", bool, False),
        "mode": mode,
    }
    arguments.reject_unknown_keys()
    for is_invalid, message in (
        (mode not in (LOCAL, REPLICATED, STRETCHED), f"mode {mode!r} must be local, replicated or stretched"),
        (block not in (512, 4096), f"--block {block} must be 512 or 4096"),
        (block and size_bytes % block, f"size: {size_bytes} bytes are not a whole number of {block}-byte blocks"),
        (fence is not None and mode != REPLICATED, "--fence requires --replicated"),
        (fence and fence.upper() not in FenceLevel.__members__, f"--fence {fence} must be never, data or status"),
        (mode == LOCAL and (group or peer_file), "--group and --peer-file require --stretched or --replicated"),
        (lun is not None and not 0 <= lun <= MAX_LUN, f"--lun {lun} must be 0 to {MAX_LUN}"),
        ((file or peer_file) and not context.is_local, "--file and --peer-file work only on the array's machine"),
        (any(path and not os.path.isabs(path) for path in (file, peer_file)), "--peer-file must be an absolute path"),
    ):
        if is_invalid:
            raise UserError(message)
    if mode != LOCAL:
        group = check_name(name if group is None else group, "--group")
        settings |= {"group": group, "fence": (fence or "never").lower()}
    return _Request(name, {"size": format_exact_size(size_bytes), **settings}, lun, file or None, peer_file or None)


async def _inspect(sites: Sequence[CommandSite], name: str) -> dict[CommandSite, SiteFacts]:
    return {site: await site.inspect(name) for site in sites}


async def _ask_peer(context: Context, name: str) -> list[SiteFacts]:
    """Return the peer's facts if it responds, so that a local volume gets a LUN with which it can be paired later."""
    try:
        return [SiteFacts.from_json(await context.query_peer("volume.inspect", name=name))]
    except UserError:
        return []


def _list_volumes(facts: _Facts) -> dict[CommandSite, VolumeFacts]:
    return {site: each.volume for site, each in facts.items() if each.volume is not None}


def _check_existing(request: _Request, facts: _Facts) -> None:
    """Raise UserError if a volume of this name exists, and the request neither repeats its creation nor pairs it."""
    name, volumes = request.name, _list_volumes(facts)
    is_intact = len(volumes) == 2 and all(volume.is_paired for volume in volumes.values())
    for site, volume in volumes.items():
        where = f"volume {name} exists at {site.name}"
        if volume.is_offline:
            raise UserError(f"{where}, but is offline", fix="see pairctl health")
        if volume.pending == Pending.REMOVE.value and not is_intact:
            raise UserError(f"{where}, but its removal was interrupted", fix=f"first run pairctl volume remove {name}")
        found = volume.settings | {"LUN": volume.lun, "file": volume.location}
        wanted = request.settings | {"LUN": request.lun, "file": request.file_at(site)}
        if not volume.has_pair:
            del found["mode"]
        for key, value in found.items():
            if wanted.get(key) not in (None, value):
                is_larger = key == "size" and parse_size(str(wanted[key]), key) > parse_size(str(value), key)
                fix = f"run pairctl volume grow {name} {wanted[key]}" if is_larger else "repeat the original options"
                raise UserError(f"{where} with {key} {value}, not {wanted[key]}", fix=f"{fix}, or choose another name")
    if any(volume.is_paired for volume in volumes.values()) and sum(each.has_pair for each in volumes.values()) < 2:
        raise UserError(f"pair {name} exists, but only one site has it in its configuration", fix="see pairctl health")


def _choose_numbers(
    request: _Request, facts: _Facts, others: Sequence[SiteFacts] = ()
) -> dict[CommandSite, tuple[int, int]]:
    """Return the LUN and LDEV for each site. A new volume gets the LUN of its other replica if that is free."""
    known = (*facts.values(), *others)
    luns, ldevs = {lun for each in known for lun in each.luns}, {ldev for each in known for ldev in each.ldevs}
    volumes, numbers = [each.volume for each in known if each.volume is not None], {}
    for site, each in facts.items():
        lun = request.lun
        if lun is not None and each.volume is None and each.volume_at(lun):
            raise UserError(
                f"--lun {lun} belongs to volume {each.volume_at(lun)} at {site.name}", fix="omit the option"
            )
        if lun is None:
            lun = volumes[0].lun if volumes and not each.volume_at(volumes[0].lun) else first_free(luns, 0, 0)
        ldev = volumes[0].ldev if volumes and volumes[0].ldev not in each.ldevs else first_free(ldevs, lun + 1, 1)
        numbers[site] = lun, ldev
    return numbers


async def _configure(request: _Request, site: CommandSite, settings: JsonObject, numbers: tuple[int, int]) -> bool:
    """Configure the volume at one site. Return True if that has created its file."""
    lun, ldev = numbers
    arguments = {"name": request.name, "settings": settings, "lun": lun, "ldev": ldev, "file": request.file_at(site)}
    return bool((await site.run("volume.configure", **arguments))["has_created_file"])


async def _add_pair(context: Context, request: _Request, before: _Facts) -> None:
    """Configure the volume at both sites and create its pair. On a refusal, undo what this call has configured."""
    _check_existing(request, before)
    _check_group(context, request)
    numbers, created = _choose_numbers(request, before), dict[CommandSite, bool]()
    physical = next((volume.settings["physical"] for volume in _list_volumes(before).values()), None)
    try:
        for site in before:
            created[site] = await _configure(request, site, request.settings | {"physical": physical}, numbers[site])
        replica = await wait_until_settled(context, request.name)
        if replica.role is PairRole.SMPL:
            await change_pair(context, request.name, await _plan_create(context, request, before))
    except PeerUnavailable:
        raise
    except UserError:
        control = find_control(context.array, request.name)
        if control is None or (control.replica.role is PairRole.SMPL and control.replica.has_nothing_prepared):
            for site, has_created_file in reversed(created.items()):
                with suppress(UserError):  # the cause of the refusal matters more, and volume remove undoes the rest
                    await _undo(site, request.name, before[site].volume, erase=has_created_file)
        raise


async def _undo(site: CommandSite, name: str, before: VolumeFacts | None, *, erase: bool) -> None:
    if before is None:
        await site.run("volume.drop", name=name, erase=erase)
    elif not before.has_pair:
        await site.run("volume.unpair", name=name)


def _check_group(context: Context, request: _Request) -> None:
    group, is_stretched = request.settings["group"], request.settings["mode"] == STRETCHED
    if any(pair.group == group and pair.is_stretched is not is_stretched for pair in context.reloader.config.pairs):
        other = REPLICATED if is_stretched else STRETCHED
        raise UserError(f"group {group} consists of {other} volumes", fix=f"use --{other}, or another --group")


async def _plan_create(context: Context, request: _Request, before: _Facts) -> PairRequest:
    """Choose the P-VOL's site: that of the data, of the hosts, of an existing file, of the group, or this one."""
    name, (peer, here), config = request.name, before, context.array.config
    volumes = _list_volumes(await _inspect((here, peer), name))
    with_data = [site for site in volumes if (await site.run("volume.probe", name=name))["has_data"]]
    if len(with_data) > 1:
        fix = f"volume remove {name} at the site whose data you do not need"
        if sum(each.has_pair for each in _list_volumes(before).values()) > 1:  # that would remove both volumes
            fix = f"create {name} --overwrite at the site whose data you want to keep"
        raise UserError(
            f"volume {name} has data at both {here.name} and {peer.name}, and pairing would overwrite one of them",
            fix=f"run pairctl {fix}, and then repeat this command",
        )
    control = find_control(context.array, name)
    assert control is not None
    roles = {member.role for member in control.group.replicas.members}
    group_site = [here if PairRole.P_VOL in roles else peer] if len(roles) == 1 else []
    used = [site for site, volume in volumes.items() if volume.used_by]
    existing = [site for site, volume in volumes.items() if volume.pending != Pending.CREATE.value]
    candidates = with_data or used or existing or [here, peer]
    source = next((site for site in group_site if site in candidates), candidates[0])
    if target := next((site for site in used if site is not source), None):
        raise UserError(
            f"volume {name} at {target.name} would be overwritten, but {', '.join(volumes[target].used_by)} uses it",
            fix="log that host out, and repeat this command",
        )
    if group_site not in ([], [source]) and request.settings["mode"] != STRETCHED:  # a stretched pair follows its group
        group = request.settings["group"]
        raise UserError(
            f"volume {name} is at {source.name}, but the P-VOLs of group {group} are at {group_site[0].name}",
            fix=f"choose another --group, or first run pairctl takeover {group} at {source.name}",
        )
    return PairRequest(PairVerb.CREATE, config.serial, remote_p_vol=source is peer, no_copy=not (existing or with_data))


def _require_replica(context: Context, name: str) -> Replica:
    if (control := find_control(context.array, name)) is None:
        raise UserError(f"volume {name} has been removed or unpaired by another command")
    return control.replica


async def wait_until_settled(context: Context, name: str) -> Replica:
    """Return the replica of the volume ``name`` once it is connected and has no change in doubt. Raises UserError."""
    deadline, peer = time.monotonic() + PAIR_CHANGE_SECONDS, context.array.config.peer_site_name
    while not ((replica := _require_replica(context, name)).is_connected and replica.has_nothing_prepared):
        if not replica.link.is_up:
            raise PeerUnavailable(
                f"the link to {peer} was lost during the command", fix="repeat it when the link is up"
            )
        if time.monotonic() > deadline:
            raise UserError(f"the pair of volume {name} does not connect to {peer}", fix="see pairctl health")
        await asyncio.sleep(POLL_SECONDS)
    return replica


async def change_pair(context: Context, name: str, request: PairRequest) -> None:
    """Create or delete the pair of the volume ``name``, unless that is done, and retry transient refusals."""
    deadline, is_create = time.monotonic() + PAIR_CHANGE_SECONDS, request.verb is PairVerb.CREATE
    while ((await wait_until_settled(context, name)).role is PairRole.SMPL) is is_create:
        control = find_control(context.array, name)
        assert control is not None
        try:
            await control.request(request)
        except PairRefused as refused:
            # The peer may not have completed the handshake yet.
            is_transient = refused.refusal.sense_key == SenseKey.NOT_READY or refused.refusal is Refusal.NOT_CONFIGURED
            if not is_transient or time.monotonic() > deadline:
                verb, reason = request.verb.describe(context.array.sites), refused.describe(context.array.sites)
                raise UserError(f"cannot {verb} the pair of volume {name}: {reason}") from None
            await asyncio.sleep(POLL_SECONDS)


def _describe_result(request: _Request, facts: _Facts, before: _Facts) -> JsonObject:
    volumes = _list_volumes(facts)
    local = next(iter(volumes.values()))
    return {
        "name": request.name,
        **request.settings,
        "lun": local.lun,
        "wwid": local.wwid,
        "is_changed": any(each.volume is None or each.volume.pending for each in before.values())
        or any(each.is_paired is not local.is_paired for each in _list_volumes(before).values()),
        "sites": [
            {"site": site.name, "lun": volume.lun, "file": volume.location, "urls": volume.urls}
            for site, volume in volumes.items()
        ],
    }


async def _wait_until_protected(context: Context, name: str) -> JsonObject:
    """Wait for the initial copy and, for a stretched pair, its arbiter. Return the state, and a warning if it stays."""
    waiting_since = reported_at = time.monotonic()
    while True:
        replica, now = _require_replica(context, name), time.monotonic()
        warning, patience_seconds = _assess(context, replica)
        if replica.state is PairState.COPY and replica.is_connected:
            waiting_since = now
        if not warning or now - waiting_since >= patience_seconds:
            is_protected = replica.protection is Protection.PROTECTED
            return {"state": replica.state.name, "is_protected": is_protected, "warning": warning}
        if now - reported_at >= PROGRESS_SECONDS:
            text, reported_at = f"waiting: {replica.protection.describe(replica.sites.peer)}", now
            if replica.state is not PairState.PAIR:
                text = f"{replica.state.name}: {build_pair_status(replica).copy_percent}% in sync"
            context.progress(text)
        await asyncio.sleep(POLL_SECONDS)


def _assess(context: Context, replica: Replica) -> tuple[str, float]:
    """Return why the pair is not protected yet, or "", and how many seconds it is worth waiting for that to change."""
    config, protection = context.array.config, replica.protection
    if not replica.is_connected:
        return f"not replicated, because {config.peer_site_name} is not connected; see pairctl health", 0.0
    if replica.state is PairState.PSUS:
        return f"not replicated, because the pair is split; run pairctl resync {replica.identity.name}", 0.0
    if replica.state is not PairState.PAIR:
        return "not replicated, because an error has suspended the pair; see pairctl health", SETTLE_SECONDS
    if protection in (Protection.PROTECTED, Protection.NONE):
        return "", 0.0
    if config.witness is None:
        return "no automatic failover, because there is no witness; run pairctl witness set URL", 0.0
    reason = protection.describe(config.peer_site_name, config.site_name)
    needs_witness = protection in (Protection.WITNESS_UNUSABLE, Protection.WITNESS_UNUSABLE_AT_PEER)
    seconds = WITNESS_SECONDS if needs_witness else SETTLE_SECONDS
    return f"no automatic failover, because {reason}; see pairctl health", seconds
