"""The join protocol: one JSON request and one JSON reply over TLS 1.3, on the issuer's link port. [IO]

The client starts with a plain-text preamble, which distinguishes it from a replication link. It sends its request only
if the server's certificate has the fingerprint in the token. The token's secret authenticates the client. An
empty request needs no token, and gets the array's greeting (``target.management.setup.greeting``).
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from storage_model.errors import PairvolError, UserError, fix_for_file
from storage_model.formats import Message, decode_json, encode_json
from storage_model.options.address import Address
from storage_model.options.token import JoinToken, renewal_hint
from storage_model.process.log_rate_limit import LogRateLimit
from storage_model.protocol.hello_frames import VERSIONS
from target.api.protocol import JsonObject
from target.catalog.versions import CatalogVersion
from target.configuration.derivation import check_catalog
from target.configuration.site_record import PeerRecord, Setup, SiteRecord, Store, VolumeRecord
from target.configuration.volumes import check_name
from target.management.reconcile.stores import choose_unused_store, make_relative
from target.management.setup.site_directory import Joins, SiteDirectory, digest
from target.network.dialer import WrongServer, describe_network_error, dial
from target.network.key_pair import KeyPair
from target.network.listener import Client, Listener
from target.network.tls import create_context
from target.volumes.linux.block_device import is_block_device

log = logging.getLogger("pairvol.join")

PREAMBLE = b"pairvol join 1\n"
MAX_REQUEST_BYTES = 8 << 10
MAX_REPLY_BYTES = 16 << 20
REPLY_TIMEOUT_SECONDS = 60.0


class IssuerUnavailable(PairvolError):
    """The issuer gave no answer, or cannot accept the request at the moment. The same request may succeed later."""


async def send_request(token: JoinToken, request: JsonObject) -> JsonObject:
    """Send ``request`` to the issuer of ``token`` and return its reply.

    Raises UserError if the issuer refuses or is an impostor, and IssuerUnavailable.
    """
    try:
        reply, _ = await call_join_listener(token.address, request, token.fingerprint)
    except (OSError, ValueError) as error:  # TimeoutError and ssl.SSLError are OSErrors
        raise IssuerUnavailable(
            f"{token.issuer} at {token.address} does not answer ({describe_network_error(error)});"
            " its array must run, and that port be open"
        ) from None

    if "retry" in reply:
        raise IssuerUnavailable(f"{token.issuer} cannot accept the join yet: {reply['retry']}")
    if "error" in reply:
        raise UserError(reply["error"], fix="")
    return reply


async def call_join_listener(
    address: Address, request: JsonObject, fingerprint: bytes | None = None
) -> tuple[JsonObject, bytes]:
    """Send ``request`` to ``address``, and return the reply and the server's certificate in DER format.

    Raises OSError or ValueError. With ``fingerprint``, a server with another certificate gets no request (UserError).
    """
    try:
        reader, writer, certificate = await dial(address, fingerprint, preamble=PREAMBLE, buffer_bytes=MAX_REPLY_BYTES)
    except WrongServer:
        raise UserError(
            f"the array at {address} is not the one that issued this token",
            fix="check that no other array uses that address, or get a new token with pairvol site token",
        ) from None

    try:
        async with asyncio.timeout(REPLY_TIMEOUT_SECONDS):
            writer.write(_encode(request))
            return await _read_message(reader), certificate
    finally:
        writer.transport.abort()


class JoinServer:
    """The issuer's end of the protocol. ``get_key_pair`` returns the issuer's credentials.

    ``handle`` returns the reply to a client's request, or raises UserError to refuse it, or IssuerUnavailable to have
    it repeated.
    """

    def __init__(
        self, get_key_pair: Callable[[], KeyPair], handle: Callable[[JsonObject, Client], Awaitable[JsonObject]]
    ) -> None:
        self._handle = handle
        self._last_refusal = ("", "")  # a joining array repeats its request
        self._log_limit = LogRateLimit(10, 0.1)
        make_context = lru_cache(maxsize=1)(lambda own: create_context(is_server=True, own=own))
        self.listener = Listener(
            "join", self._serve, lambda: make_context(get_key_pair()), preamble=PREAMBLE, buffer_bytes=MAX_REQUEST_BYTES
        )

    async def _serve(self, client: Client) -> None:
        request = await _read_message(client.reader)
        client.writer.write(_encode(await self._answer(request, client)))
        async with asyncio.timeout(REPLY_TIMEOUT_SECONDS):
            await client.reader.read(1)  # the client closes the connection when it has the reply

    async def _answer(self, request: JsonObject, client: Client) -> JsonObject:
        host = client.host
        try:
            return await self._handle(request, client)
        except (UserError, IssuerUnavailable) as error:
            if self._last_refusal != (host, str(error)) and self._log_limit.try_acquire(time.monotonic()) is not None:
                self._last_refusal = host, str(error)
                log.warning("join request from %s refused: %s", host, error)
            return {"error" if isinstance(error, UserError) else "retry": str(error)}


async def _read_message(reader: asyncio.StreamReader) -> JsonObject:
    """Read one line of JSON. Raises ValueError if it is too long, incomplete or not an object."""
    line = await reader.readline()
    if not line.endswith(b"\n"):
        raise ValueError("no complete message")
    return decode_json(JsonObject, line)


def _encode(message: JsonObject) -> bytes:
    return encode_json(message) + b"\n"


class JoinRequest(Message, frozen=True):
    """The request of the site ``site``, whose link is at ``address`` and presents ``certificate``."""

    secret: str
    retry_secret: str
    """Derived from the site's private key. It lets only this site repeat the request after a crash."""
    site: str
    address: str
    certificate: str
    volumes: dict[str, int]
    """The size in bytes of each backing store that the site has chosen, by volume name; 0 for a new file."""
    devices: list[str]
    """The volumes whose chosen store is a block device, which may be larger than the volume."""
    has_joined: bool
    """True if the site has completed a join before, and so may hold pair records."""
    sent_at: int
    """The time on the site's clock, in seconds since the epoch."""
    link_protocol: int = 7
    """The site's newest version of the link protocol. A site that omits it is refused as too old."""

    def validate(self) -> None:
        bytes.fromhex(self.secret)
        for text in (self.retry_secret, self.site, self.address, self.certificate, *self.volumes, *self.devices):
            text.encode()  # rejects a lone surrogate, which cannot be stored


class JoinReply(Message, frozen=True):
    """The issuer's certificate, its catalog, and its replicated volumes without their stores.

    The joining site's reconciler could derive most volumes from the catalog. They are included so that hosts find the
    LUNs not ready instead of missing, from the first start on.
    """

    certificate: str
    catalog: CatalogVersion
    volumes: dict[str, VolumeRecord]

    def validate(self) -> None:
        if any(volume.store != Store() or volume.origin is None for volume in self.volumes.values()):
            raise ValueError("it has a volume that only this site may define")

    async def choose_stores(self, record: SiteRecord, state_dir: Path, files: Mapping[str, str]) -> dict[str, Store]:
        """Return a store for each volume: that in ``files``, or else an unused one. Raises UserError."""
        check_catalog(self.catalog.catalog)
        stores = {name: Store(path) for name, path in files.items()}
        for name in sorted(self.volumes.keys() - files.keys() - record.volumes.keys()):
            check_name(name, "volume name")
            taken = [each.location for each in stores.values()]
            settings = self.volumes[name].settings
            stores[name] = await choose_unused_store(record.default_store, state_dir, name, settings, taken)
        return {name: make_relative(store, state_dir) for name, store in stores.items()}

    def apply_to(self, record: SiteRecord, token: JoinToken, stores: Mapping[str, Store]) -> SiteRecord:
        """Return the record of the joined site. ``stores`` is the result of :meth:`choose_stores`."""
        peer = PeerRecord(token.issuer, token.address, (self.certificate,))
        for name, volume in self.volumes.items():
            if name not in record.volumes:  # otherwise this repeats a join, or the reconciler reports the conflict
                record = record.with_volume(name, replace(volume, store=stores[name]))
        return record.with_setup(lambda setup: replace(setup, peer=peer))


async def redeem(token: JoinToken, setup: Setup, joins: Joins) -> JoinReply:
    """Join the issuer of ``token``. Can be repeated. Raises UserError if the issuer refuses, or IssuerUnavailable."""
    request = JoinRequest(
        secret=token.secret.hex(),
        retry_secret=digest(setup.key_pair.private_key.encode()),
        site=setup.site,
        link_protocol=max(VERSIONS),
        address=str(setup.link_address),
        certificate=setup.key_pair.certificate,
        volumes={name: await asyncio.to_thread(_measure, path) for name, path in joins.files.items()},
        devices=[name for name, path in joins.files.items() if is_block_device(Path(path))],
        has_joined=bool(joins.joined_with),
        sent_at=int(time.time()),
    )

    try:
        return JoinReply.from_json(await send_request(token, request.as_json()))
    except ValueError as error:
        raise UserError(f"{token.issuer}: {error}", fix="use the same version of pairvol at both sites") from None
    except IssuerUnavailable:
        # The caller retries while the issuer is unavailable, which is pointless once the token has expired.
        if time.time() < token.expires_at:
            raise
        lost = setup.site if token.is_replacement else ""
        raise UserError("the join token has expired", fix=renewal_hint(token.issuer, lost)) from None


def _measure(path: str) -> int:
    """Return the size of a file or block device in bytes, or 0 if it does not exist. Raises UserError."""
    try:
        with open(path, "rb", buffering=0) as store:
            return store.seek(0, os.SEEK_END)
    except FileNotFoundError:
        return 0
    except OSError as error:
        raise UserError(f"--file {path}: {error.strerror}", fix=fix_for_file(error)) from None


def record_joined(directory: SiteDirectory, token: JoinToken) -> Joins:
    """Record that the join is complete, and discard the token. Return the new record. Blocks; raises UserError."""
    joins = Joins(joined_with=digest(token.secret))
    directory.save_joins(joins)
    return joins
