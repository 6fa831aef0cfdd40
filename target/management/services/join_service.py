"""The array's part in a join: it admits the holders of its tokens, and completes its own pending join. [IO]

Every step can be repeated. The issuer first binds the token to the joining site, then retires a lost predecessor, and
last trusts the new certificate. A trusted certificate therefore shows that the earlier steps are complete.
"""

import asyncio
import hmac
import logging
import ssl
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path, PurePath

from storage_model.errors import UserError, did_you_mean
from storage_model.options.address import Address, split_address
from storage_model.options.token import JoinToken, renewal_hint
from storage_model.protocol.management import JsonObject
from storage_model.volume import VolumeError
from target.configuration.schema import parse_address
from target.configuration.volumes import check_name
from target.management.commands.grants import replace_admin_secret
from target.management.commands.site import accept_replacement, check_can_rebuild
from target.management.execution.context import Context
from target.management.setup.bundle import build_bundle
from target.management.setup.exchange import (
    IssuerUnavailable,
    JoinReply,
    JoinRequest,
    JoinServer,
    record_joined,
    redeem,
    server_context,
)
from target.management.setup.greeting import build_greeting, watch_peer
from target.management.setup.site_directory import (
    CERTIFICATE,
    PEER_CERTIFICATE,
    PRIVATE_KEY,
    IssuedToken,
    Outage,
    SetupRecord,
    SiteDirectory,
    digest,
    is_certificate_for,
    link_document,
    peer_serial_of,
    read_file,
)
from target.runtime.background_tasks import RunningTasks
from target.state.drop_in_store import SECRETS_DIRECTORY

log = logging.getLogger("pairvol.join")

RETRY_SECONDS = 0.5
REFUSED_RETRY_SECONDS = 5.0  # a refusal can end too, for example when the operator forces a takeover
MAX_CLOCK_SKEW_SECONDS = 3600


class JoinService:
    """Joins at an array that ``pairvol init`` or ``pairvol join`` has set up. At any other array it does nothing.

    ``new_context`` returns the context for an origin.
    """

    def __init__(self, new_context: Callable[[str], Context]) -> None:
        self._new_context = new_context
        self._context = new_context("pairvol join")
        self._directory = SiteDirectory(Path(self._context.array.config.state_dir or ""))
        self._server = JoinServer(self._load_tls, self._handle)
        self._record = SetupRecord()
        self._retry_at = 0.0
        self._tasks = RunningTasks()
        self._listen_problem = ""
        self._listening = asyncio.Lock()

    async def start(self) -> None:
        """Listen for join requests, and start a pending join. Raises UserError."""
        if self._context.array.config.state_dir is not None and self._context.drop_ins.read("site") is not None:
            self._record = self._directory.load_record()
            await self._follow_link()
            self._tasks.add(asyncio.create_task(self._run()))
            self._tasks.add(asyncio.create_task(watch_peer(self._context.array)))

    async def stop(self) -> None:
        """Stop listening, and cancel the joins in progress."""
        await self._tasks.stop()
        await self._server.stop()

    async def _run(self) -> None:
        while True:
            if self._record.pending_token:
                await self._try_pending_join()
            async with self._listening:
                await self._follow_link()
            await asyncio.sleep(RETRY_SECONDS)

    async def _follow_link(self) -> None:
        """Receive join requests at the link's current address: through its listener, or else with one of our own."""
        peer, link = self._context.array.peer, self._context.array.config.remote_copy
        address: Address | None = None
        if link is not None:  # the address stays after site remove
            self._record = replace(self._record, listen=str(link.listen))
        if peer is not None and not peer.link.is_dialer:
            peer.link.on_other_protocol = self._server.accept
        elif link is not None:
            address = link.listen
        elif self._record.listen and not self._record.pending_token:
            address = split_address(self._record.listen)
        try:
            await self._server.listen_on(address)
            self._listen_problem = ""
        except OSError as error:
            if (problem := f"cannot listen at {address}: {error.strerror}") != self._listen_problem:
                log.error("join: %s; no site can join until the address is available", problem)
                self._listen_problem = problem

    async def _try_pending_join(self) -> None:
        """Try to complete this site's join, with the latest token that ``pairvol join`` has stored."""
        try:
            before, self._record = self._record, await asyncio.to_thread(self._directory.load_record)
            if self._record.pending_token and (self._record != before or time.monotonic() >= self._retry_at):
                await self._join(JoinToken.decode(self._record.pending_token))
            return
        except IssuerUnavailable as error:
            problem = f"{error}; retrying"
        except UserError as error:
            problem = str(error)
        array = self._context.array
        if problem != array.remote.join_problem:
            log.warning("site %s: has not joined yet: %s", array.config.site, problem)
        array.remote.join_problem = problem

    async def _join(self, token: JoinToken) -> None:
        context, site = self._context, self._context.array.config.site
        own = await asyncio.to_thread(self._directory.load_link_certificate, self._link_table)
        try:
            bundle, certificate = await redeem(token, site, own, self._record)
        except UserError as error:
            self._retry_at = time.monotonic() + REFUSED_RETRY_SECONDS
            raise error.followed_by("then repeat pairvol join here") from None
        async with context.this_site():
            await asyncio.to_thread(self._directory.store_secrets, bundle.list_secrets())
            await context.apply(bundle.drop_ins)
            await context.catalog.reread()
            await context.drop_ins.write_secret(PEER_CERTIFICATE, certificate)
            await context.apply({})
            self._record = await asyncio.to_thread(record_joined, self._directory, token)
        context.array.remote.join_problem = ""
        log.info("site %s: joined %s", site, token.issuer)

    @property
    def _link_table(self) -> JsonObject | None:
        return (self._context.drop_ins.read("link") or {}).get("remote_copy")

    @property
    def _own_files(self) -> tuple[str, str]:
        """The paths of this array's certificate and private key."""
        link, secrets = self._context.array.config.remote_copy, self._directory.state_dir / SECRETS_DIRECTORY
        if link is not None and link.tls is not None:
            return link.tls.certificate_file, link.tls.private_key_file
        return str(secrets / CERTIFICATE), str(secrets / PRIVATE_KEY)

    async def _load_tls(self) -> ssl.SSLContext:
        return await asyncio.to_thread(server_context, *self._own_files)

    async def _handle(self, message: JsonObject) -> JsonObject:
        """Return the greeting, or authenticate a request and admit its sender in a task that outlives the socket."""
        if not message:
            return (await build_greeting(self._context.array)).as_json()
        request = _parse_request(message)
        await self._check_token(request)
        _check_clock(request, self._context.array.config.site)
        task = asyncio.create_task(self._admit(request))
        self._tasks.add(task)
        task.add_done_callback(self._on_admit_done)
        return await asyncio.shield(task)

    def _on_admit_done(self, task: asyncio.Task[object]) -> None:
        _ = task.cancelled() or task.exception()  # the connection that reports it may be gone

    async def _check_token(self, request: JoinRequest) -> tuple[SetupRecord, IssuedToken]:
        """Return the setup record, and its entry for the request's token. Raises UserError."""
        record = await asyncio.to_thread(self._directory.load_record)
        config, given = self._context.array.config, digest(bytes.fromhex(request.secret))
        token = next((each for each in record.issued if hmac.compare_digest(each.digest, given)), None)
        peer = config.remote_copy.peer_site if config.remote_copy else ""
        if token is None:
            problem = f"{config.site} has not issued this join token, has revoked it, or has issued too many since"
        elif token.used_by not in ("", digest(request.retry_secret.encode())):
            problem = "the join token has already been used"
        elif time.time() >= token.expires_at:
            problem = "the join token has expired"
        else:
            return record, token
        raise UserError(problem, fix=renewal_hint(config.site, peer))

    async def _admit(self, request: JoinRequest) -> JsonObject:
        context = self._new_context(f"pairvol join at {request.listen}")
        async with context.this_site():
            record, token = await self._check_token(request)  # again, because another join may have used it
            is_trusted = await self._is_trusted(request.certificate)
            await self._check_request(context, request, token, is_trusted=is_trusted)
            used_by = digest(request.retry_secret.encode())
            record = replace(record, issued=[replace(each, used_by=used_by) for each in record.issued])
            try:
                await asyncio.to_thread(self._directory.save_record, record)
                if not request.has_joined:
                    await self._adopt_peer(context, request, is_trusted=is_trusted)
                elif token.outage is not None:
                    log.info("site %s: not replaced; it has used the token with its existing state", request.site)
                return await self._build_reply(context)
            except (UserError, VolumeError, OSError) as error:  # not a refusal: the token is now bound to the sender
                raise IssuerUnavailable(str(error)) from None

    async def _is_trusted(self, certificate: str) -> bool:
        link = self._context.array.config.remote_copy
        if link is None or link.tls is None:
            return False
        return certificate.strip().encode() in await asyncio.to_thread(read_file, link.tls.ca_file)

    async def _check_request(
        self, context: Context, request: JoinRequest, token: IssuedToken, *, is_trusted: bool
    ) -> None:
        """Raise UserError unless the sender of an authenticated request may be this array's peer."""
        config, link = context.array.config, context.array.config.remote_copy
        check_name(request.site, "SITE")
        parse_address(request.listen, "--address")
        if not is_certificate_for(request.certificate, peer_serial_of(config.serial)) or request.site == config.site:
            raise UserError(f"the join request is not for the peer of {config.site}", fix="repeat pairvol join")
        if link is not None and token.outage is None and not is_trusted:
            raise UserError("the join token has already been used", fix=renewal_hint(config.site, link.peer_site))
        if link is not None and request.site != link.peer_site:
            raise UserError(f"this token is for site {link.peer_site}", fix=f"run pairvol join {link.peer_site}")
        if request.has_joined and not is_trusted:
            raise UserError(
                f"this state directory belongs to an earlier {request.site}, which has been replaced",
                fix="choose an empty directory with --state-dir",
            )
        _check_stores(context, request)
        if token.outage is not None and not is_trusted:
            await _check_outage(context, token, token.outage)

    async def _adopt_peer(self, context: Context, request: JoinRequest, *, is_trusted: bool) -> None:
        """Make the sender of ``request`` this array's peer, in place of any predecessor."""
        config = context.array.config
        if config.remote_copy is not None and not is_trusted:
            await accept_replacement(context)
            await replace_admin_secret(context)  # the lost machine has it
        serial = peer_serial_of(config.serial)
        link = self._link_table or link_document(self._record.listen, "", request.site, serial)["remote_copy"]
        link.pop("second_peer", None)  # left by an interrupted move
        await context.drop_ins.write_secret(PurePath(link["ca_file"]).name, request.certificate.encode())
        async with self._listening:
            if config.remote_copy is None:  # the new link may need the address
                await self._server.listen_on(None)
            try:
                await context.apply({"link": {"remote_copy": link | {"peer": request.listen}}})
            finally:
                await self._follow_link()
        if not is_trusted:
            event = "joined" if config.remote_copy is None else "replaced by a new machine"
            log.info("site %s: %s; its link is at %s", request.site, event, request.listen)

    async def _build_reply(self, context: Context) -> JsonObject:
        sizes = {name: volume.size_bytes for name, volume in context.array.volumes.items()}
        settings = context.reloader.config, context.drop_ins.documents, context.catalog.version
        bundle = await asyncio.to_thread(build_bundle, *settings, sizes)
        certificate = await asyncio.to_thread(read_file, self._own_files[0])
        return JoinReply(bundle.drop_ins, bundle.secrets, certificate.decode()).as_json()


def _check_clock(request: JoinRequest, site: str) -> None:
    """Raise UserError unless the sites agree on the time, by which their certificates and tokens expire."""
    skew_seconds = request.sent_at - int(time.time())
    if abs(skew_seconds) > MAX_CLOCK_SKEW_SECONDS:
        relation = "ahead of" if skew_seconds > 0 else "behind"
        raise UserError(
            f"the clock of the joining machine is {abs(skew_seconds) // 3600} h {relation} that of {site}",
            fix="compare the output of date -u on both machines, and set the wrong clock",
        )


async def _check_outage(context: Context, token: IssuedToken, outage: Outage) -> None:
    """Raise UserError unless the use of a replacement token has only the effects that the operator has confirmed."""
    config, peer = context.array.config, context.array.peer
    if peer is None:
        raise UserError(f"{config.site} no longer has a site to replace", fix=renewal_hint(config.site, ""))
    lost = config.peer_site_name
    if token.has_outage_ended(peer.generation.own):
        raise UserError(
            f"the token is void, because {lost} has returned since it was issued",
            fix=f"if {lost} is lost again, run at {config.site}: pairvol site replace {lost}",
        )
    unusable = await check_can_rebuild(context)
    for name in sorted(unusable.keys() - outage.abandoned_pairs):
        raise UserError(f"the replica of {name} at {config.site} {unusable[name]}", fix=renewal_hint(config.site, lost))


def _check_stores(context: Context, request: JoinRequest) -> None:
    """Raise UserError unless each backing store that the joining site has chosen can hold its volume."""
    array, paired = context.array, [pair.volume for pair in context.reloader.config.pairs]
    for name, size in request.volumes.items():
        if name not in paired:
            guess = did_you_mean(name, paired)
            raise UserError(
                f"--file: {array.config.site} has no replicated volume {name!r}{guess}",
                fix=f"choose one of these: {', '.join(paired) or 'none'}, or omit --file",
            )
        needed = array.volumes[name].size_bytes if name in array.volumes else size
        if size and (size < needed or (size > needed and name not in request.devices)):
            raise UserError(
                f"--file: the store for {name} has {size} bytes, but the volume has {needed}",
                fix="name a new file, or a device of at least that size",
            )


def _parse_request(message: JsonObject) -> JoinRequest:
    """Check the types in an unauthenticated request. Raises UserError, which repeats nothing from the request."""
    try:
        return JoinRequest.from_json(message)
    except ValueError:
        raise UserError("malformed join request", fix="use the same version of pairvol at both sites") from None
