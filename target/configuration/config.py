"""The array's configuration as a frozen dataclass, and the parser of the TOML configuration file.

Every error is a one-line UserError that names the file, the key and the value.
"""

import re
import tomllib
from hashlib import sha256
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.broker import BROKER_KEYS, FORBIDDEN_KEY, Broker, parse_broker
from storage_model.options.sizes import parse_copy_rate, parse_size
from storage_model.reservations.replicated import SECOND_ARRAY_PORT_OFFSET
from storage_model.site_names import SiteNames
from target.configuration.access import NO_AUTH, AccessConfig, check_luns, parse_access, parse_discovery
from target.configuration.drop_ins import Document
from target.configuration.login import LoginValues, parse_login
from target.configuration.pairs import PairConfig, parse_pairs
from target.configuration.portals import PortalGroupConfig, all_portal_groups, parse_portal_groups
from target.configuration.remote_copy import SERIAL_PATTERN, RemoteCopyConfig, parse_remote_copy
from target.configuration.table import ConfigTable as _Table
from target.configuration.table import parse_address
from target.configuration.volumes import VolumeConfig, check_name, parse_volumes
from target.configuration.web import WebConfig, parse_web
from target.configuration.witness import WitnessConfig, parse_witness

_PREFIX = re.compile(r"\$(CREDENTIALS_DIRECTORY|\{CREDENTIALS_DIRECTORY\})/")

DEFAULT_PORTAL = "127.0.0.1:3260"
DEFAULT_BACKGROUND_RATE = 128 << 20
MINIMUM_BACKGROUND_RATE = 1 << 20
_IQN = re.compile(r"iqn\.\d{4}-\d{2}\.[a-z0-9.-]+(:[A-Za-z0-9.:_-]+)?|eui\.[0-9A-Fa-f]{16}|naa\.[0-9A-Fa-f]{16,32}")


def expand_credentials(value: Any, directory: str | None, source: str, key: str = "") -> Any:
    """Return parsed TOML in which ``directory`` replaces a leading ``$CREDENTIALS_DIRECTORY`` in ``*_file`` keys.

    Raises UserError if a key uses the variable and ``directory`` is None.
    """
    if isinstance(value, dict):
        prefix = f"{key}." if key else ""
        return {name: expand_credentials(item, directory, source, prefix + name) for name, item in value.items()}
    if isinstance(value, list):
        return [expand_credentials(item, directory, source, key) for item in value]
    if not (isinstance(value, str) and key.endswith("_file") and (match := _PREFIX.match(value))):
        return value
    if directory is None:
        raise UserError(
            f"{source}: {key} = {value!r}: CREDENTIALS_DIRECTORY is not set",
            fix="add LoadCredential= to the systemd unit, or set the variable to the directory that holds the file",
        )
    return f"{directory}/{value[match.end() :]}"


class ArrayConfig(Struct, frozen=True, kw_only=True):
    """The configuration of one array.

    ``iqn`` and ``serial`` are empty if not configured; ``Array.start`` then chooses defaults. ``source`` is the path of
    the configuration file, used in error messages and to resolve relative paths.
    """

    iqn: str = ""
    serial: str = ""
    state_dir: str | None = None
    portals: tuple[Address, ...] = ()
    volumes: tuple[VolumeConfig, ...] = ()
    remote_copy: RemoteCopyConfig | None = None
    pairs: tuple[PairConfig, ...] = ()
    broker: Broker | None = None
    source: str = "command line"
    access: tuple[AccessConfig, ...] = ()
    """The access rules; the first match applies. If there are none, every initiator may log in and use every LUN."""
    discovery: AccessConfig = NO_AUTH
    """The CHAP accounts for discovery sessions. The other fields of this rule are unused."""
    portal_groups: tuple[PortalGroupConfig, ...] = ()
    """The explicitly configured portal groups. Group 1 may have settings here, but its addresses are in ``portals``."""
    background_rate: int = DEFAULT_BACKGROUND_RATE
    """The write rate limit of SANITIZE and FORMAT UNIT in bytes per second, shared by all volumes."""
    witness: WitnessConfig | None = None
    """The witness that decides which array takes over the stretched pairs after a link loss."""
    copy_rate: int = 0
    """The rate limit of initial copies and resyncs in bytes per second, or 0 for no limit.

    It is shared by all copies that this array drives for pairs without a ``copy_rate`` of their own.
    """
    allow_faults: bool = False
    """Whether an initiator with write access to a volume may inject faults into it with ``pairctl fault``."""
    web: WebConfig | None = None
    """The settings of the web UI and the metrics endpoint, or None if they are disabled."""
    trace: tuple[str, ...] = ()
    """The ``--trace`` destinations: ``cdb`` logs each SCSI command; any other value is the path of a pcapng file."""
    site: str = ""
    """The name of this array's site, or "" if it has none."""
    login: LoginValues = ()
    """The values that replace the target's defaults in the login negotiation of normal sessions."""

    @property
    def site_name(self) -> str:
        """The name of this array for messages: its site, or else ``array SERIAL``."""
        return self.site or f"array {self.serial}"

    @property
    def peer_site_name(self) -> str:
        """The name of the peer for messages: its site, or else ``array SERIAL``."""
        link = self.remote_copy
        return "the peer" if link is None else link.peer_site or f"array {link.peer_serial}"

    @property
    def site_names(self) -> SiteNames:
        """The configured names of both sites."""
        link = self.remote_copy
        return SiteNames(self.serial, self.site, *(() if link is None else (link.peer_serial, link.peer_site)))

    def is_paired(self, volume: VolumeConfig) -> bool:
        """Return True if ``volume`` belongs to a configured pair."""
        return self.find_pair(volume) is not None

    def find_pair(self, volume: VolumeConfig) -> PairConfig | None:
        return next((pair for pair in self.pairs if pair.volume == volume.name), None)


def parse_background_rate(text: str, where: str) -> int:
    """Parse the write rate of SANITIZE and FORMAT UNIT, in bytes per second. Raises UserError.

    The minimum is 1 MiB/s, because a slower operation would take too long and appear to make no progress.
    """
    rate = parse_size(text, where)
    if rate < MINIMUM_BACKGROUND_RATE:
        raise UserError(f"{where}: {text} per second is too slow (at least 1MiB)")
    return rate


def assign_default_files(config: ArrayConfig) -> ArrayConfig:
    """Assign the file ``NAME.img`` in the state directory, if there is one, to each volume without a backing store."""
    if config.state_dir is None:
        return config
    volumes = (
        volume
        if volume.file is not None or volume.memory or volume.remote_url
        else replace(volume, file=f"{volume.name}.img")
        for volume in config.volumes
    )
    return replace(config, volumes=tuple(volumes))


def serial_from_iqn(iqn: str) -> str:
    """Derive a stable five-digit serial number from the IQN, for an array without a configured serial number."""
    return str(10_000 + int.from_bytes(sha256(iqn.encode()).digest()[:4], "big") % 90_000)


def check_iqn(text: str, where: str) -> str:
    """Return ``text`` if it is a valid iSCSI name (RFC 7143 §4.2.7); otherwise raise UserError."""
    if not _IQN.fullmatch(text) or len(text) > 223:
        raise UserError(f"{where}: {text!r} is not an iSCSI name (such as iqn.2026-11.org.example:a, in lower case)")
    return text


def parse_config(text: str, source: str, credentials_directory: str | None = None) -> ArrayConfig:
    """Parse and validate the TOML ``text`` of a configuration file. Raises UserError.

    ``source`` is the file's path, for error messages and relative paths. ``credentials_directory`` is the value of
    systemd's ``$CREDENTIALS_DIRECTORY``, if it is set.
    """
    return parse_document(parse_toml(text, source), source, credentials_directory)


def parse_toml(text: str, source: str) -> Document:
    """Parse the ``text`` of the file ``source`` without validating it. Raises UserError."""
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # RecursionError: deep nesting; ValueError: also a huge integer
        raise UserError(f"{source}: not TOML: {error}") from None


def parse_document(document: Document, source: str, credentials_directory: str | None = None) -> ArrayConfig:
    """Validate a configuration file that is already parsed, like :func:`parse_config`. Raises UserError."""
    top = _Table(source, "", expand_credentials(document, credentials_directory, source))
    config = _parse_array(_Table(source, "array", top.take("array", dict, required=True)), source)
    volumes = parse_volumes(source, top.take("volumes", list, []))
    if not volumes and config.state_dir is None:
        raise UserError(f"{source}: no [[volumes]]: an array without a state_dir serves at least one volume")
    remote_copy = None
    if (link := top.take("remote_copy", dict)) is not None:
        if config.iqn and not config.serial:
            config = replace(config, serial=serial_from_iqn(config.iqn))
        remote_copy = parse_remote_copy(source, link, config.serial)
    pairs = parse_pairs(source, top.take("pairs", list, []), {volume.name: volume for volume in volumes})
    witness = top.take("witness", dict)
    broker = _parse_events(_Table(source, "events", top.take("events", dict, {})))
    web = parse_web(source, top.take("http", dict, {}))
    access = parse_access(source, top.take("access", list, []))
    check_luns(access, {volume.lun for volume in volumes})
    discovery = parse_discovery(source, top.take("discovery", dict, {}))
    login = parse_login(source, top.take("login", dict, {}))
    groups = parse_portal_groups(source, top.take("portal_groups", list, []), config.portals)
    if not all_portal_groups(config.portals, groups):
        raise UserError(f"{source}: array.portals = [] must name at least one address")
    top.reject_unknown_keys()
    if remote_copy is not None and not config.serial:
        raise UserError(f"{source}: array.serial is missing", fix="set it to the value of peer_serial on the peer")
    if pairs and remote_copy is None:
        raise UserError(f"{source}: pairs need a [remote_copy] section with the address of the peer")
    highest = max((group.tag for group in groups), default=0)
    if pairs and highest >= SECOND_ARRAY_PORT_OFFSET:
        raise UserError(
            f"{source}: portal_groups.tag = {highest} must be below {SECOND_ARRAY_PORT_OFFSET} on an array with pairs,"
            " because the tag is also the SCSI target port number, and persistent reservations use the higher port"
            " numbers for the peer's ports",
            fix="choose a lower tag",
        )
    config = replace(
        config,
        volumes=volumes,
        remote_copy=remote_copy,
        pairs=pairs,
        broker=broker,
        web=web,
        access=access,
        discovery=discovery,
        login=login,
        portal_groups=groups,
        witness=None if witness is None else parse_witness(source, witness),
    )
    return assign_default_files(config)


def _parse_array(array: _Table, source: str) -> ArrayConfig:
    """Parse the ``[array]`` section."""
    iqn = array.take("iqn", str)
    if iqn is not None:
        check_iqn(iqn, array.key_location("iqn"))
    serial = array.take("serial", str)
    if serial is not None and not SERIAL_PATTERN.fullmatch(serial):
        raise UserError(f"{array.key_location('serial')} = {serial!r} must be five to twelve digits")
    portals = tuple(
        parse_address(str(text), array.key_location("portals"))
        for text in array.take("portals", list, [DEFAULT_PORTAL])
    )
    state_dir = array.take("state_dir", str)
    if state_dir is not None:
        state_dir = array.resolve_path(state_dir)  # not relative to the working directory, which may change
    rate = array.take("background_rate", str)
    background_rate = DEFAULT_BACKGROUND_RATE
    if rate is not None:
        background_rate = parse_background_rate(rate, array.key_location("background_rate"))
    copy_rate = parse_copy_rate(array.take("copy_rate", str, "unlimited"), array.key_location("copy_rate"))
    allow_faults = array.take("allow_faults", bool, False)
    site = array.take("site", str)
    array.reject_unknown_keys()
    return ArrayConfig(
        iqn=iqn or "",
        serial=serial or "",
        state_dir=state_dir,
        portals=portals,
        source=source,
        background_rate=background_rate,
        copy_rate=copy_rate,
        allow_faults=allow_faults,
        site="" if site is None else check_name(site, array.key_location("site")),
    )


def _parse_events(events: _Table) -> Broker | None:
    url = events.take("broker", str)
    values = {key: events.take(key, str) for key in (*BROKER_KEYS, FORBIDDEN_KEY)}
    events.reject_unknown_keys()
    for key, value in values.items():
        if value is not None and url is None:
            raise UserError(f"{events.key_location(key)} requires events.broker")
        if value is not None and key.endswith("_file"):
            values[key] = events.resolve_path(value)
    return None if url is None else parse_broker(url, values, events.key_location)
