"""The commands ``site list``, ``replace`` and ``remove``, and the conditions for rebuilding the peer. [IO]"""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePath

from storage_model.errors import UserError, list_names
from storage_model.formats import Request
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.pair.tiebreak import is_failover_ready
from storage_model.pair.timeouts import REPLACEMENT_WAIT_SECONDS
from storage_model.shell import format_command
from target.api.commands.site import (
    SITE_LIST,
    SITE_REMOVE,
    SITE_REPLACE,
    ListedSite,
    SiteListResult,
    SiteRemoveResult,
    SiteReplaceResult,
    SiteRequest,
)
from target.api.plan import Loss, LossKind, Plan
from target.array.peering.peer import Peer
from target.array.portals import list_portals
from target.configuration.config import ArrayConfig
from target.management.commands.link import is_this_site, require_setup, wait_until
from target.management.execution.context import Context, handles, require_second_site, step
from target.management.setup.site_directory import Joins, Outage, SiteDirectory
from target.replication.control.first_contact import Hold


@handles(SITE_REPLACE)
async def replace_site(context: Context, request: SiteRequest) -> SiteReplaceResult:
    """Let an empty machine take the place of the lost peer.

    Normally the result has a join token for that machine, and nothing changes until the token is used. If an empty
    array is already trying to connect as the peer, it is accepted at once. A repetition during the rebuild does
    nothing.
    """
    async with context.this_site():
        config = context.reloader.config
        peer = _require_other_site(context, request.name)
        assert config.remote_copy is not None
        lost = config.peer_site_name
        if peer.link.is_up and await _is_rebuilding(context, peer):
            await context.present(Plan())
            return SiteReplaceResult(lost, context.site, "rebuilding")

        unusable = await check_can_rebuild(context)
        losses = tuple(
            Loss(LossKind.DATA, name, f"{lost} could no longer supply the data of {name}, whose replica here {cause}")
            for name, cause in unusable.items()
        )
        retirement = f"lock the old machine of {lost} out, and copy the replicated volumes to the new one"

        setup = context.record.setup
        if setup is None or peer.replacement.has_candidate:  # an empty array already has the link's credentials
            _check_array_is_waiting(peer, lost)
            await context.present(Plan((retirement,), losses))
            await accept_replacement(context)
            return SiteReplaceResult(lost, context.site, "rebuilding", vaults=_list_vaults(context))

        await context.present(Plan((f"issue a token, whose use will {retirement}",), losses))
        directory = SiteDirectory(context.reloader.files.state_dir)
        # The token is tied to the present generation number, so it becomes invalid if the old peer connects again.
        token = await asyncio.to_thread(directory.issue_token, setup, Outage(peer.generation.own, tuple(unusable)))

    paired = [volume for volume in config.volumes if volume.is_managed and config.is_paired(volume)]
    external = tuple(volume.name for volume in paired if volume.file is None or PurePath(volume.file).is_absolute())
    address = config.remote_copy.peer
    return SiteReplaceResult(
        lost, context.site, "invited", token.encode(), token.expires_at, *address, external, _list_vaults(context)
    )


def _list_vaults(context: Context) -> tuple[str, ...]:
    return tuple(sorted({each.vault for each in context.catalog.version.catalog.backups.values()}))


@handles(SITE_LIST)
async def list_sites(context: Context, request: Request) -> SiteListResult:
    """Return the addresses of this site and, if there is one, of the other."""
    sites = [await context.run(describe_site, request)]
    config = context.array.config
    if config.remote_copy is not None:
        stored = tuple(context.array.server.peer_portals)
        sites.append(ListedSite(config.peer_site_name, str(config.remote_copy.peer), portals=stored))
        with suppress(UserError):
            sites[1] = await context.peer.run(describe_site, request)
    return SiteListResult(tuple(sites))


@step("site.describe", is_read_only=True)
async def describe_site(context: Context, request: Request) -> ListedSite:
    config = context.array.config
    setup = context.record.setup
    link_address = config.remote_copy and (config.remote_copy.listen if setup is None else setup.link_address)
    portals = tuple(portal.address for portal in list_portals(context.array))
    store = context.record.default_store.describe()
    return ListedSite(context.site, str(link_address or ""), config.iqn, portals, store)


@handles(SITE_REMOVE)
async def remove_site(context: Context, request: SiteRequest) -> SiteRemoveResult:
    """Retire the peer, connected or not, and leave this array as it was before the join. The link is removed last."""
    async with context.this_site():
        is_already_removed = context.record.setup is not None and context.array.peer is None
        if is_already_removed and request.name != context.site:
            await context.present(Plan())
            return SiteRemoveResult(request.name, context.site, ())

        config = context.reloader.config
        peer = _require_other_site(context, request.name)
        assert config.remote_copy is not None
        name = config.peer_site_name
        serial = config.remote_copy.peer_serial
        require_setup(context, "remove the pairs there and run pairvol config reload, and then do the same with it")
        if volumes := [pair.volume for pair in config.pairs]:
            command = format_command("pairvol volume set {} --local", volumes[0])
            fix = f"for each, at the site of its primary, first run {command}"
            raise UserError(f"volumes are still replicated to {name}: {list_names(volumes)}", fix=fix)

        text = f"no volume could be replicated until an empty site joins in place of {name}"
        losses = () if peer.replacement.retirement else (Loss(LossKind.REDUNDANCY, name, text),)
        await context.present(Plan((f"lock {name} out, and remove the link",), losses))

        vaults = _list_vaults(context)
        with context.job.protected():
            await asyncio.to_thread(SiteDirectory(context.reloader.files.state_dir).save_joins, Joins())  # voids tokens
            await peer.replacement.retire_peer()
            peer.link.reconnect(f"{context.site} has removed {name}")
            await context.catalog.change(lambda catalog: catalog.without_site(serial))
            await context.array.metadata.delete_peer_identity()
            await context.change_record(lambda record: record.with_setup(lambda setup: replace(setup, peer=None)))
    return SiteRemoveResult(name, context.site, vaults)


def _require_other_site(context: Context, name: str) -> Peer:
    """Return the peer. Raises UserError unless ``name`` is its name or serial number."""
    peer = require_second_site(context.array)
    if is_this_site(context, name):
        raise UserError(f"{name} is this site", fix=f"run the command at the site that remains, {peer.sites.peer}")
    return peer


async def _is_rebuilding(context: Context, peer: Peer) -> bool:
    """Return True if the connected peer is a replacement that does not have all data yet."""
    if any(replica.record.committed.should_rebuild for replica in peer.replicas):
        return True
    record = await asyncio.to_thread(SiteDirectory(context.reloader.files.state_dir).load_joins)
    is_new = any(each.outage and each.used_by and time.time() < each.expires_at for each in record.issued)
    return is_new and any(replica.state is PairState.COPY for replica in peer.replicas)


async def check_can_rebuild(context: Context) -> dict[str, str]:
    """Return the pairs whose replica here cannot be the source of a rebuild, each with a cause like "is offline".

    Raises UserError if the peer is connected or has seen a later state of this array, or if a pair needs a takeover.
    """
    config = context.array.config
    peer = context.array.peer
    assert peer is not None

    def has_settled() -> bool:  # a failover may be in progress
        return peer.link.is_up or not any(is_failover_ready(replica.record) for replica in peer.replicas)

    await wait_until(has_settled, REPLACEMENT_WAIT_SECONDS)
    if peer.link.is_up:
        raise _connected_error(config)

    lost = config.peer_site_name
    refusal = f"{config.site_name} cannot rebuild {lost}"
    if peer.first_contact.hold is Hold.OUTDATED or peer.replacement.retirement:
        raise UserError(f"{refusal}, which has seen a later state of this array", fix="see pairvol health")

    unusable = dict.fromkeys(peer.offline_pairs, "is offline")
    for name, control in peer.controls.items():
        replica = control.replica
        record = replica.record
        command = format_command("pairvol pair takeover {}", control.group.name or name)
        takeover = f"if {lost} is lost for good, run {command} first"
        if replica.is_quarantined:
            unusable[name] = "is empty or was rolled back"
        elif replica.role is PairRole.SMPL:
            continue
        elif config.serial in record.disk_failed:
            unusable[name] = "has a failed disk"
        elif record.may_lack_data(config.serial) or is_failover_ready(record):
            raise UserError(f"{refusal}: {lost} may have newer data of {name}", fix=takeover)
        elif replica.role is PairRole.S_VOL:
            raise UserError(f"{refusal}: {lost} has the primary of {name}", fix=takeover)
    return unusable


def _connected_error(config: ArrayConfig) -> UserError:
    site = config.peer_site_name
    command = format_command("pairvol volume move VOLUME --site {}", site)
    return UserError(
        f"{site} is connected, so it cannot be replaced",
        fix=f"for a failed disk, run {command}, and to replace the whole machine, stop its array first",
    )


async def accept_replacement(context: Context) -> None:
    """Retire the lost peer, and rebuild the next empty array that connects. Raises UserError or VolumeError."""
    assert context.array.peer is not None
    try:
        await context.array.peer.accept_replacement()
    except PairRefused as error:
        if error.refusal is Refusal.PEER_REACHABLE:
            raise _connected_error(context.array.config) from None
        raise UserError("a failover is in progress", fix="repeat the command in a few seconds") from None
    lost = context.array.sites.peer_serial
    replicas = [pair.volume for pair in context.reloader.config.pairs]
    await context.catalog.change(lambda catalog: catalog.without_local_volumes(lost, replicas))


def _check_array_is_waiting(peer: Peer, site: str) -> None:
    """Raise UserError unless an empty array with the configuration and credentials of ``site`` has been started."""
    if not (peer.replacement.has_candidate or peer.replacement.is_awaited):
        raise UserError(
            "a join token needs sites and certificates from pairvol init",
            fix=f"start the new array with the configuration and credentials of {site} and an otherwise empty state"
            " directory, then repeat this command",
        )
