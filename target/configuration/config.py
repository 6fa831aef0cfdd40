"""The ``[array]`` section, the array's whole configuration, and the parser of the TOML configuration file.

``schema.py`` explains how a key is declared. Every error is a one-line UserError that names the file, the key and the
value.
"""

import re
from dataclasses import replace
from functools import cached_property
from hashlib import sha256
from typing import Annotated, Any

from msgspec import NODEFAULT, Meta, field
from msgspec.structs import asdict

from storage_model.errors import UserError
from storage_model.options.address import Address, split_address
from storage_model.options.broker import Broker
from storage_model.options.copy_priority import CopyPriority, parse_copy_priority
from storage_model.options.sizes import format_exact_size, parse_size
from storage_model.options.text import parse_toml
from storage_model.quoting import shorten
from storage_model.reservations.replicated import SECOND_ARRAY_PORT_OFFSET
from storage_model.site_names import SiteNames
from target.api.verification import DEFAULT_INTERVAL_SECONDS
from target.catalog.groups import Member
from target.catalog.tuning import format_verify_interval, parse_verify_interval
from target.configuration.access import NO_AUTH, AccessConfig, ChapConfig, check_luns
from target.configuration.api_listener import ApiListener
from target.configuration.login import LoginConfig, LoginSection
from target.configuration.monitoring import EventsConfig, WebConfig
from target.configuration.pairs import PairConfig, check_pairs, describe_member
from target.configuration.portals import MAX_PORTAL_GROUPS, PortalGroupConfig, all_portal_groups, check_portal_groups
from target.configuration.remote_copy import SERIAL_PATTERN, RemoteCopyConfig
from target.configuration.rules import MAX_ACCESS_RULES, MAX_VOLUMES
from target.configuration.schema import (
    ADDRESSES,
    COPY_RATE,
    NOT_A_KEY,
    RELOADABLE,
    Converted,
    Document,
    Key,
    OptionalPath,
    Origin,
    Table,
    check_unique,
    list_keys,
    read_keys,
    write_table,
)
from target.configuration.site_record import Setup
from target.configuration.volumes import NAME, VolumeConfig
from target.configuration.witness import WitnessConfig

_PREFIX = re.compile(r"\$(CREDENTIALS_DIRECTORY|\{CREDENTIALS_DIRECTORY\})/")

DEFAULT_PORTAL = "127.0.0.1:3260"
DEFAULT_BACKGROUND_RATE = 128 << 20
MINIMUM_BACKGROUND_RATE = 1 << 20
_IQN = re.compile(r"iqn\.\d{4}-\d{2}\.[a-z0-9.-]+(:[A-Za-z0-9.:_-]+)?|eui\.[0-9A-Fa-f]{16}|naa\.[0-9A-Fa-f]{16,32}")


def check_iqn(text: str, where: str) -> str:
    """Return ``text`` if it is a valid iSCSI name (RFC 7143 §4.2.7); otherwise raise UserError."""
    if not _IQN.fullmatch(text) or len(text) > 223:
        raise UserError(f"{where}: {text!r} is not an iSCSI name (such as iqn.2026-11.org.example:a, in lower case)")
    return text


def _check_test_name(text: str, where: str) -> str:
    """Return ``text`` if it can name a target in a login and in a URL. Outside tests, :func:`check_iqn` follows."""
    return text if re.fullmatch(r"[\w.:+=~,!$&*()-]{1,223}", text, re.ASCII) else check_iqn(text, where)


def _parse_background_rate(text: str, where: str) -> int:
    """Parse the write rate of SANITIZE and FORMAT UNIT, in bytes per second. Raises UserError.

    The minimum is 1 MiB/s, because a slower operation would take too long and appear to make no progress.
    """
    rate = parse_size(text, where)
    if rate < MINIMUM_BACKGROUND_RATE:
        raise UserError(f"{where}: {text} per second is too slow (at least 1MiB)")
    return rate


_COPY_PRIORITY = Converted(parse_copy_priority)
_VERIFY_INTERVAL = Converted(parse_verify_interval, format_verify_interval)


class ArraySection(Table, frozen=True, kw_only=True):
    """The keys of ``[array]``. ``iqn`` and ``serial`` are empty if not configured; the array then chooses them."""

    site: Annotated[str, NAME, RELOADABLE] = ""
    """The name of this array's site, for messages and commands."""
    iqn: Annotated[str, Converted(_check_test_name)] = ""
    """The iSCSI target name. With `allow_faults`, it need not follow RFC 7143. Default: generated."""
    serial: Annotated[str, Meta(pattern=SERIAL_PATTERN, description="five to twelve digits")] = ""
    """A number of 5 to 12 digits that identifies the array; it must be unique among the arrays that your hosts reach.
    With `[remote_copy]`, you must set either `serial` or `iqn`. Default: generated."""
    state_dir: OptionalPath = None
    """The directory for metadata and for volume files with relative paths. Pairs and APTPL need it."""
    portals: Annotated[tuple[Address, ...], ADDRESSES, RELOADABLE] = (split_address(DEFAULT_PORTAL),)
    """The listening addresses of portal group 1. Port 0 selects a free port."""
    copy_rate: Annotated[int, COPY_RATE, RELOADABLE] = 0
    """The limit for all [copies](replication.md#copy-rate) together, as a size per second such as `"100MiB"`; at least
    64 KiB."""
    copy_priority: Annotated[CopyPriority, _COPY_PRIORITY, RELOADABLE] = CopyPriority.NORMAL
    """The [priority](replication.md#copy-priority) of resyncs and backups while hosts are busy: `"low"`, `"normal"` or
    `"high"`."""
    verify_every: Annotated[int, _VERIFY_INTERVAL, RELOADABLE] = DEFAULT_INTERVAL_SECONDS
    """The interval at which the primary site [verifies](replication.md#online-verification) a volume, or `"never"`."""
    background_rate: Annotated[int, Converted(_parse_background_rate, format_exact_size)] = DEFAULT_BACKGROUND_RATE
    """The limit for the writes of SANITIZE and FORMAT UNIT on all volumes together, as a size per second; at least 1
    MiB."""
    allow_faults: bool = False
    """Whether administrators may [inject faults](faults.md#set-faults) with `pairvol fault`. For tests only. It
    also permits CHAP secrets of under 12 bytes in access rules."""


class ArrayConfig(ArraySection, frozen=True, kw_only=True, dict=True):
    """The configuration of one array: the keys of ``[array]``, and the other sections.

    ``reload.py`` has further checks for the ``RELOADABLE`` sections.
    """

    portal_groups: Annotated[tuple[PortalGroupConfig, ...], Meta(max_length=MAX_PORTAL_GROUPS), RELOADABLE] = ()
    """The explicitly configured portal groups. Group 1 may have settings here, but its addresses are in ``portals``."""
    remote_copy: Annotated[RemoteCopyConfig | None, RELOADABLE] = None
    witness: Annotated[WitnessConfig | None, RELOADABLE] = None
    volumes: Annotated[tuple[VolumeConfig, ...], Meta(max_length=MAX_VOLUMES), RELOADABLE] = ()
    pairs: Annotated[tuple[PairConfig, ...], RELOADABLE] = ()
    access: Annotated[
        tuple[AccessConfig, ...], Meta(max_length=MAX_ACCESS_RULES, title="access rules"), RELOADABLE
    ] = ()
    """The access rules; the first match applies. Without any, only the volumes in memory are open to everybody."""
    discovery: Annotated[ChapConfig, RELOADABLE] = NO_AUTH
    login_section: LoginSection = field(name="login", default=LoginSection())
    events: EventsConfig = EventsConfig()
    http: Annotated[WebConfig, RELOADABLE] = WebConfig()
    setup: Annotated[Setup | None, NOT_A_KEY] = None
    """The result of ``init`` or ``join``, from which the identity, the portals and the link are derived."""
    api: Annotated[ApiListener | None, NOT_A_KEY] = None
    trace: Annotated[tuple[str, ...], NOT_A_KEY] = ()
    """The ``--trace`` destinations: ``cdb`` logs each SCSI command; any other value is the path of a pcapng file."""

    @property
    def source(self) -> str:
        """The path of the configuration file, for error messages and relative paths."""
        return self.origin.source

    @property
    def login(self) -> tuple[tuple[str, str], ...]:
        """The keys of normal sessions, as login text: those configured, over those of the first device profile."""
        tables = (write_table(each.device_profile.login) for each in self.volumes if each.device_profile)
        keys = next(filter(None, tables), {}) | write_table(self.login_section)
        return tuple((key, str(value)) for key, value in keys.items() if key in list_keys(LoginConfig))

    @property
    def broker(self) -> Broker | None:
        return self.events.make_broker()

    @property
    def web(self) -> WebConfig | None:
        """The settings of the web UI and the metrics endpoint, or None if they are disabled."""
        return None if self.http.listen is None else self.http

    @property
    def tagged_portals(self) -> list[tuple[Address, int]]:
        """Each portal, with the tag of its portal group."""
        groups = all_portal_groups(self.portals, self.portal_groups)
        return [(address, group.tag) for group in groups for address in group.portals]

    @property
    def open_luns(self) -> frozenset[int] | None:
        """The LUNs that everybody may use if there is no access rule: those in memory, or None if that is all."""
        luns = frozenset(volume.lun for volume in self.volumes if not volume.is_lasting)
        return None if len(luns) == len(self.volumes) else luns

    @property
    def quorum_luns(self) -> frozenset[int]:
        return frozenset(volume.lun for volume in self.volumes if volume.quorum)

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

    def find_serial(self, site: str, option: str) -> str:
        """Return the serial number of the array that ``option`` names by its site or its number. Raises UserError."""
        names = self.site_names
        known = {names.serial: names.site, **({} if self.remote_copy is None else {names.peer_serial: names.peer_site})}
        for serial in known:
            if site in (serial, names.of(serial)):
                return serial
        choices = " or ".join(name or serial for serial, name in known.items())
        raise UserError(f"{option} {shorten(site)}: no such site", fix=f"use {choices}")

    def is_this_site(self, site: str) -> bool:
        """Return True if the value of ``--site`` names this array, and False if it names the peer. Raises UserError."""
        return self.find_serial(site, "--site") == self.serial

    def is_shared_image(self, volume: VolumeConfig) -> bool:
        """Return True if the volume is an RBD image that other arrays may serve too, as further gateways."""
        return volume.rbd is not None and not (volume.is_managed or self.is_paired(volume))

    def is_paired(self, volume: VolumeConfig) -> bool:
        """Return True if ``volume`` belongs to a configured pair."""
        return self.find_pair(volume) is not None

    def find_pair(self, volume: VolumeConfig) -> PairConfig | None:
        return self._pairs_by_volume.get(volume.name)

    @cached_property
    def _pairs_by_volume(self) -> dict[str, PairConfig]:
        return {pair.volume: pair for pair in self.pairs}

    def list_members(self) -> list[Member]:
        """Return the mode and the group of each volume."""
        return [describe_member(volume, self.find_pair(volume)) for volume in self.volumes]

    def check(self) -> None:
        """Raise UserError if the sections contradict each other. Each has already checked its own keys."""
        check_unique(self.volumes, "name", "lun", "ldev", "file")
        if not self.volumes and self.state_dir is None:
            raise UserError(
                f"{self.source}: no [[volumes]]: an array without a state_dir serves at least one volume",
                fix="add a [[volumes]] section with a name and a size",
            )

        self.http.check_is_enabled()
        check_pairs(self.pairs, self.volumes)
        check_luns(self.access, {volume.lun for volume in self.volumes})
        check_portal_groups(self.portal_groups, self.portals)
        if not all_portal_groups(self.portals, self.portal_groups):
            raise UserError(f"{self.origin.label('portals')} = [] must name at least one address")

        if self.remote_copy is not None:
            if not self.serial:
                fix = "set it to the value of peer_serial on the peer"
                raise UserError(f"{self.origin.label('serial')} is missing", fix=fix)
            self.remote_copy.check_peer_is_not(self.serial)
        elif self.pairs:
            raise UserError(
                f"{self.source}: pairs need a [remote_copy] section with the address of the peer",
                fix="pairvol config example site-a prints one",
            )

        highest = max((group.tag for group in self.portal_groups), default=0)
        if self.pairs and highest >= SECOND_ARRAY_PORT_OFFSET:
            raise UserError(
                f"{self.source}: portal_groups.tag = {highest} must be below {SECOND_ARRAY_PORT_OFFSET} on an array"
                " with pairs, because the tag is also the SCSI target port number, and persistent reservations use the"
                " higher port numbers for the peer's ports",
                fix="choose a lower tag",
            )


def list_sections() -> dict[str, Key]:
    """Return the top-level keys of a configuration file, by name."""
    others = {name: key for name, key in list_keys(ArrayConfig).items() if key.section is not None}
    return {"array": Key("array", "array", ArraySection, NODEFAULT), **others}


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


def parse_config_text(text: str, source: str) -> Document:
    """Parse the ``text`` of the file ``source`` without validating it. Raises UserError."""
    return parse_toml(text, source, "pairvol config example site-a prints a valid file")


def read_document(document: Document, source: str, credentials_directory: str | None = None) -> ArrayConfig:
    """Convert a parsed file, without the checks across sections. Raises UserError.

    ``source`` is the file's path, for error messages and relative paths. ``credentials_directory`` is the value of
    systemd's ``$CREDENTIALS_DIRECTORY``, if it is set.
    """
    origin = Origin(source)
    sections = read_keys(list_sections(), _expand_credentials(document, credentials_directory, origin), origin)
    config = ArrayConfig(**asdict(sections.pop("array")), **sections)
    if config.remote_copy is not None and config.iqn and not config.serial:
        config = replace(config, serial=serial_from_iqn(config.iqn))
    return assign_default_files(config)


def config_document(config: ArrayConfig) -> Document:
    """Return ``config`` in the form of a file. It has the locations of secrets, never their values."""
    values = write_table(config)
    array = {key: values.pop(key) for key in list_keys(ArraySection) if key in values}
    return {"array": array} | {name: section for name, section in values.items() if section}


def _expand_credentials(value: Any, directory: str | None, origin: Origin, key: str = "") -> Any:
    """Return parsed TOML in which ``directory`` replaces a leading ``$CREDENTIALS_DIRECTORY`` in ``*_file`` keys.

    Raises UserError if a key uses the variable and ``directory`` is None.
    """
    if isinstance(value, dict):
        prefix = f"{key}." if key else ""
        return {name: _expand_credentials(item, directory, origin, prefix + name) for name, item in value.items()}
    if isinstance(value, list):
        return [_expand_credentials(item, directory, origin, key) for item in value]

    if not (isinstance(value, str) and key.endswith("_file") and (match := _PREFIX.match(value))):
        return value
    if directory is None:
        raise UserError(
            f"{origin.label(key)} = {value!r}: CREDENTIALS_DIRECTORY is not set",
            fix="add LoadCredential= to the systemd unit, or set the variable to the directory that holds the file",
        )
    return f"{directory}/{value[match.end() :]}"
