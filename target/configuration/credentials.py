"""Loading of the secrets and certificates that the configuration refers to. [IO]

These are the CHAP secrets of the access rules, the TLS files of the replication link, and the password and TLS
files for the witness. Error messages name the configuration key or the file, never a secret.
"""

import hashlib
import logging
import os
import ssl
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from storage_model.errors import UserError, did_you_mean
from storage_model.event_marks import STEP
from storage_model.options.address import is_loopback
from storage_model.options.secret import MIN_SECRET_BYTES, Secret
from storage_model.process.pem_files import create_outside_context, read_pem, read_private_key
from storage_model.process.secret_files import read_http_token, read_secret
from storage_model.process.user_files import open_file, read_limited
from storage_model.protocol.pair_cdb import name_shim
from target.configuration.access import NO_AUTH, AccessConfig, AccountConfig, ChapConfig
from target.configuration.config import ArrayConfig
from target.configuration.monitoring import WebConfig
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.schema import Origin, write_table
from target.configuration.volumes import VolumeConfig
from target.configuration.witness import WitnessConfig
from target.iscsi.access import AccessRule
from target.iscsi.chap import ChapAccount
from target.network.certificates import parse_certificates
from target.network.key_pair import KeyPair
from target.network.tls import load_key_pair
from target.replication.link.tls import ARRAY_URI_PREFIX, LinkTls, names_array
from target.replication.witness.store import NoWitness, WitnessClient
from target.runtime.machine_identity import is_this_machine
from target.scsi.unit.lun_mask import LunMask, Role

access_log = logging.getLogger("pairvol.iscsi")


def load_access_rules(
    configs: Sequence[AccessConfig],
    discovery: ChapConfig = NO_AUTH,
    volumes: Iterable[VolumeConfig] = (),
    *,
    is_test: bool = False,
) -> tuple[tuple[AccessRule, ...], AccessRule]:
    """Read the CHAP secrets, and return the rules for normal sessions and the rule for discovery sessions.

    ``volumes`` are the configured volumes, including offline ones. Raises UserError if a secret is unreadable or
    invalid, or is used for both CHAP and mutual CHAP. If ``is_test``, a short secret only causes a warning.
    """
    luns = {volume.name: volume.lun for volume in volumes}
    for config in configs:
        _warn_about_rule(config, luns)

    rules = tuple(
        AccessRule(config.initiator, config.addresses, _build_lun_mask(config, luns), *_load_accounts(config, is_test))
        for config in configs
    )
    chap, mutual = _load_accounts(discovery, is_test)
    discovery_rule = AccessRule(chap=chap, mutual=mutual)

    _check_secrets_differ((*configs, discovery), (*rules, discovery_rule))
    return _disable_reflection(configs, rules, discovery_rule)


def _build_lun_mask(config: AccessConfig, luns: Mapping[str, int]) -> LunMask:
    visible = config.luns if config.volumes is None else [luns[name] for name in config.volumes if name in luns]
    role = Role.ADMIN if config.admin else Role.HOST
    shim = name_shim(config.initiator) if config.shim else ""
    visible_luns = None if visible is None else frozenset(visible)
    return LunMask(visible_luns, config.read_only, config.near, role, shim, needs_shim=config.shim is not False)


def _warn_about_rule(config: AccessConfig, luns: Mapping[str, int]) -> None:
    is_any_address = not config.addresses or any(network.prefixlen == 0 for network in config.addresses)
    if config.admin and config.chap is None and is_any_address:
        access_log.warning(
            "%s: admin = true without CHAP or addresses: any client that logs in as %s can overwrite volumes;"
            " set chap_user and chap_secret_file",
            config.origin,
            config.initiator,
        )
    for name in sorted(set(config.volumes or ()).difference(luns)):
        guess = did_you_mean(name, luns)
        access_log.info("%s: volume %s is not configured, so the rule does not export it%s", config.origin, name, guess)


def _load_accounts(config: ChapConfig, is_test: bool) -> tuple[ChapAccount | None, ChapAccount | None]:
    chap, mutual = (each and _load_account(each, is_test) for each in (config.chap, config.mutual))
    return chap, mutual


def _load_account(account: AccountConfig, is_test: bool) -> ChapAccount:
    secret = read_secret(account.secret, minimum=1 if is_test else MIN_SECRET_BYTES)
    if len(secret.value) < MIN_SECRET_BYTES:
        text = "CHAP user %s: the secret has under %d bytes, which only a test target accepts"
        access_log.warning(text, account.user, MIN_SECRET_BYTES)
    if secret.value.isascii() and secret.value[-1:].isspace():  # as after "echo SECRET > FILE" in cmd.exe
        text = "CHAP user %s: the secret ends with a space or an empty line; remove that, unless the host has it too"
        access_log.warning(text, account.user)
    return ChapAccount(account.user, secret)


def _check_secrets_differ(configs: Sequence[ChapConfig], rules: Sequence[AccessRule]) -> None:
    """Raise UserError if a CHAP secret is also a mutual CHAP secret, which allows reflection (RFC 7143 §9.2.1).

    The rules from the catalog are left to :func:`_disable_reflection`, so that they cannot prevent a start.
    """
    written = [(rule, config) for rule, config in zip(rules, configs, strict=True) if config.chap_secret_value is None]
    initiators = {rule.chap.secret: config.origin for rule, config in written if rule.chap}
    for rule, config in written:
        if rule.mutual is not None and rule.mutual.secret in initiators:
            other = initiators[rule.mutual.secret]
            raise UserError(f"{config.origin}: the mutual secret is also the CHAP secret of {other}: they must differ")


def _disable_reflection(
    configs: Sequence[AccessConfig], rules: Sequence[AccessRule], discovery: AccessRule
) -> tuple[tuple[AccessRule, ...], AccessRule]:
    """Return the rules without each mutual account whose secret would also log an initiator in."""
    chap_secrets = {rule.chap.secret for rule in (*rules, discovery) if rule.chap}

    def make_safe(rule: AccessRule, label: object) -> AccessRule:
        if rule.mutual is None or rule.mutual.secret not in chap_secrets:
            return rule
        access_log.error("%s: its mutual secret is also a CHAP secret; mutual CHAP fails until one is changed", label)
        return replace(rule, mutual=None)

    safe_rules = tuple(make_safe(rule, config.origin) for rule, config in zip(rules, configs, strict=True))
    return safe_rules, make_safe(discovery, "discovery")


def load_link_tls(link: RemoteCopyConfig, serial: str) -> LinkTls | None:
    """Load the link's credentials at the array ``serial``, or return None if it has none. Raises UserError.

    A site from ``init`` or ``join`` has them in its site record. A hand-written configuration names files.
    """
    if link.key_pair is not None:
        try:
            return LinkTls.from_pem(link.key_pair, link.trusted, is_pinned=True)
        except (OSError, ValueError) as error:
            problem = f"the link's certificates in the site record are unusable: {error}"
            raise UserError(problem, fix="restore the state directory from a backup") from None

    if (config := link.tls) is None:
        return None

    own = _read_key_pair(config.certificate_file, config.private_key_file, link.origin)
    trusted = read_pem(config.ca_file, link.origin.label("ca_file"))
    try:
        tls = LinkTls.from_pem(own, trusted)
    except (ssl.SSLError, ValueError) as error:
        files = f"{config.certificate_file}, {config.private_key_file}, {config.ca_file}"
        reason = getattr(error, "reason", None) or error
        raise UserError(
            f"{link.origin.label(*config._fields)}: {files}: {reason}",
            fix="name files in PEM format, with the key that belongs to the certificate",
        ) from None

    if not names_array(tls.certificate, serial):
        owner = "the peer" if names_array(tls.certificate, link.peer_serial) else "another subject"
        raise UserError(
            f"{link.origin.label('certificate_file')}: {config.certificate_file} is the certificate of {owner}",
            fix=f"use one with the subjectAltName URI:{ARRAY_URI_PREFIX}{serial}",
        )
    return tls


def _read_key_pair(certificate_file: str, private_key_file: str, origin: Origin) -> KeyPair:
    private_key = read_private_key(private_key_file, origin.label("private_key_file"))
    return KeyPair(read_pem(certificate_file, origin.label("certificate_file")), private_key)


log = logging.getLogger("pairvol.witness")

_SAME_MACHINE_REASON = "the witness runs on this array's machine and would fail with it; move it to a third site"
_MIN_PASSWORD_BYTES = 1


def load_witness(config: WitnessConfig, peer_host: str) -> WitnessClient:
    """Read the witness credentials and return an etcd client. ``peer_host`` is the peer's host. Raises UserError.

    Returns ``NoWitness`` if all endpoints are non-loopback addresses of this machine and the peer runs elsewhere,
    because such a witness would fail together with this array.
    """
    hosts = [endpoint.host for endpoint in config.endpoints]
    if all(map(is_this_machine, hosts)):
        # Accept a local witness in a single-machine test setup, and on a loopback address, which may be a tunnel.
        if is_this_machine(peer_host):
            log.info(
                "witness: it and both sites have local addresses; unless they are tunnels, use it only for tests",
                extra=STEP,
            )
        elif any(host == "localhost" or is_loopback(host) for host in hosts):
            log.warning("witness: all endpoints are local; unless they are tunnels, %s", _SAME_MACHINE_REASON)
        else:
            return NoWitness(_SAME_MACHINE_REASON)

    tls, password = load_witness_credentials(config)
    from target.replication.witness.etcd import Etcd  # imported lazily, because aiohttp is slow to import
    from target.replication.witness.member import Credentials

    own, trusted = _read_witness_certificates(config)
    certificates = {
        "witness client certificate": () if own is None else parse_certificates(own.certificate)[:1],
        "witness CA certificate": parse_certificates(trusted or ""),
    }
    return Etcd(config.endpoints, Credentials(tls, config.user, password, certificates))


def load_witness_credentials(config: WitnessConfig) -> tuple[ssl.SSLContext | None, Secret | None]:
    """Return the TLS context and the password for the witness, each None if not configured. Raises UserError."""
    password = None if config.password is None else read_secret(config.password, "etcd password", _MIN_PASSWORD_BYTES)
    return _load_tls_context(config) if any(endpoint.tls for endpoint in config.endpoints) else None, password


def _read_witness_certificates(config: WitnessConfig) -> tuple[KeyPair | None, str | None]:
    """Return the client's key pair and the trusted certificates, each None if not configured. Raises UserError."""
    own = config.key_pair
    if config.certificate_file is not None and config.private_key_file is not None:
        own = _read_key_pair(config.certificate_file, config.private_key_file, config.origin)
    return own, config.trusted if config.ca_file is None else read_pem(config.ca_file, config.origin.label("ca_file"))


def _load_tls_context(config: WitnessConfig) -> ssl.SSLContext:
    """Return the TLS context for connections to the witness. Raises UserError."""
    own, trusted = _read_witness_certificates(config)
    try:
        if trusted == "":  # the ssl module would trust the system's CAs instead
            raise ValueError("the CA file is empty")
        context = create_outside_context(cadata=trusted and trusted.encode("ascii", "ignore").decode())
        if own is not None:
            load_key_pair(context, own)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
        raise UserError(
            f"{config.origin.label('ca_file', 'certificate_file', 'private_key_file')}: {reason}",
            fix="name files in PEM format, with the key that belongs to the certificate",
        ) from None
    return context


def load_web_token(config: WebConfig) -> Secret | None:
    """Read the web UI's password. Raises UserError if there is none and the listen address is not loopback."""
    if config.token is not None:
        return read_http_token(config.token)
    if not is_loopback(config.address.host):
        raise UserError(
            f"web UI at {config.address}: other hosts can reach it",
            fix="set a password with http.token_file in the --config file",
        )
    return None


@dataclass(frozen=True, slots=True)
class Secrets:
    """The contents of the files that a configuration names, except those of the witness and the MQTT broker."""

    digests: Mapping[str, bytes]
    """The digests of all these files, including the exceptions. ``changed_secrets`` compares two values."""
    access_rules: tuple[AccessRule, ...]
    discovery_rule: AccessRule
    link: LinkTls | None
    """None unless ``[remote_copy]`` has certificates."""
    web_token: Secret | None


def load_secrets(config: ArrayConfig) -> Secrets:
    """Read and validate the secrets and certificates of ``config``. Raises UserError."""
    return Secrets(
        digest_secrets(config),
        *load_access_rules(config.access, config.discovery, config.volumes, is_test=config.allow_faults),
        None if config.remote_copy is None else load_link_tls(config.remote_copy, config.serial),
        None if config.web is None else load_web_token(config.web),
    )


def load_configured_witness(config: ArrayConfig) -> WitnessClient | None:
    """Return the client for the witness of ``config``, or None if it has no witness or no peer. Raises UserError."""
    if config.remote_copy is None or config.witness is None:
        return None
    return load_witness(config.witness, config.remote_copy.peer.host)


def digest_secrets(config: ArrayConfig) -> dict[str, bytes]:
    """Return the digest of each file that ``config`` names, by configuration key. That of an unreadable file is empty.

    A reload notices new contents under an old name by these digests. Call this before the files are loaded, so that
    the next call detects a change in between.
    """
    return {key: _digest(file) for key, file in _list_files(config)}


def changed_secrets(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> list[str]:
    """Return the keys, such as ``remote_copy.ca_file``, that are in both results but have different contents."""
    return [key for key, digest in new.items() if old.get(key, digest) != digest]


def _list_files(config: ArrayConfig) -> Iterator[tuple[str, str]]:
    """Yield the label and the path of each file with a secret or a certificate that ``config`` names."""
    sections = {
        "remote_copy": config.remote_copy,
        "witness": config.witness,
        "events": config.events,
        "http": config.web,
    }
    for name, section in sections.items():
        values = {} if section is None else write_table(section)
        yield from ((f"{name}.{key}", file) for key, file in values.items() if key.endswith("_file"))

    for rule in (*config.access, config.discovery):
        for key, account in (("chap_secret_file", rule.chap), ("mutual_secret_file", rule.mutual)):
            if account is not None and account.secret.file is not None:
                yield f"{key} of user {account.user}", account.secret.file


def _digest(path: str) -> bytes:
    if os.path.isfile(path):  # opening a FIFO would release its writer, whose data would then be lost
        with suppress(UserError), open_file(path, path, may_be_pipe=False) as file:
            return hashlib.sha256(read_limited(file, path)).digest()
    return b""
