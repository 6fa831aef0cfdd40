"""The command ``snapshot restore``: check for hosts at both sites, restore, and wait for the resync. [IO]"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from target.array.snapshots.pairs import POLL_SECONDS, SETTLE_SECONDS
from target.array.snapshots.restore import Restore
from target.array.snapshots.scope import find_controls, find_snapshot, find_unit, find_volumes
from target.management.context import Arguments, Command, Context, PeerUnavailable
from target.management.snapshots import describe_snapshot, report_while, take_names
from target.management.volume.steps import is_this_site
from target.replication.control.control import PairControl
from target.replication.data_path.status_report import build_pair_status

MAX_NAMED_HOSTS = 8


async def restore_snapshot(context: Context, arguments: Arguments) -> JsonObject:
    """Restore the volumes of ``name`` to ``snapshot``. ``notes`` lists the steps that are left to the operator."""
    array, (name, snapshot), site = context.array, take_names(arguments), arguments.take("site", str)
    if site is not None and not is_this_site(array.config, site):
        raise UserError(f"--site {site}: a restore runs at the snapshot's site; run the command there, or use -a")
    records = find_snapshot(array, name, snapshot)
    volumes = [record.volume for record in records]
    controls = array.restores.find_pairs(volumes).controls
    s_vols = [each for each in controls if each.replica.role is PairRole.S_VOL]
    armed = [each for each in controls if each.replica.is_armed]
    restore = array.restores.start(records, lambda: _check_no_hosts(context, volumes))
    try:
        await report_while(context, restore.wait(), lambda: _describe_progress(restore))
    except UserError as error:
        has_moved = any(each.replica.role is PairRole.P_VOL for each in s_vols)
        if has_moved and not array.restores.find_unfinished(volumes[0]):
            raise UserError("; ".join((str(error), *await _settle_pairs(context, controls, s_vols, armed)))) from None
        raise
    notes = await _settle_pairs(context, controls, s_vols, armed)
    if added := [each for each in find_volumes(array, name) if each not in volumes]:
        notes.append(f"the snapshot does not include {', '.join(added)}, which kept the present data")
    result = describe_snapshot(array, array.snapshots.list_records(number=records[0].number) or records)
    states = {each.replica.identity.name: each.replica.state.name for each in controls}
    return result | {"restored_bytes": restore.total_bytes, "pairs": states, "notes": notes}


def _describe_progress(restore: Restore) -> str:
    if restore.total_bytes is None:
        return f"checking {restore.label}"
    return f"restoring {restore.label}: {format_bytes(restore.done_bytes)} of {format_bytes(restore.total_bytes)}"


def _list_hosts(context: Context, volumes: Sequence[str]) -> list[str]:
    """Return the initiators, other than pairctl, that are logged in and may see any of ``volumes``."""
    array = context.array
    assert array.portal is not None
    luns = [find_unit(array, volume).lun for volume in volumes]
    nexuses = [each.nexus for each in array.portal.logged_in if each.nexus and each.origin != context.origin]
    hosts = {each.initiator_name for each in nexuses if any(lun in array.server.visible_units(each) for lun in luns)}
    hosts.update(host for lun in luns for host in array.list_initiators(lun))
    return sorted(hosts - {PAIRCTL_INITIATOR_NAME})


async def _list_hosts_for_peer(context: Context, arguments: Arguments) -> JsonObject:
    pairs = arguments.take("pairs", list, required=True)
    return {"hosts": _list_hosts(context, [each.volume for each in context.array.config.pairs if each.name in pairs])}


async def _check_no_hosts(context: Context, volumes: Sequence[str]) -> None:
    """Raise UserError if a host is logged in here, or at a connected peer. No host can write at a disconnected one."""
    config, replicas = context.array.config, [each.replica for each in find_controls(context.array, volumes)]
    hosts = [f"{host} at {config.site_name}" for host in _list_hosts(context, volumes)]
    if pairs := [each.identity.name for each in replicas if each.is_connected and each.role is not PairRole.SMPL]:
        try:
            reply = await context.query_peer("snapshot.hosts", pairs=pairs)
        except PeerUnavailable as error:
            raise UserError(f"cannot check for hosts, because {error}; repeat the command") from None
        hosts += [f"{host} at {config.peer_site_name}" for host in reply["hosts"]]
    if hosts:
        more = f" and {len(hosts) - MAX_NAMED_HOSTS} more" if hosts[MAX_NAMED_HOSTS:] else ""
        raise UserError(
            f"hosts are logged in: {', '.join(hosts[:MAX_NAMED_HOSTS])}{more}; log them out, or take the volumes from"
            " them with pairctl host remove, and repeat the command"
        )


async def _settle_pairs(
    context: Context, controls: Sequence[PairControl], s_vols: Sequence[PairControl], armed: Sequence[PairControl]
) -> list[str]:
    """Wait for the resync, return active/passive P-VOLs to the peer, and arm quorum disks. Return the steps left."""
    if not controls:
        return []
    peer, notes = context.array.config.peer_site_name, []
    name = controls[0].group_name if len(controls) > 1 else controls[0].replica.identity.name
    is_in_sync = await _wait_for_resync(context, controls)
    if not is_in_sync and controls[0].replica.is_connected:
        notes.append(f"{name} is still suspended; see pairctl health")
    elif not is_in_sync:
        notes.append(f"{peer} is not connected; {name} resyncs when it is. If it does not, run pairctl resync {name}")
    if moved := [each for each in s_vols if not each.replica.identity.is_stretched]:
        with suppress(UserError):
            if is_in_sync:
                async with context.both_sites() as session:
                    await session.call("snapshot.swap", pair=moved[0].replica.identity.name)
                await _wait_for_resync(context, controls)
        if moved[0].replica.role is PairRole.P_VOL:
            notes.append(f"the P-VOL has moved to this site; to move it back, run pairctl takeover {name} at {peer}")
    for control in armed:
        with suppress(PairRefused):
            await control.request(PairRequest(PairVerb.SPLIT, control.serial))
        if control.replica.state is not PairState.PSUS:
            notes.append(f"the quorum disk is not armed; run pairctl split {control.replica.identity.name}")
    return notes


async def _wait_for_resync(context: Context, controls: Sequence[PairControl]) -> bool:
    """Report the progress of the resync until all pairs are in PAIR. Return False if they stay suspended."""

    async def wait() -> bool:
        clock = asyncio.get_running_loop().time
        deadline = clock() + SETTLE_SECONDS
        while (states := {each.replica.state for each in controls}) != {PairState.PAIR}:
            if PairState.COPY in states:
                deadline = clock() + SETTLE_SECONDS
            elif clock() > deadline or not controls[0].replica.is_connected:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    def describe() -> str:
        left_bytes = sum(build_pair_status(each.replica).differing_bytes for each in controls)
        return f"resyncing the pairs: {format_bytes(left_bytes)} left"

    return await report_while(context, wait(), describe)


async def _swap_for_peer(context: Context, arguments: Arguments) -> JsonObject:
    """Take back the P-VOLs of the group of ``pair``, which the peer has needed for a restore."""
    name, peer = arguments.take("pair", str, required=True), context.array.peer
    if peer is None or (control := peer.controls.get(name)) is None:
        raise UserError(f"pair {name} is offline; see pairctl health")
    try:
        await control.request(PairRequest(PairVerb.SWAP_RESYNC, control.serial, group=True))
    except PairRefused as refused:
        raise UserError(f"pair {name}: swap refused: {refused}") from None
    return {}


COMMANDS = {"snapshot restore": Command(restore_snapshot)}
STEPS = {"snapshot.hosts": Command(_list_hosts_for_peer, is_read_only=True), "snapshot.swap": Command(_swap_for_peer)}
