"""The commands ``pairvol witness serve`` and ``witness token``, and the state directory of the witness. [IO]

The witness's identity is one file, so that it changes atomically: a line of JSON, then the certificate and its key in
PEM format. A running witness polls that file, which is how a rotation reaches it.
"""

import asyncio
import logging
import re
import secrets
import signal
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from storage_model.errors import UserError
from storage_model.formats import Stored, Uint16
from storage_model.options.address import Address, is_loopback, parse_host, peer_address
from storage_model.options.token import SERVICE_SECRET_BYTES, WitnessToken, certificate_fingerprint
from storage_model.process.locations import SECRETS_DIRECTORY, WITNESS_IDENTITY_FILE, has_site_record
from storage_model.process.service import sd_notify
from storage_model.process.tcp import log_accept_failures
from target.management.setup.options import WITNESS_PORT
from target.management.setup.site_directory import SiteDirectory, check_can_listen
from target.network.certificates import generate_service_certificate
from target.network.key_pair import KeyPair
from target.network.tls import create_context
from target.replication.witness.key_file import check_format
from target.replication.witness.server import ServerCredentials, WitnessServer
from target.runtime.memory_tuning import reclaiming_memory
from target.runtime.signals import handle_signals
from target.state.state_directory import check_is_private

log = logging.getLogger("pairvol.witness")

IDENTITY_POLL_SECONDS = 0.5
_HOST_NAME = re.compile(r"([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.){0,8}[a-z]([a-z0-9-]{0,61}[a-z0-9])?")
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


class _Settings(Stored, frozen=True):
    """Sites connect to ``host``. ``listen`` is the local address, which differs from that behind NAT."""

    host: str
    listen: str
    port: Uint16
    secret: bytes


@dataclass(frozen=True, slots=True)
class _Identity:
    settings: _Settings
    pem: str

    @classmethod
    def generate(cls, host: str, listen: str, port: int) -> _Identity:
        made = generate_service_certificate("witness", host)
        secret = secrets.token_bytes(SERVICE_SECRET_BYTES)
        return cls(_Settings(host, listen, port, secret), made.certificate + made.private_key)

    @property
    def token(self) -> WitnessToken:
        """Raises ValueError if the certificate is damaged."""
        (certificate,) = _CERTIFICATE.findall(self.pem)
        fingerprint = certificate_fingerprint(ssl.PEM_cert_to_DER_cert(certificate))
        return WitnessToken(Address(self.settings.host, self.settings.port), fingerprint, self.settings.secret)


class WitnessDirectory:
    """The state directory of the built-in witness. Methods block, and raise UserError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._files = SiteDirectory(path)
        self._identity_path = path / SECRETS_DIRECTORY / WITNESS_IDENTITY_FILE

    def prepare(self, host: str | None = None, port: int | None = None, listen: str | None = None) -> WitnessToken:
        """Create the directory if needed, and return the token. None selects the stored setting, or else the default.

        This can be repeated, also while the witness is running.
        """
        check_format(self.path)
        old = self._load()
        identity = self._plan(old, host and _parse_host(host), port, listen and listen.strip("[]"))
        if identity != old:
            with self._files.try_lock() as is_stopped:
                if not is_stopped or self._load() != old:
                    raise UserError(f"a witness is running on {self.path}", fix="stop it to change its address or port")
                self._save(identity)
        return identity.token

    def read_token(self) -> WitnessToken:
        check_format(self.path)
        return self._require().token

    def read_listen_host(self) -> str:
        return self._require().settings.listen

    def rotate(self) -> WitnessToken:
        """Replace the secret, the key and the certificate, and return the new token."""
        check_format(self.path)
        old = self._require().settings
        self._save(identity := _Identity.generate(old.host, old.listen, old.port))
        return identity.token

    async def serve(self, on_ready: Callable[[], None]) -> None:
        """Run the prepared witness until SIGINT or SIGTERM."""
        with self._files.try_lock() as is_stopped:
            if not is_stopped:
                raise UserError(
                    f"a witness is already running on {self.path}", fix="to print its token, run pairvol witness token"
                )
            check_is_private(self.path)  # another user could replace the identity, or the result of a tiebreak

            identity = self._require()
            address = identity.settings.listen, identity.settings.port
            server = WitnessServer(self.path, address, self._load_credentials(identity))
            rotations = asyncio.create_task(self._follow_rotations(server, identity))
            try:
                await _serve_until_signal(server, on_ready)
            finally:
                rotations.cancel()

    def _plan(self, old: _Identity | None, host: str | None, port: int | None, listen: str | None) -> _Identity:
        """Return the witness's identity with the given options applied to the stored one, ``old``. Raises UserError.

        Another address needs a new identity, another port or listener does not, and an empty directory gets its first.
        """
        if old is not None and host and host != old.settings.host:
            # The certificate names the address, so the sites need a new token in any case.
            is_behind_nat = old.settings.listen != old.settings.host
            listen = listen or (old.settings.listen if is_behind_nat else host)
            _check_listen(listen, host)
            return _Identity.generate(host, listen, port or old.settings.port)

        if old is not None:
            settings = replace(old.settings, listen=listen or old.settings.listen, port=port or old.settings.port)
            _check_listen(settings.listen, settings.host)
            return replace(old, settings=settings)

        if has_site_record(self.path) or (self.path / "metadata.sqlite").exists():
            raise UserError(f"{self.path} belongs to an array", fix="choose an empty directory with --state-dir")
        if not host:
            raise UserError(
                f"{self.path} has no witness yet", fix="add --address IP, with the address at which both sites reach it"
            )
        _check_listen(listen or host, host)
        return _Identity.generate(host, listen or host, port or WITNESS_PORT)

    def _load(self) -> _Identity | None:
        """Return the stored identity, or None if there is none. Raises UserError if it is unreadable or damaged."""
        try:
            data = self._files.read_secret(WITNESS_IDENTITY_FILE)
        except UserError as error:
            raise error.followed_by("run the command as the user of the witness, or with sudo") from None
        if data is None:
            return None

        try:
            settings, _, pem = data.decode().partition("\n")
            identity = _Identity(_Settings.decode(settings), pem)
            if len(identity.token.secret) == SERVICE_SECRET_BYTES:
                return identity
        except ValueError:  # not shown, because it quotes the secret
            pass
        raise self._damage()

    def _require(self) -> _Identity:
        if (identity := self._load()) is None:
            raise UserError(
                f"{self.path} has no witness",
                fix="run this command on the machine of pairvol witness serve, as the same user and with the same"
                " --state-dir; for a system service, use sudo",
            )
        return identity

    def _save(self, identity: _Identity) -> None:
        self._files.write_secret(WITNESS_IDENTITY_FILE, f"{identity.settings.encode()}\n{identity.pem}".encode())

    def _damage(self) -> UserError:
        fix = "delete it, run pairvol witness serve --address IP, and give the new token to pairvol witness set"
        return UserError(f"{self._identity_path} is damaged", fix=fix)

    def _load_credentials(self, identity: _Identity) -> ServerCredentials:
        try:
            tls = create_context(is_server=True, own=KeyPair.split(identity.pem))
        except OSError, ValueError:
            raise self._damage() from None
        return ServerCredentials(tls, identity.token.password)

    async def _follow_rotations(self, server: WitnessServer, current: _Identity) -> None:
        while True:
            await asyncio.sleep(IDENTITY_POLL_SECONDS)
            with suppress(UserError):  # keep serving; the next start reports an unreadable file
                if (identity := await asyncio.to_thread(self._require)) != current:
                    server.replace_credentials(await asyncio.to_thread(self._load_credentials, identity))
                    log.warning("witness: token rotated; sites are rejected until pairvol witness set gives it to them")
                    current = identity


async def serve_insecurely(path: Path, host: str, port: int) -> None:
    """Run a witness without TLS and authentication until SIGINT or SIGTERM. Raises UserError."""
    if not is_loopback(host):
        raise UserError(
            f"--insecure: any client of {host} could decide a tiebreak", fix="omit it, or use --address 127.0.0.1"
        )
    if SiteDirectory(path).read_secret(WITNESS_IDENTITY_FILE) is not None:
        raise UserError(
            f"--insecure: {path} belongs to a witness with a token", fix="omit it, or choose another --state-dir"
        )
    await _serve_until_signal(WitnessServer(path, (host, port)), lambda: None)


async def _serve_until_signal(server: WitnessServer, on_ready: Callable[[], None]) -> None:
    stopping = asyncio.Event()
    log_accept_failures(log)
    with handle_signals(dict.fromkeys((signal.SIGINT, signal.SIGTERM), stopping.set)):
        await server.start()
        try:
            sd_notify("READY=1")
            on_ready()
            async with reclaiming_memory():
                await stopping.wait()
            sd_notify("STOPPING=1")
        finally:
            await server.stop()
    log.info("witness: stopped")


def _parse_host(text: str) -> str:
    """Return the value of ``--address`` in its canonical form. Raises UserError."""
    host = parse_host(text, "--address", "--port").lower()
    address = peer_address(host)
    is_valid = not (address.is_unspecified or address.is_multicast) if address else _HOST_NAME.fullmatch(host)
    if not is_valid or "%" in host:
        raise UserError(
            f"--address {text}: the sites cannot connect to that",
            fix="give the IP address or host name at which they reach this machine, such as 192.0.2.9",
        )
    return str(address or host)


def _check_listen(listen: str, host: str) -> None:
    parse_host(listen, "--listen", "--port")
    check_can_listen(host, "" if listen == host else listen)
