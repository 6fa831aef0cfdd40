"""The site record: everything that ``init``, ``join`` and later commands have set for this site alone, as one value.

The catalog has what both sites share. ``target.configuration.derivation`` combines both with the hand-written file.
"""

from collections.abc import Callable
from dataclasses import replace

from msgspec import field

from storage_model.formats import Stored, Uint16, Unsigned
from storage_model.options.address import Address
from target.api.commands.configuration import POOL_PREFIX
from target.catalog.settings import VolumeSettings
from target.catalog.versions import Change
from target.configuration.api_listener import ApiListener
from target.configuration.portals import DEFAULT_GROUP_TAG
from target.configuration.volumes import Pending, SourcePoint
from target.network.key_pair import KeyPair


class Store(Stored, frozen=True):
    """The backing store of a volume. Exactly one of ``file``, ``nbd`` and ``rbd`` is set, as in ``[[volumes]]``."""

    file: str | None = None
    """A file or a block device. A relative path is in the state directory, which can therefore move."""
    nbd: str | None = None
    rbd: str | None = None
    ceph_conf: str | None = None
    ceph_user: str | None = None

    @property
    def location(self) -> str:
        """The path or the URL."""
        return self.file or self.nbd or f"rbd:{self.rbd}"


class DefaultStore(Stored, frozen=True):
    """The place for new stores: a Ceph ``pool``, or else a ``directory``, or else the state directory."""

    directory: str = ""
    pool: str = ""
    ceph_conf: str | None = None
    ceph_user: str | None = None

    def make_store(self, name: str, number: int) -> Store:
        """Return a store in this place for the volume ``name``. ``number`` counts its stores, from 1."""
        stem = name if number == 1 else f"{name}.{number}"
        if self.pool:
            return Store(rbd=f"{self.pool}/{stem}", ceph_conf=self.ceph_conf, ceph_user=self.ceph_user)
        return Store(file=f"{self.directory}/{stem}.img" if self.directory else f"{stem}.img")

    def describe(self) -> str:
        """Return the value of ``--store``, or "the state directory"."""
        return POOL_PREFIX + self.pool if self.pool else self.directory or "the state directory"


class VolumeRecord(Stored, frozen=True):
    """A volume as this site has it.

    The catalog's entry of a replicated volume is an order, and ``settings`` are the state that this site has reached.
    They differ while a change is under way or impossible, and they outlast the entry until the pair has been deleted.
    """

    settings: VolumeSettings
    store: Store
    ldev: Unsigned = 0
    origin: Change | None = None
    """The change that added the volume to the catalog, or None if it has no pair."""
    pending: Pending | None = None
    is_write_protected: bool = False
    needs_backup: bool = False
    """True if the volume succeeds one that had backups, so that health warns while it has none."""
    source_point: SourcePoint | None = None
    """The recovery point of a new volume, until its store has all data. A vault never deletes such a point."""
    promoted_from: str = ""
    """The backup at this vault whose volume of the same name it succeeds, or ""."""
    promoted_after: str = ""
    """The ID of the point that was the newest of that backup at the promotion."""
    is_moved: bool = False
    """True if ``volume move`` has given the replica its ``store``, so that repeating that command changes nothing."""


class PeerRecord(Stored, frozen=True):
    """The other site. ``certificates`` are those that the link accepts from it, in PEM format."""

    site: str
    address: Address
    certificates: tuple[str, ...]
    second_address: Address | None = None
    """Another address to try if ``address`` fails, while the peer moves."""


class Setup(Stored, frozen=True):
    """The identity and the addresses of a site from ``init`` or ``join``. The addresses are those that others use.

    The first site has an even serial number and the second site the next one. That also determines the portal group
    tag, by which ALUA tells the sites apart, so a token tells a joining site its whole identity.
    """

    site: str
    serial: str
    iqn: str
    portals: tuple[Address, ...]
    link_address: Address
    key_pair: KeyPair
    """The credentials of the link."""
    next_key_pair: KeyPair | None = None
    """The credentials that an unfinished ``site rekey link`` has generated."""
    listen_host: str = ""
    """The local address, if the site is behind NAT."""
    listen_port: Uint16 = 0
    """The local port of the link, if NAT translates that too."""
    peer: PeerRecord | None = None

    @property
    def is_rekeying(self) -> bool:
        """True from this site's first step of ``site rekey link`` to its last, unless the peer was removed."""
        return self.peer is not None and (self.next_key_pair is not None or len(self.peer.certificates) > 1)

    @property
    def peer_serial(self) -> str:
        return str(int(self.serial) ^ 1)

    @property
    def portal_group_tag(self) -> int:
        return DEFAULT_GROUP_TAG + int(self.serial) % 2

    @property
    def local_link_address(self) -> Address:
        return Address(self.listen_host or self.link_address.host, self.listen_port or self.link_address.port)

    def localize(self, address: Address) -> Address:
        """Return the address on which to listen, so that others reach this site at ``address``."""
        return Address(self.listen_host or address.host, address.port)


class SiteRecord(Stored, frozen=True):
    """The settings of one site. ``setup`` is None for an array with a hand-written identity."""

    setup: Setup | None = None
    has_had_hosts: bool = False
    """True once ``host add`` has put a host in the catalog. An empty catalog then means that its file was lost."""
    has_had_rules: bool = False
    """True once an array without ``setup`` has had an access rule, from any source."""
    web_address: Address | None = None
    api: ApiListener | None = None
    default_store: DefaultStore = DefaultStore()
    volumes: dict[str, VolumeRecord] = field(default_factory=dict)

    @property
    def requires_rule(self) -> bool:
        """True if the array admits only initiators that match an access rule, even while it has no rule."""
        return self.setup is not None or self.has_had_rules

    def with_volume(self, name: str, volume: VolumeRecord | None) -> SiteRecord:
        """Add or replace the volume ``name``, or remove it if ``volume`` is None."""
        volumes = {**self.volumes, name: volume}
        return replace(self, volumes={key: each for key, each in volumes.items() if each is not None})

    def with_setup(self, change: Callable[[Setup], Setup]) -> SiteRecord:
        assert self.setup is not None
        return replace(self, setup=change(self.setup))

    def with_peer(self, change: Callable[[PeerRecord], PeerRecord]) -> SiteRecord:
        assert self.setup is not None and self.setup.peer is not None
        return replace(self, setup=replace(self.setup, peer=change(self.setup.peer)))
