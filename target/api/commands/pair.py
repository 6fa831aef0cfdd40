"""The declarations of ``pairvol pair``, ``volume verify`` and ``volume activate``."""

from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec import Meta

from storage_model.formats import Message, Request
from storage_model.pair.states import Side
from storage_model.protocol.pair_status import PairStatus
from target.api.command import CommandSpec
from target.api.commands.hosts import WwidChanges
from target.api.health_report import VolumeHealth
from target.api.site_facts import QuorumHost

type VerifyPhase = Literal["running", "ended", "aborted"]
type WaitState = Literal["in-sync", "protected", "copying", "split", "suspended", "armed"]


class UsageRequest(Request, frozen=True):
    pairs: tuple[str, ...]


class ReplicaUsage(Message, frozen=True):
    """The logged-in hosts that a replica serves, and whether it may have writes that the other replica lacks."""

    hosts: tuple[str, ...] = ()
    has_own_writes: bool = False
    new_wwid_sources: tuple[Side, ...] = ()
    """The resync sources with which the pair would get a new WWID."""
    quorum_hosts: tuple[QuorumHost, ...] = ()
    has_registrations: bool = False
    needs_resync_image: bool = False
    """True if only its resync image makes the replica consistent."""
    out_of_sync_bytes: int = 0
    image_room_bytes: int | None = None
    """The bytes that a resync can overwrite before the replica loses its resync image, if there is a limit."""
    is_suspect: bool = False
    has_taken_over: bool = False
    has_lost_power: bool = False
    wwid: str = ""
    stale_hosts: tuple[str, ...] = ()
    """The hosts that are rejected until ``host reattach``."""
    has_suspect_snapshots: bool = False
    """Like ``is_suspect``, this is never set, and remains because version 1 of the API has it."""
    mismatch_snapshot_problem: str = ""
    """The reason, other than space, why a repair could not keep the replica's data in a snapshot."""
    is_half_copied: bool = False
    """True if the data is from a copy that never finished, and has been neither restored nor accepted."""
    copy_source: Side = Side.NONE
    """The source of the copy that is running."""


class PairUsage(Message, frozen=True):
    """The replicas of both sites, by pair name. ``peer`` is empty if the peer does not respond."""

    local: dict[str, ReplicaUsage]
    peer: dict[str, ReplicaUsage]

    def find_wwid_changes(self, before: PairUsage, statuses: Iterable[PairStatus]) -> WwidChanges:
        """Return the WWIDs of the pairs ``statuses`` that have changed since ``before``, at either site."""
        old_wwids = {}
        wwids = {}
        hosts: set[str] = set()
        for status in statuses:
            for old_site, new_site in ((before.peer, self.peer), (before.local, self.local)):
                old = old_site.get(status.pair_name)
                new = new_site.get(status.pair_name)
                if old and new and old.wwid != new.wwid:
                    old_wwids[status.volume_name] = old.wwid
                    wwids[status.volume_name] = new.wwid
                    hosts.update(new.stale_hosts)
        return WwidChanges(old_wwids, wwids, tuple(sorted(hosts)))


class PairsRequest(Request, frozen=True):
    """``name`` selects a volume or a group, and ``single`` the volume instead of its group."""

    name: str
    single: bool = False


class SplitRequest(PairsRequest, frozen=True):
    """The split secondary rejects all I/O, unless it is ``readable`` or ``writable``."""

    writable: bool = False
    readable: bool = False


class ResyncRequest(PairsRequest, frozen=True):
    source: str | None = None
    """The site whose data is kept. The default is the primary site."""
    incomplete: bool = False
    wait: bool = False


class SwapRequest(PairsRequest, frozen=True):
    to: str | None = None


class TakeoverRequest(PairsRequest, frozen=True):
    incomplete: bool = False
    owner: str | None = None


class UnfenceRequest(Request, frozen=True):
    name: str
    """The group, or one of its volumes."""


class UnfenceResult(Message, frozen=True):
    group: str


class WaitRequest(PairsRequest, frozen=True):
    state: WaitState = "in-sync"
    timeout: Annotated[float, Meta(ge=0)] | None = None
    """The limit in seconds, or None for no limit."""


class PairResult(Message, frozen=True):
    """The selected volumes after the command. ``problem`` says why they have not reached its goal, or is ""."""

    volumes: tuple[VolumeHealth, ...]
    problem: str = ""
    wwid_changes: WwidChanges = WwidChanges()


class ThrottleRequest(Request, frozen=True):
    name: str
    rate: str
    """Bytes per second, such as "20M", or "unlimited"."""
    single: bool = False


class ThrottleResult(Message, frozen=True):
    """The limit, of which 0 is unlimited. ``only_site`` is the one site that has it, or None if both have."""

    name: str
    bytes_per_second: int
    only_site: str | None
    volumes: tuple[VolumeHealth, ...]


class VerifyRequest(PairsRequest, frozen=True):
    no_wait: bool = False


class ByteRange(Message, frozen=True):
    offset_bytes: int
    length_bytes: int


class VolumeVerify(Message, frozen=True):
    """The latest verify of one volume. ``busy_bytes`` were skipped, because hosts kept writing to them."""

    volume: str
    state: VerifyPhase
    size_bytes: int
    compared_bytes: int
    differing_bytes: int
    busy_bytes: int
    mismatches: tuple[ByteRange, ...]
    """The ranges that this verify and earlier ones have found to differ."""
    repair: str
    """The command that repairs them with the data of SITE, or ""."""

    @property
    def is_equal(self) -> bool:
        return self.state == "ended" and not self.differing_bytes


class PairVerifyResult(Message, frozen=True):
    volumes: tuple[VolumeVerify, ...]
    has_waited: bool


class ActivateRequest(Request, frozen=True):
    volumes: tuple[str, ...]
    """The names or LUNs of the volumes."""


class ActivateResult(Message, frozen=True):
    """The LUNs and the names of the volumes of which this array is now the active gateway."""

    activated: tuple[int, ...]
    volumes: tuple[str, ...]


PAIR_SPLIT = CommandSpec("pair split", SplitRequest, PairResult)
PAIR_RESYNC = CommandSpec("pair resync", ResyncRequest, PairResult)
PAIR_SWAP = CommandSpec("pair swap", SwapRequest, PairResult)
PAIR_TAKEOVER = CommandSpec("pair takeover", TakeoverRequest, PairResult)
PAIR_UNFENCE = CommandSpec("pair unfence", UnfenceRequest, UnfenceResult)
PAIR_THROTTLE = CommandSpec("pair throttle", ThrottleRequest, ThrottleResult)
PAIR_WAIT = CommandSpec("pair wait", WaitRequest, PairResult, is_read_only=True)
PAIR_USAGE = CommandSpec("pair usage", UsageRequest, PairUsage, is_read_only=True)
VOLUME_VERIFY = CommandSpec("volume verify", VerifyRequest, PairVerifyResult)
VOLUME_ACTIVATE = CommandSpec("volume activate", ActivateRequest, ActivateResult)
