"""The declarations of the ``host`` commands."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from msgspec import field

from storage_model.errors import UserError
from storage_model.formats import Message, Request
from storage_model.nexus import normalise_name
from storage_model.shell import format_command
from target.api.advice import Advice, advise
from target.api.command import CommandSpec
from target.api.plan import LossKind
from target.catalog.catalog import Account


def expand_short_name(text: str, known: Collection[str]) -> str | None:
    """Return the ``known`` initiator that has ``text`` after the colon, or None. Raises UserError if several do."""
    name = normalise_name(text[:1024])
    hosts = sorted(each for each in known if name and each.partition(":")[2] == name)
    if len(hosts) > 1:
        raise UserError(f"host {text} is ambiguous", fix=f"give one of {', '.join(hosts)}")
    return hosts[0] if hosts else None


class HostAddRequest(Request, frozen=True):
    """The volumes to add to the initiator ``name``. A setting that is None or empty keeps its value.

    A group, also one among ``volumes``, includes the volumes that join it later.
    """

    name: str
    volumes: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    near: str | None = None
    addresses: tuple[str, ...] = ()
    read_only: bool | None = None
    chap: bool | None = None
    mutual: bool | None = None
    new_secret: bool = False
    """True to replace the host's secrets with random ones."""
    chap_account: Account | None = None
    """An account that the host already has, instead of a generated one."""
    mutual_account: Account | None = None
    must_exist: bool = False
    """True for ``host set``, so that a misspelt name does not add a host."""


class Portal(Message, frozen=True):
    """An address at which hosts log in, as ``ADDRESS:PORT``, and its portal group tag."""

    address: str
    tag: int


class HostVolume(Message, frozen=True):
    name: str
    lun: int
    wwid: str
    needs_shim: bool = False
    """True for an active/passive quorum disk."""
    is_migrated: bool = False
    """True if the volume has its identity from another target, and so needs its own section in multipath.conf."""
    needs_reattach: bool = False
    """True if the site rejects the host until ``host reattach``, because the WWID has changed."""
    has_confirmed_reads: bool = False
    """True if each read waits for the peer, so that the host should read further ahead."""


class HostPaths(Message, frozen=True):
    """The target and the volumes of one site, as a host sees them."""

    site: str
    target: str
    portals: tuple[Portal, ...]
    volumes: tuple[HostVolume, ...]
    logged_in: bool


class HostShim(Message, frozen=True):
    """The token for ``pairvol shim``, and the site whose first portal that shim relays."""

    token: str
    site: str


class HostAddResult(Message, frozen=True):
    """The host's settings, and all that it needs to log in."""

    name: str
    near: str | None
    read_only: bool
    addresses: tuple[str, ...]
    chap: Account | None
    mutual: Account | None
    sites: tuple[HostPaths, ...]
    kept_hosts: tuple[str, ...]
    """The hosts that were logged in without a rule, and now have one for all volumes."""
    absent_site: str | None
    """The peer, if it receives the change only when it connects."""
    shim: HostShim | None = None
    """The host's shim, if it can write an active/passive quorum disk and its site is connected."""
    has_stale_shim_login: bool = False
    """True if the command has moved the host's shim to the other site, or has made the host read-only."""
    groups: tuple[str, ...] = ()
    """The groups whose later volumes the host gets too."""


class HostRemoveRequest(Request, frozen=True):
    """The ``volumes`` and ``groups`` to take from the initiator ``name``. Without any, the host is removed."""

    name: str
    volumes: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()


class HostRemoveResult(Message, frozen=True):
    """The ``sites`` at which the host has lost anything."""

    name: str
    volumes: tuple[str, ...]
    sites: tuple[str, ...]
    still_admitted_by: str | None
    """The pattern of a hand-written rule that matches the removed host."""
    absent_site: str | None


class HostReattachRequest(Request, frozen=True):
    """The initiator ``name`` has detached the earlier disks of ``volumes`` or, if none is given, of all its LUNs."""

    name: str
    volumes: tuple[str, ...] = ()


class ReattachedDisk(Message, frozen=True):
    """A disk that a host can use again. ``volume`` is "" for an export."""

    site: str
    lun: int
    volume: str
    wwid: str

    @property
    def label(self) -> str:
        return f"{self.volume or f'LUN {self.lun}'} at {self.site}"


class HostReattachResult(Message, frozen=True):
    name: str
    disks: tuple[ReattachedDisk, ...]
    absent_site: str | None


def advise_reattach(host: str, volumes: Iterable[str]) -> Advice:
    """Return the request with which an operator confirms that ``host`` has detached the old disks."""
    return advise("host reattach", host, volume=",".join(volumes)).accepting(LossKind.HOST_DISK, host)


def format_setup_line(host: str = "IQN", volumes: Sequence[str] = ()) -> str:
    """Return the command line that sets up a Linux host, and first gives it ``volumes``."""
    if volumes:
        return format_command("pairvol host set {} --volume {} --script | ssh HOST sh", host, volumes)
    return format_command("pairvol host set {} --script | ssh HOST sh", host)


def list_replacement_steps(old_wwids: Mapping[str, str], hosts: Iterable[str]) -> Iterator[str]:
    """Yield the commands that replace the disks ``old_wwids``, by volume name, and admit ``hosts`` again."""
    for name, wwid in old_wwids.items():
        yield format_command("# The old disk of {} has the WWID {}.", name, wwid)
    yield "# Unmount the old disks on each host. Once the WWIDs have changed, this line replaces them on a Linux host:"
    yield format_setup_line()
    if commands := [advise_reattach(host, old_wwids).format() for host in hosts]:
        yield "# For these hosts, it only removes the old disks. Confirm the removal, and then repeat that line:"
        yield from commands


def list_wwid_steps(old_wwids: Mapping[str, str], wwids: Mapping[str, str], hosts: Iterable[str]) -> Iterator[str]:
    """Yield the commands that replace each disk whose WWID has changed, after an empty line. The keys are volumes."""
    if changed := {name: wwid for name, wwid in old_wwids.items() if wwids.get(name, wwid) != wwid}:
        yield from ("", *list_replacement_steps(changed, hosts))


class WwidChanges(Message, frozen=True):
    """The WWIDs that a command has changed, by volume name, and the hosts that need ``host reattach`` for that."""

    old_wwids: dict[str, str] = field(default_factory=dict)
    wwids: dict[str, str] = field(default_factory=dict)
    stale_hosts: tuple[str, ...] = ()

    def list_steps(self) -> Iterator[str]:
        """Yield the lines that a command prints after its result."""
        for name, wwid in self.wwids.items():
            yield format_command("  volume {}: the WWID has changed to {}", name, wwid)
        yield from list_wwid_steps(self.old_wwids, self.wwids, self.stale_hosts)


class ListedHost(Message, frozen=True):
    """One access rule. ``volumes`` is None for all, and ``chap`` is "none", "one-way" or "mutual"."""

    name: str
    volumes: tuple[str, ...] | None
    near: str | None
    read_only: bool
    admin: bool
    chap: str
    addresses: tuple[str, ...]
    managed: bool
    """False for a hand-written rule."""
    sessions: int
    groups: tuple[str, ...] = ()
    """The groups whose later volumes the host gets too."""


class SiteHosts(Message, frozen=True):
    """The access rules of one site. Without any, only root and the array's user can use its stored data."""

    site: str
    has_rules: bool
    hosts: tuple[ListedHost, ...]


class HostListResult(Message, frozen=True):
    sites: tuple[SiteHosts, ...]
    absent_site: str | None


HOST_ADD = CommandSpec("host add", HostAddRequest, HostAddResult)
HOST_SET = CommandSpec("host set", HostAddRequest, HostAddResult)
HOST_REMOVE = CommandSpec("host remove", HostRemoveRequest, HostRemoveResult)
HOST_REATTACH = CommandSpec("host reattach", HostReattachRequest, HostReattachResult)
HOST_LIST = CommandSpec("host list", Request, HostListResult, is_read_only=True)
