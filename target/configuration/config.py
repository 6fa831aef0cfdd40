"""What an array is told to be: TOML or command-line words to frozen dataclasses.

Every error is one line that names the file, the key and the value.
"""

import re
import tomllib
from dataclasses import dataclass, field, replace
from hashlib import sha256

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.broker import BROKER_KEYS, FORBIDDEN_KEY, Broker, parse_broker
from storage_model.options.sizes import parse_copy_rate, parse_size
from storage_model.reservations.replicated import SECOND_ARRAY_PORT_OFFSET
from target.configuration.access import NO_AUTH, AccessConfig, check_luns, parse_access, parse_discovery
from target.configuration.pairs import PairConfig, parse_pairs
from target.configuration.portals import PortalGroupConfig, all_portal_groups, parse_portal_groups
from target.configuration.remote_copy import SERIAL_PATTERN, RemoteCopyConfig, parse_remote_copy
from target.configuration.systemd_credentials import expand_credentials
from target.configuration.table import ConfigTable as _Table
from target.configuration.table import parse_address
from target.configuration.volumes import VolumeConfig, parse_volumes
from target.configuration.web import WebConfig, parse_web
from target.configuration.witness import WitnessConfig, parse_witness

DEFAULT_PORTAL = "127.0.0.1:3260"
DEFAULT_BACKGROUND_RATE = 128 << 20
MINIMUM_BACKGROUND_RATE = 1 << 20
_IQN = re.compile(r"iqn\.\d{4}-\d{2}\.[a-z0-9.-]+(:[A-Za-z0-9.:_-]+)?|eui\.[0-9A-Fa-f]{16}|naa\.[0-9A-Fa-f]{16,32}")


@dataclass(frozen=True, slots=True)
class ArrayConfig:
    """One array. ``iqn`` and ``serial`` are empty where nobody has given them: see ``array_name``."""

    iqn: str = ""
    serial: str = ""
    state_dir: str | None = None
    portals: tuple[Address, ...] = ()
    volumes: tuple[VolumeConfig, ...] = ()
    remote_copy: RemoteCopyConfig | None = None
    pairs: tuple[PairConfig, ...] = ()
    broker: Broker | None = None
    source: str = field(default="command line", compare=False)
    access: tuple[AccessConfig, ...] = ()
    """Who may log in, and to what; the first rule that fits holds. Empty: everybody, to everything."""
    discovery: AccessConfig = NO_AUTH
    """Only its accounts count: how initiators prove themselves for discovery."""
    portal_groups: tuple[PortalGroupConfig, ...] = ()
    """Further ones, and settings of group 1, whose portals ``portals`` are (see ``portals.all_portal_groups``)."""
    background_rate: int = DEFAULT_BACKGROUND_RATE
    """Bytes per second that SANITIZE and FORMAT UNIT write, of all volumes together."""
    witness: WitnessConfig | None = None
    """Says which array goes on with stretched pairs."""
    copy_rate: int = 0
    """Bytes per second of the initial copies and resyncs that this array drives, together; 0: as fast as they go."""
    allow_faults: bool = False
    """Whoever may write a volume may ask for faults that its commands meet, for tests (``pairctl fault``)."""
    web: WebConfig | None = None
    """Where the array shows itself."""
    trace: tuple[str, ...] = ()
    """Where what hosts send and hear is written to; see ``traced_serving.Trace``."""

    def is_paired(self, volume: VolumeConfig) -> bool:
        """True if one of the pairs has that volume."""
        return any(pair.volume == volume.name for pair in self.pairs)


def parse_background_rate(text: str, where: str) -> int:
    """Bytes per second. Below the minimum an operation would not come to an end, and its progress look like none."""
    rate = parse_size(text, where)
    if rate < MINIMUM_BACKGROUND_RATE:
        raise UserError(f"{where}: {text} a second is too slow (at least 1MiB)")
    return rate


def assign_default_files(config: ArrayConfig) -> ArrayConfig:
    """With a state directory, volumes that nobody has given a place live there, each in a file of its name."""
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
    """An array serial number for an array that was given none: the same for the same name."""
    return str(10_000 + int.from_bytes(sha256(iqn.encode()).digest()[:4], "big") % 90_000)


def check_iqn(text: str, where: str) -> str:
    """An iSCSI name (RFC 7143 §4.2.7)."""
    if not _IQN.fullmatch(text) or len(text) > 223:
        raise UserError(f"{where}: {text!r} is not an iSCSI name (iqn.2026-11.org.example:array, lower case)")
    return text


def parse_config(text: str, source: str, credentials_directory: str | None = None) -> ArrayConfig:
    """A whole configuration file; ``source`` is its name for errors."""
    try:
        top = _Table(source, "", expand_credentials(tomllib.loads(text), credentials_directory, source))
    except (ValueError, RecursionError) as error:  # RecursionError: thousands of brackets; ValueError: of digits
        raise UserError(f"{source}: not TOML: {error}") from None
    config = _parse_array(_Table(source, "array", top.take("array", dict, required=True)), source)
    volumes = parse_volumes(source, top.take("volumes", list, []))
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
    groups = parse_portal_groups(source, top.take("portal_groups", list, []), config.portals)
    if not all_portal_groups(config.portals, groups):
        raise UserError(f"{source}: array.portals = [] must name at least one address")
    top.reject_unknown_keys()
    if remote_copy is not None and not config.serial:
        raise UserError(f"{source}: array.serial is missing: the other array names it as its peer_serial")
    if pairs and remote_copy is None:
        raise UserError(f"{source}: pairs need a [remote_copy] section that says where the other array is")
    highest = max((group.tag for group in groups), default=0)
    if pairs and highest >= SECOND_ARRAY_PORT_OFFSET:
        raise UserError(
            f"{source}: portal_groups.tag = {highest} must be below {SECOND_ARRAY_PORT_OFFSET} where pairs are: in the table of a"
            " pair's persistent reservations the numbers above are those of the other array"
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
        portal_groups=groups,
        witness=None if witness is None else parse_witness(source, witness),
    )
    return assign_default_files(config)


def _parse_array(array: _Table, source: str) -> ArrayConfig:
    """What the [array] section says."""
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
        state_dir = array.resolve_path(state_dir)  # not to the working directory: the next start may have another one
    rate = array.take("background_rate", str)
    background_rate = DEFAULT_BACKGROUND_RATE
    if rate is not None:
        background_rate = parse_background_rate(rate, array.key_location("background_rate"))
    copy_rate = parse_copy_rate(array.take("copy_rate", str, "unlimited"), array.key_location("copy_rate"))
    allow_faults = array.take("allow_faults", bool, False)
    array.reject_unknown_keys()
    return ArrayConfig(
        iqn or "",
        serial or "",
        state_dir,
        portals,
        source=source,
        background_rate=background_rate,
        copy_rate=copy_rate,
        allow_faults=allow_faults,
    )


def _parse_events(events: _Table) -> Broker | None:
    url = events.take("broker", str)
    values = {key: events.take(key, str) for key in (*BROKER_KEYS, FORBIDDEN_KEY)}
    events.reject_unknown_keys()
    for key, value in values.items():
        if value is not None and url is None:
            raise UserError(f"{events.key_location(key)}: {events.key_location('broker')} is missing")
        if value is not None and key.endswith("_file"):
            values[key] = events.resolve_path(value)
    return None if url is None else parse_broker(url, values, events.key_location)
