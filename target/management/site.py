"""The command ``site replace``, and the conditions under which this array can rebuild its peer. [IO]"""

import asyncio
import time
from collections.abc import Iterator
from functools import partial
from pathlib import PurePath

from storage_model.errors import UserError
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.pair.tiebreak import is_failover_ready
from storage_model.pair.timeouts import REPLACEMENT_WAIT_SECONDS
from storage_model.protocol.management import JsonObject
from target.array.peer import Peer
from target.configuration.config import ArrayConfig
from target.management.context import Arguments, Context
from target.management.link import check_not_overridden
from target.management.setup.site_directory import SiteDirectory, read_file
from target.replication.link.tls import is_self_signed

_POLL_SECONDS = 0.1


async def replace_site(context: Context, arguments: Arguments) -> JsonObject:
    """Issue a token with which an empty machine can take the lost peer's place. Nothing changes until it is used."""
    name = arguments.take("name", str, required=True)
    arguments.reject_unknown_keys()
    async with context.this_site():
        config, peer = context.reloader.config, context.array.peer
        _check_names_peer(config, name)
        assert peer is not None and config.remote_copy is not None
        result = {"site": config.peer_site_name, "survivor": config.site_name, "token": None}
        if peer.link.is_up and await _is_rebuilding(context, peer):
            return result | {"status": "rebuilding"}
        await check_can_rebuild(context)
        site, tls = context.drop_ins.read("site"), config.remote_copy.tls
        if site is None or tls is None or not await _needs_token(peer):
            await _accept_waiting_array(context, peer)
            return result | {"status": "rebuilding"}
        check_not_overridden(context, ("peer", "ca_file"))
        directory = SiteDirectory(context.drop_ins.store.state_dir)
        certificate = (await asyncio.to_thread(read_file, tls.certificate_file)).decode()
        issue = partial(directory.issue_token, site, config.remote_copy.listen, certificate, is_replacement=True)
        token = await asyncio.to_thread(issue)
    paired = filter(config.is_paired, config.volumes)
    external = [volume.name for volume in paired if volume.file is None or PurePath(volume.file).is_absolute()]
    return result | {
        "status": "invited",
        "token": token.encode(),
        "expires_at": token.expires_at,
        "address": config.remote_copy.peer.host,
        "link_port": config.remote_copy.peer.port,
        "external_volumes": external,
    }


def _check_names_peer(config: ArrayConfig, name: str) -> None:
    link = config.remote_copy
    if link is None:
        raise UserError(f"{config.site_name} has no second site to replace", fix="to add one, run pairvol token")
    known = link.peer_site or link.peer_serial
    if name in (config.site, config.serial):
        raise UserError(
            f"{name} is this site", fix=f"run the command at the site that survives, {config.peer_site_name}"
        )
    if name not in (known, link.peer_serial):
        raise UserError(f"there is no site {name!r}; the other site is {known}")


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
    is_new = any(each.is_replacement and each.used_by and time.time() < each.expires_at for each in record.issued)
    return is_new and any(replica.state is PairState.COPY for replica in peer.replicas)


async def check_can_rebuild(context: Context) -> None:
    """Raise UserError unless the peer is disconnected, and this array has the current data of every pair."""
    config, peer = context.array.config, context.array.peer
    assert peer is not None
    deadline = time.monotonic() + REPLACEMENT_WAIT_SECONDS
    while not peer.link.is_up and time.monotonic() < deadline:  # a failover may be in progress
        if not any(is_failover_ready(replica.record) for replica in peer.replicas):
            break
        await asyncio.sleep(_POLL_SECONDS)
    if peer.link.is_up:
        raise _connected_error(config)
    for problem in _list_missing_data(config, peer):
        raise UserError(f"{config.site_name} cannot rebuild {config.peer_site_name}: {problem}")


def _list_missing_data(config: ArrayConfig, peer: Peer) -> Iterator[str]:
    lost = config.peer_site_name
    for name in peer.offline_pairs:
        yield f"the volume of pair {name} is offline here; bring it online first (see pairctl health)"
    for name, control in peer.controls.items():
        record, role = control.replica.record, control.replica.role
        takeover = f"if {lost} is lost for good, run pairctl takeover {control.group.name or name} --force first"
        if control.replica.is_rolled_back:
            yield f"the replica of {name} here is empty or was rolled back; recover {lost} (see pairctl health)"
        elif role is PairRole.SMPL:
            continue
        elif config.serial in record.disk_failed:
            yield f"the disk of pair {name} has failed here; recover {lost} if possible (see pairctl health)"
        elif record.may_lack_data(config.serial) or is_failover_ready(record):
            yield f"{lost} may have newer data of {name}; {takeover}"
        elif role is PairRole.S_VOL:
            yield f"{lost} has the P-VOL of {name}; {takeover}"


def _connected_error(config: ArrayConfig) -> UserError:
    site = config.peer_site_name
    return UserError(
        f"{site} is connected, so it cannot be replaced",
        fix=f"for a failed disk, run pairctl volume replace VOLUME --site {site}, and to replace the whole machine,"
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


async def _accept_waiting_array(context: Context, peer: Peer) -> None:
    """Replace the peer with an empty array to which the operator has given its configuration and credentials."""
    if not (peer.replacement.has_candidate or peer.replacement.is_awaited):
        site = context.array.config.peer_site_name
        raise UserError(
            "a join token needs sites and certificates from pairvol init",
            fix=f"start the new array with the configuration and credentials of {site} and an otherwise empty state"
            " directory, then repeat this command",
        )
    await accept_replacement(context)
