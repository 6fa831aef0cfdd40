"""The commands ``site list``, ``replace`` and ``remove``, and the conditions for rebuilding the peer. [IO]"""

import asyncio
import time
from contextlib import suppress
from pathlib import PurePath

from storage_model.errors import UserError
from storage_model.health.report import list_names
from storage_model.management.command import Request
from storage_model.management.plan import Loss, LossKind, Plan
from storage_model.management.site import (
    SITE_LIST,
    SITE_REMOVE,
    SITE_REPLACE,
    ListedSite,
    SiteListResult,
    SiteRemoveResult,
    SiteReplaceResult,
    SiteRequest,
)
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.pair.tiebreak import is_failover_ready
from storage_model.pair.timeouts import REPLACEMENT_WAIT_SECONDS
from target.array.peer import Peer
from target.array.portals import list_portals
from target.configuration.config import ArrayConfig
from target.configuration.schema import Document
from target.management.commands.grants import replace_admin_secret
from target.management.commands.link import (
    GENERATED_FILES,
    check_not_overridden,
    is_this_site,
    wait_until,
)
from target.management.execution.context import Context, handles, require_second_site, step
from target.management.setup.site_directory import (
    CERTIFICATE,
    PEER_CERTIFICATE,
    PRIVATE_KEY,
    Outage,
    SetupRecord,
    SiteDirectory,
    read_file,
)
from target.network.certificates import is_self_signed
from target.replication.control.first_contact import Hold


@handles(SITE_REPLACE)
async def replace_site(context: Context, request: SiteRequest) -> SiteReplaceResult:
    """Issue a token with which an empty machine can take the lost peer's place. Nothing changes until it is used."""
    async with context.this_site():
        config, peer = context.reloader.config, _require_other_site(context, request.name)
        assert config.remote_copy is not None
        lost, tls = config.peer_site_name, config.remote_copy.tls
        if peer.link.is_up and await _is_rebuilding(context, peer):
            await context.present(Plan())
            return SiteReplaceResult(lost, context.site, "rebuilding")
        unusable = await check_can_rebuild(context)
        losses = tuple(
            Loss(LossKind.DATA, f"{lost} could no longer supply the data of {name}, whose replica here {cause}")
            for name, cause in unusable.items()
        )
        retirement = f"lock the old machine of {lost} out, and copy the replicated volumes to the new one"
        site = context.drop_ins.read("site")
        if site is None or tls is None or not await _needs_token(peer):
            _check_array_is_waiting(peer, lost)
            await context.present(Plan((retirement,), losses))
            await accept_replacement(context)
            return SiteReplaceResult(lost, context.site, "rebuilding", vaults=_list_vaults(context))
        check_not_overridden(context, ("peer", "ca_file"))
        actions = (f"issue a token, whose use will {retirement}", "replace the administrator's secret at that time")
        await context.present(Plan(actions, losses))
        directory = SiteDirectory(context.drop_ins.store.state_dir)
        certificate = (await asyncio.to_thread(read_file, tls.certificate_file)).decode()
        outage = Outage(peer.generation.own, tuple(unusable))
        token = await asyncio.to_thread(directory.issue_token, site, config.remote_copy.listen, certificate, outage)
    paired = filter(config.is_paired, config.volumes)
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
    sites, config = [await context.run(describe_site, request)], context.array.config
    if config.remote_copy is not None:
        sites.append(ListedSite(config.peer_site_name, str(config.remote_copy.peer)))
        with suppress(UserError):
            sites[1] = await context.peer.run(describe_site, request)
    return SiteListResult(tuple(sites))


@step("site.describe", is_read_only=True)
async def describe_site(context: Context, request: Request) -> ListedSite:
    config, portals = context.array.config, tuple(portal.address for portal in list_portals(context.array))
    return ListedSite(context.site, str(config.remote_copy.listen) if config.remote_copy else "", config.iqn, portals)


@handles(SITE_REMOVE)
async def remove_site(context: Context, request: SiteRequest) -> SiteRemoveResult:
    """Retire the peer, connected or not, and leave this array as it was before the join. The link is removed last."""
    async with context.this_site():
        config, peer = context.reloader.config, _require_other_site(context, request.name)
        assert config.remote_copy is not None
        name, serial, link = config.peer_site_name, config.remote_copy.peer_serial, context.drop_ins.read("link")
        if link is None or context.drop_ins.read("site") is None:
            fix = "remove the pairs there and run pairvol config reload, and then do the same with [remote_copy]"
            raise UserError("[remote_copy] is in a hand-written file", fix=fix)
        if volumes := [pair.volume for pair in config.pairs]:
            fix = f"for each, at the site of its primary, first run pairvol volume set {volumes[0]} --local --force"
            raise UserError(f"volumes are still replicated to {name}: {list_names(volumes)}", fix=fix)
        actions = f"lock {name} out, and remove the link", "replace the administrator's secret"
        loss = Loss(LossKind.REDUNDANCY, f"no volume could be replicated until an empty site joins in place of {name}")
        await context.present(Plan(actions, (loss,)))
        vaults = _list_vaults(context)
        with context.job.protected():
            await asyncio.to_thread(_prepare_next_join, SiteDirectory(context.drop_ins.store.state_dir), link)
            await peer.replacement.retire_peer()
            peer.link.reconnect(f"{context.site} has removed {name}")  # so that it never receives the new secret
            await context.catalog.change(lambda catalog: catalog.without_site(serial))
            await replace_admin_secret(context)
            await context.array.metadata.delete_peer_identity()
            await context.apply({"link": None})
            await context.drop_ins.write_secret(PEER_CERTIFICATE, None)
            await context.reloader.remove_unused_secrets(GENERATED_FILES)
    return SiteRemoveResult(name, context.site, vaults)


def _prepare_next_join(directory: SiteDirectory, link: Document) -> None:
    """Store the address and certificate of ``link`` where ``pairvol site token`` finds them, and void all tokens."""
    own = directory.load_link_certificate(link["remote_copy"])
    directory.store_secrets([(PRIVATE_KEY, own.private_key.encode()), (CERTIFICATE, own.certificate.encode())])
    directory.save_record(SetupRecord(listen=link["remote_copy"]["listen"]))


def _require_other_site(context: Context, name: str) -> Peer:
    """Return the peer. Raises UserError unless ``name`` is its name or serial number."""
    peer = require_second_site(context.array)
    if is_this_site(context, name):
        raise UserError(f"{name} is this site", fix=f"run the command at the site that remains, {peer.sites.peer}")
    return peer


async def _needs_token(peer: Peer) -> bool:
    """Return False if an empty array already has the link's credentials, or if they are from the operator's CA."""
    if peer.replacement.has_candidate or peer.link.tls is None:
        return False
    return await asyncio.to_thread(is_self_signed, peer.link.tls.certificate)


async def _is_rebuilding(context: Context, peer: Peer) -> bool:
    """Return True if the connected peer is a replacement that does not have all data yet."""
    if any(replica.record.committed.should_rebuild for replica in peer.replicas):
        return True
    record = await asyncio.to_thread(SiteDirectory(context.drop_ins.store.state_dir).load_record)
    is_new = any(each.outage and each.used_by and time.time() < each.expires_at for each in record.issued)
    return is_new and any(replica.state is PairState.COPY for replica in peer.replicas)


async def check_can_rebuild(context: Context) -> dict[str, str]:
    """Return the pairs whose replica here cannot be the source of a rebuild, each with the cause as a predicate.

    Raises UserError if the peer is connected or knows this array to be outdated, or if a pair needs a takeover first.
    """
    config, peer = context.array.config, context.array.peer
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
        replica, record = control.replica, control.replica.record
        takeover = f"if {lost} is lost for good, run pairvol pair takeover {control.group.name or name} --force first"
        if replica.is_rolled_back:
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
    return UserError(
        f"{site} is connected, so it cannot be replaced",
        fix=f"for a failed disk, run pairvol volume move VOLUME --site {site}, and to replace the whole machine,"
        " stop its array first",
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
    lost, replicas = context.array.sites.peer_serial, [pair.volume for pair in context.reloader.config.pairs]
    await context.catalog.change(lambda catalog: catalog.without_local_volumes(lost, replicas))


def _check_array_is_waiting(peer: Peer, site: str) -> None:
    """Raise UserError unless an empty array with the configuration and credentials of ``site`` has been started."""
    if not (peer.replacement.has_candidate or peer.replacement.is_awaited):
        raise UserError(
            "a join token needs sites and certificates from pairvol init",
            fix=f"start the new array with the configuration and credentials of {site} and an otherwise empty state"
            " directory, then repeat this command",
        )
