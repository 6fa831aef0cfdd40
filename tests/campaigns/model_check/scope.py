"""Scopes of the model checker: hosts, initial state, fault budget and depth bound of each search."""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

from storage_model.options.write_cache import CacheSetting
from storage_model.pair.record import Owner, PairEpoch, PairRecord, PairSettings
from storage_model.pair.states import FenceLevel, PairState, Side
from tests.campaigns.model_check.array_machine import GROUP, PAIRS, SERIALS, DiskImage, nexus_of

FIRST_EPOCH = 2

type Action = tuple[str | int, ...]
"""An event that a host or an operator starts."""


def volume_id(lun: int, site: int) -> str:
    """Return the WWID that a volume has before it is paired. A pair gets that of its volume at A."""
    return f"volume-{lun}-of-{'AB'[site]}"  # a space would split the name of its takeover log


@dataclass(frozen=True, slots=True)
class Budget:
    """Maximum number of events of each kind in one trace. Message deliveries are not limited."""

    reserves: int = 0
    releases: int = 0
    writes: int = 0
    reads: int = 0
    """READs, for active/active pairs only. For other pairs, the readable value is checked in every state."""
    compares: int = 0
    """COMPARE AND WRITE commands, for active/active pairs only."""
    resets: int = 0
    """LOGICAL UNIT RESET by a host."""
    splits: int = 0
    resyncs: int = 0
    """An operator resyncs without a claim."""
    swaps: int = 0
    """An operator swap-resyncs without a claim."""
    recovers: int = 0
    """An operator resyncs and names the P-VOL as the good side."""
    takeovers: int = 0
    """A forced takeover at the S-VOL, without the peer."""
    strays: int = 0
    """An operator splits or resyncs only the second pair."""
    openings: int = 0
    """A forced takeover at the P-VOL after a fault has suspended mirroring."""
    deletes: int = 0
    forced_deletes: int = 0
    """A forced delete at an array whose link is down."""
    stops: int = 0
    """An array is stopped as planned, and restarts."""
    bad_saves: int = 0
    """All writes to an array's state directory fail until it is repaired."""
    crashes: int = 0
    """An array crashes and restarts immediately."""
    remounts: int = 0
    """The array ``Scope.remounted`` crashes, and loses its unflushed writes without a reboot, while it is in sync."""
    restores: int = 0
    """An array is restored from a backup of its initial state."""
    losses: int = 0
    """The quorum volume's disk loses all writes until a flush reports the failure."""
    cuts: int = 0
    """The replication link fails."""
    deaths: int = 0
    """A shim crashes and restarts immediately."""
    late: int = 0
    """A command of a shim times out."""
    timeouts: int = 0
    """A request times out at an array while waiting for a commit."""
    abandoned: int = 0
    """A host aborts its RESERVE."""
    early: int = 0
    """An array receives its next input before it has finished processing the previous one."""
    holds: int = 0
    """A forwarded command is held in the send queue, so that later frames can overtake it."""
    pauses: int = 0
    """An array is paused while the rest of the system runs."""
    blinds: int = 0
    """The witness becomes unreachable for one or both arrays, for an arbitrary time."""
    darks: int = 0
    """An array loses power and its unflushed writes while mirroring, and restarts immediately."""
    flushes: int = 0
    """An array flushes its disk, which may record its replica as clean."""
    unheard: int = 0
    """A request to the witness times out although the witness is reachable."""
    forgets: int = 0
    """The witness is restored from a backup taken before the initial state."""
    rewinds: int = 0
    """The witness loses its registers, but not the counters, while the peer of a standalone array restarts."""
    forgeries: int = 0
    """The witness stores a record that no array has signed, and the arrays poll it. No link loss follows."""
    replays: int = 0
    """The witness returns an authentic but obsolete record: a retirement while the link is up, or a takeover log."""
    relays: int = 0
    """An array of an active/passive pair updates its takeover log, and its peer reads it."""
    pings: int = 0
    """An array sends a heartbeat, which grants the peer a lease. A nonzero value enables leased reads."""
    detours: int = 0
    """A host times out a write. The next write, on the path to the other array, counts as its retry."""
    changes: int = 0
    """Both arrays are reloaded with ``Scope.change``."""

    def counts(self) -> tuple[int, ...]:
        return tuple(getattr(self, name) for name in KINDS)


KINDS = tuple(spec.name for spec in fields(Budget))
BUDGET_INDEX = {name: place for place, name in enumerate(KINDS)}


@dataclass(frozen=True, slots=True)
class Scope:
    """The configuration and bounds of one search.

    ``sites`` gives each host's site; site 0 (A) initially has the P-VOL. ``owner`` is the host that initially owns the
    pair. The search covers every order of up to ``depth`` events within the budget; 0 means no depth limit.
    """

    name: str
    about: str
    sites: tuple[int, ...]
    budget: Budget
    depth: int = 0
    owner: int | None = None
    state: PairState = PairState.PSUS
    fence: FenceLevel = FenceLevel.DATA
    own_reserves: int = 1
    """Maximum number of RESERVEs per host."""
    s_vol_writable: bool = False
    """Whether the pair is split with a writable S-VOL."""
    pairs: int = 1
    """Number of pairs, including the quorum pair."""
    recovers: bool = False
    """Whether automatic resync is enabled. Without it, the behaviour of the suspended pair is explored."""
    grouped: int = 0
    """Number of pairs that form one consistency group. The remaining pairs are independent."""
    active_active: bool = False
    """Whether the pair is active/active, with a witness for the tiebreak."""
    operated: bool = False
    """Whether operators change the active/active pairs, so that their WWIDs are checked."""
    has_challenges: bool = False
    """Whether an active/passive quorum disk with an owner arms itself, by a clock. It implies automatic resync."""
    is_paced: bool = False
    """Whether the first host has sent a paced renewal, and can send each further RESERVE paced or plain."""
    in_turn: bool = False
    """Whether messages are delivered in one fixed order, except for budgeted delays, to limit the number of states."""
    before: str = ""
    """A fault that precedes the initial state.

    "blind": both arrays lost the witness and agreed to do without it. "cut": the link failed, one array took over, and
    the pair recovered. "split": an operator split the pair.
    """
    plain: bool = False
    """Whether writes use the fast path, on which the transport executes them."""
    slow: bool = False
    """Whether other events can occur between a disk read at B and the use of its data."""
    congested: bool = False
    """Whether the link is full, so that each write waits for the link scheduler for an arbitrary time."""
    outlooks: int = 1
    """Liveness is checked from one in this many states. Checking all states takes five sixths of the time."""
    only: tuple[str, ...] = ()
    """The only command that each host may send, for active/active pairs and in scopes with challenges."""
    change: PairSettings | None = None
    """The new settings of the first pair, for operated scopes."""
    settings: PairSettings | None = None
    """The initial settings of an active/passive group that has or gets automatic failover. The rest applies to it."""
    has_witness: bool = True
    prelude: tuple[Action, ...] = ()
    """The actions that precede the initial state."""
    script: tuple[Action, ...] = ()
    """The actions of hosts and operators, in order. Each can start whenever no message or save is in flight."""
    is_eager: bool = False
    """Whether the next action can also start between any two other events."""
    is_silent: bool = False
    """Whether the second array may detect a link loss arbitrarily late."""
    has_reconnects: bool = False
    """Whether the search continues after a reconnection. Otherwise one run from each state covers the recovery."""
    has_cache: bool = False
    """Whether the write cache is on."""
    remounted: int = 0
    """The site whose file system can be mounted again. Its peer then has every acknowledged write."""
    written_lun: int = 0
    """The volume that gets the hosts' writes and persistent reservations."""
    hosts: tuple[int, ...] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "hosts", tuple(range(len(self.sites))))

    @property
    def spent(self) -> list[tuple[str, int]]:
        """The nonzero entries of the budget, as (kind, count)."""
        return [(name, count) for name, count in zip(KINDS, self.budget.counts(), strict=True) if count]

    @property
    def has_tiebreak(self) -> bool:
        return self.active_active or self.settings is not None

    @property
    def has_auto_resync(self) -> bool:
        return self.recovers or self.has_challenges or self.has_tiebreak

    @property
    def stays_failover_ready(self) -> bool:
        """True if no operator splits a member of the group or changes its settings."""
        return self.change is None and {_SPLIT_QUORUM, _SPLIT_DATA}.isdisjoint((*self.prelude, *self.script))

    @property
    def bound(self) -> str:
        if self.in_turn:
            description = "budgeted events at any point, all others in a fixed order"
            return f"{description}, up to {self.depth} events" if self.depth else description
        return f"every order of up to {self.depth} events" if self.depth else "every order of all events"

    def in_any_order(self) -> Scope:
        """Return a copy of an :attr:`in_turn` scope that allows every delivery order, up to depth 20."""
        return replace(self, in_turn=False, depth=20, outlooks=128)

    def is_end(self, heard: Sequence[str]) -> bool:
        """Return True if a RESERVE race is decided, given each host's last result.

        One host must have won and, if several can reserve, another must have lost. A depth bound that cuts off every
        race would prove little.
        """
        several = len(self.sites) > 1 and self.budget.reserves > 1
        return "GOOD" in heard and ("CONFLICT" in heard or not several)

    def image(self, site: int) -> DiskImage:
        """Return an array's initial disk image."""
        owner = None
        if self.owner is not None:
            owner = Owner(SERIALS[self.sites[self.owner]], nexus_of(self.owner, self.sites[self.owner]))
        epoch = PairEpoch(FIRST_EPOCH, SERIALS[0], self.state, Side.P_VOL, self.fence, self.s_vol_writable, owner)
        write_cache = CacheSetting.ON if self.has_cache else CacheSetting.OFF
        epoch = replace(epoch, write_cache=write_cache)
        if self.active_active:
            epoch = replace(epoch, fence=FenceLevel.NEVER, arbiter="first")
        record = PairRecord(epoch, self.state, was_in_sync=self.state is PairState.PAIR)
        epochs = [epoch, *[replace(epoch, owner=None)] * (self.pairs - 1)]
        if self.operated:
            epochs = [replace(each, wwid=volume_id(lun, 0)) for lun, each in enumerate(epochs)]
        if self.settings is not None:
            epochs = [replace(each, settings=self.settings, should_arm=not lun) for lun, each in enumerate(epochs)]
        elif self.change is not None:
            groups = [GROUP if lun < self.grouped else name for lun, name in enumerate(PAIRS)]
            epochs = [
                replace(each, arbiter=f"first-{group}", settings=PairSettings(group))
                for group, each in zip(groups, epochs, strict=False)
            ]
        flushed = 0 if self.budget.darks or self.budget.remounts else -1
        first, *others = (DiskImage(replace(record, committed=each), flushed=flushed) for each in epochs)
        return replace(first, others=tuple(others), write_cache=write_cache)


# Small scopes have no depth limit. The other depths give about 100,000 states each. A race between two
# sites is decided after 16 to 18 events, and faults during or after it need a few more.
_WHOLE = (
    Scope("one-write", "the owner writes while suspended; the other host swaps", (0, 1),
          Budget(reserves=1, writes=1), owner=0),
    Scope("again", "the owner aborts its RESERVE and sends another", (0,),
          Budget(reserves=2, abandoned=1), owner=0, own_reserves=2),
    Scope("timeout", "a request times out before the commit", (0, 1), Budget(reserves=1, timeouts=1)),
    Scope("race", "Figure 7: a suspended pair without an owner, and a host at each site", (0, 1), Budget(reserves=2)),
    Scope("release", "Figure 7, and the winner releases", (0, 1), Budget(reserves=2, releases=1)),
    Scope("swap", "a host at B reserves twice, and the link breaks", (1,),
          Budget(reserves=2, cuts=1), own_reserves=2),
    Scope("released", "the owner releases in PAIR, then both hosts reserve", (0, 1),
          Budget(reserves=3, releases=1, cuts=1), owner=0, state=PairState.PAIR, own_reserves=2),
    Scope("start-early", "Figure 7, and inputs arrive while an array is still busy", (0, 1),
          Budget(reserves=2, early=2)),
    Scope("takeover-vote", "a host reserves, and a forced takeover occurs while the claim may be in doubt", (0, 1),
          Budget(reserves=1, takeovers=1, cuts=1), owner=0),
    Scope("takeovers", "after link loss, a forced takeover at B; later another one at the superseded A",
          (0, 1), Budget(reserves=1, takeovers=2, cuts=2), owner=0, state=PairState.PAIR),
    Scope("both-by-force", "an epoch is in doubt, the link breaks, and both arrays get a forced takeover", (0,),
          Budget(splits=1, takeovers=1, openings=2, cuts=1, recovers=1), state=PairState.PAIR),
    Scope("open-s-vol", "a host writes to a writable S-VOL, and an operator swaps without a claim", (1,),
          Budget(writes=1, swaps=1, cuts=1, crashes=1), s_vol_writable=True),
    Scope("open-s-vol-late", "a host writes to a writable S-VOL, an operator swaps, and a request times out", (1,),
          Budget(writes=1, swaps=2, timeouts=1), s_vol_writable=True),
    Scope("new-login", "the owner's session ends while it writes, and it logs in as another nexus", (0,),
          Budget(reserves=1, writes=2, deaths=1, recovers=1), owner=0, state=PairState.PAIR),
    Scope("forgotten", "a host at B is refused, and an array crashes", (1,),
          Budget(reserves=1, cuts=1, crashes=1)),
    Scope("cut", "Figure 12: the host at A owns the suspended pair, both hosts reserve, the link breaks", (0, 1),
          Budget(reserves=2, cuts=1), owner=0),
)  # fmt: skip
_START = (
    Scope("start", "Figure 7, and the link breaks", (0, 1), Budget(reserves=2, cuts=1), 25),
    Scope("start-crash", "Figure 7, and an array crashes", (0, 1), Budget(reserves=2, crashes=1), 24),
    Scope("start-timeout", "Figure 7, the link breaks and a request times out", (0, 1),
          Budget(reserves=2, cuts=1, timeouts=1), 20),
    Scope("start-crashes", "Figure 7, and arrays crash twice", (0, 1), Budget(reserves=2, crashes=2), 19),
    Scope("three-hosts", "Figure 7 with two hosts at A; one may release, the link breaks", (0, 0, 1),
          Budget(reserves=3, releases=1, cuts=1), 19),
)  # fmt: skip
_SHIMS = (
    Scope("shims", "a shim crashes, a command times out, a host aborts", (0, 1),
          Budget(reserves=3, deaths=1, late=1, abandoned=1), 18, own_reserves=2),
    Scope("late-answers", "commands time out and the link breaks", (0, 1), Budget(reserves=2, late=2, cuts=1), 17),
    Scope("late-crash", "a command times out and an array crashes", (0, 1), Budget(reserves=2, late=1, crashes=1), 19),
    Scope("resets", "hosts reset the logical unit, as clusters do before they reserve", (0, 0, 1),
          Budget(reserves=3, resets=1), 25),
    Scope("resets-late", "resets abort a shim's pending commands", (0, 1), Budget(reserves=2, resets=2, late=1), 22),
)  # fmt: skip
_FAILURE = (
    Scope("failure", "Figure 12, and one host reserves again", (0, 1),
          Budget(reserves=3, cuts=1), 22, owner=0, own_reserves=2),
    Scope("failure-early", "Figure 12, and inputs arrive while an array is still busy", (0, 1),
          Budget(reserves=2, cuts=1, early=1), 19, owner=0),
    Scope("failure-crash", "Figure 12, and both the link and an array fail", (0, 1),
          Budget(reserves=2, crashes=1, cuts=1), 19, owner=0),
    Scope("rearmed", "the pair is split again, so that there are several races", (0, 1),
          Budget(reserves=3, splits=1, cuts=1), 20, owner=0, own_reserves=2),
)  # fmt: skip
_WRITES = (
    Scope("writes", "the owner writes while suspended, the other host swaps, the link breaks", (0, 1),
          Budget(reserves=2, writes=2, cuts=1), 20, owner=0),
    Scope("writes-crash", "the owner writes while suspended, and an array crashes", (0, 1),
          Budget(reserves=1, writes=2, crashes=1), 21, owner=0),
    Scope("mirrored-writes", "the owner writes in PAIR, fence level never, and the operator recovers", (0, 1),
          Budget(reserves=1, writes=2, cuts=1, recovers=1), 17, owner=0, state=PairState.PAIR,
          fence=FenceLevel.NEVER),
    Scope("operators", "operators split, resync and swap without a claim, a host writes", (0,),
          Budget(reserves=1, writes=1, splits=1, resyncs=1, swaps=1), 20),
)  # fmt: skip

_BLINKS = (
    Scope("blink", "the host at A writes during link flaps, with automatic resync", (0,),
          Budget(writes=1, resyncs=1, cuts=2), fence=FenceLevel.NEVER, recovers=True),
    Scope("blink-crash", "a link flap with automatic resync, and an array crashes", (0,),
          Budget(writes=1, resyncs=1, cuts=1, crashes=1), fence=FenceLevel.NEVER, recovers=True),
    Scope("blink-takeover", "link flaps, and a forced takeover at B, which may be stale", (0,),
          Budget(writes=1, resyncs=1, cuts=2, takeovers=1), 24, fence=FenceLevel.NEVER, recovers=True),
    Scope("behind", "the host at A writes after a fault; the link breaks, and an operator takes over at B", (0,),
          Budget(writes=1, cuts=2, takeovers=1), fence=FenceLevel.NEVER, state=PairState.PAIR),
    Scope("stale-log", "the host at A writes alone; the witness relays that, and repeats it after the resync", (0,),
          Budget(writes=1, resyncs=1, cuts=2, relays=1, replays=1), fence=FenceLevel.NEVER, recovers=True,
          in_turn=True),
    Scope("takeover-log", "the link breaks, an operator takes over at B, and the witness relays that", (0,),
          Budget(writes=1, cuts=1, takeovers=1, relays=2), fence=FenceLevel.NEVER, state=PairState.PAIR, recovers=True),
)  # fmt: skip
_CACHED_PAIR: dict[str, Any] = {"state": PairState.PAIR, "fence": FenceLevel.NEVER, "recovers": True, "has_cache": True}
_LOSSES = (
    Scope("restored", "a host writes, and either array is restored from an earlier backup", (0,),
          Budget(writes=1, resyncs=1, swaps=1, cuts=1, restores=1), state=PairState.PAIR, recovers=True),
    Scope("lost-writes", "a disk loses a host's write, and its array may then crash", (0,),
          Budget(writes=1, splits=1, losses=1, crashes=1), fence=FenceLevel.NEVER,
          state=PairState.PAIR, recovers=True, has_cache=True),
    Scope("remount", "a host writes, the primary loses its cache without a reboot, and the link breaks", (0,),
          Budget(writes=1, remounts=1, cuts=1), **_CACHED_PAIR),
    Scope("remount-twice", "a host writes, and the primary loses its cache twice", (0,),
          Budget(writes=1, remounts=2), **_CACHED_PAIR),
    Scope("remount-secondary", "a host writes, the secondary loses its cache, and either array crashes", (0,),
          Budget(writes=1, remounts=1, crashes=1), remounted=1, **_CACHED_PAIR),
)  # fmt: skip
_GROUPS = (
    Scope("group", "a suspended group is resynced and split as one, and the link breaks", (),
          Budget(splits=1, resyncs=1, cuts=1), pairs=2, grouped=2),
    Scope("group-crash", "a suspended group is swapped as one, and an array crashes", (),
          Budget(swaps=1, crashes=1, timeouts=1), pairs=2, grouped=2),
    Scope("group-race", "Figure 12, with a data pair in the quorum pair's group", (0, 1),
          Budget(reserves=2, cuts=1), 17, owner=0, pairs=2, grouped=2),
    Scope("group-stray", "one pair of a group is changed during a group resync; the link breaks", (),
          Budget(resyncs=1, strays=2, cuts=1), pairs=2, grouped=2),
    Scope("group-takeover", "a group is resynced as the link breaks, and taken over by force", (),
          Budget(resyncs=1, takeovers=1, cuts=1, recovers=1), pairs=2, grouped=2),
    Scope("group-beside", "a group and an independent pair are resynced and swapped; an array crashes", (),
          Budget(resyncs=1, swaps=1, crashes=1), pairs=3, grouped=2),
)  # fmt: skip


def _active_active(name: str, about: str, budget: Budget, depth: int = 0, **fields: Any) -> Scope:
    """Create a scope for an active/active pair. ``commands`` has one entry per host, such as "write at A"."""
    commands = [each.split(" at ") for each in fields.pop("commands", ())]
    sites = tuple("AB".index(site) for _, site in commands)
    only = tuple(command for command, _ in commands)
    common: dict[str, Any] = {"state": PairState.PAIR, "active_active": True, "in_turn": True, "only": only}
    return Scope(name, about, sites, budget, depth, **(common | fields))


_ACTIVE_ACTIVE = (
    _active_active("active-active-witness", "one or both arrays of an active/active pair lose the witness",
               Budget(blinds=1), in_turn=False),
    _active_active("active-active-link", "the link breaks and recovers", Budget(cuts=1), in_turn=False),
    _active_active("active-active-blind", "the arrays lose the witness and the link", Budget(blinds=1, cuts=1)),
    _active_active("active-active-unheard", "the link breaks, and requests to the witness time out",
               Budget(cuts=1, unheard=2)),
    _active_active("active-active-sight", "the link breaks as the witness returns", Budget(cuts=1), before="blind"),
    _active_active("active-active-again", "an array crashes after a past link loss", Budget(crashes=1), before="cut"),
    _active_active("active-active-twice", "the link breaks, and an array crashes", Budget(cuts=1, crashes=1)),
    _active_active("active-active-write", "a host at A writes, one at B reads; the link breaks, an array is paused",
               Budget(writes=1, reads=1, cuts=1, pauses=1), 32, commands=("write at A", "read at B")),
    _active_active("active-active-forward", "a host at B writes, one at A reads, and the link breaks",
               Budget(writes=1, reads=1, cuts=1), commands=("write at B", "read at A")),
    _active_active("active-active-compare", "a host at B compares and writes, and the link breaks",
               Budget(compares=1, cuts=1), commands=("compare at B",)),
    _active_active("active-active-compare-a", "a host at A compares and writes, and the link breaks",
               Budget(compares=1, cuts=1), commands=("compare at A",)),
    _active_active("active-active-detour", "a host times out a write at one array and retries it at the other",
               Budget(writes=3, detours=1, holds=1), commands=("write at A", "write at B")),
    _active_active("active-active-plain", "as active-active-detour, with writes on the fast path",
               Budget(writes=3, detours=1, holds=1), commands=("write at A", "write at B"), plain=True),
    _active_active("active-active-full-link", "as active-active-detour, with writes that wait for a full link",
               Budget(writes=3, detours=1), commands=("write at A", "write at B"), congested=True),
    _active_active("active-active-crash", "a host at A writes, and an array crashes",
               Budget(writes=1, crashes=1), commands=("write at A",)),
    _active_active("active-active-power", "a host at A writes, and an array loses its power",
               Budget(writes=1, darks=1), commands=("write at A",), has_cache=True),
    _active_active("active-active-durable", "without the write cache, a host at B writes, and an array loses its power",
               Budget(writes=1, darks=1), commands=("write at B",)),
    _active_active("active-active-remount", "without a witness, a host at B writes, and the primary loses its cache",
               Budget(writes=1, remounts=1), commands=("write at B",), before="blind", has_cache=True),
    _active_active("active-active-clean", "a host at A writes, an array flushes, and an array loses its power",
               Budget(writes=1, flushes=1, darks=1), commands=("write at A",), has_cache=True),
    _active_active("active-active-owner", "a host at B reserves an active/active quorum volume, and the link breaks",
               Budget(reserves=1, cuts=1), commands=("reserve at B",)),
    _active_active("active-active-race", "hosts at both sites reserve concurrently",
               Budget(reserves=2), commands=("reserve at A", "reserve at B"), in_turn=False),
    _active_active("active-active-race-cut", "hosts at both sites reserve concurrently, and the link breaks",
               Budget(reserves=2, cuts=1), 20, commands=("reserve at A", "reserve at B")),
    _active_active("active-active-race-crash", "hosts at both sites reserve concurrently, and an array crashes",
               Budget(reserves=2, crashes=1), 20, commands=("reserve at A", "reserve at B")),
    _active_active("active-active-challenge", "a host resets the quorum volume while two sites reserve and renew",
               Budget(reserves=3, resets=1), commands=("reserve at A", "reserve at B", "reset at B"), own_reserves=2),
    _active_active("active-active-challenge-cut", "a host at A resets while the owner at B renews, and the link breaks",
               Budget(reserves=2, resets=1, cuts=1), 24, commands=("reserve at B", "reset at A"), own_reserves=2),
    _active_active("active-active-crossed", "the arrays reconnect while the witness replies, and a host at B writes",
               Budget(writes=1, cuts=1), 16, commands=("write at B",), in_turn=False),
    _active_active("active-active-flapping", "the link breaks twice", Budget(cuts=2)),
    _active_active("active-active-swap-blind", "the roles are swapped while there is no witness, and the link breaks",
               Budget(swaps=1, cuts=1), before="blind", operated=True),
    _active_active("active-active-slow-read", "a host at A writes, the link breaks, and B's disk reads slowly",
               Budget(writes=1, reads=1, cuts=1), 56, commands=("write at A", "read at B"), slow=True),
    _active_active("active-active-lease", "an array has a lease, and the link breaks",
               Budget(pings=1, cuts=1), 12, in_turn=False, outlooks=16),
    _active_active("active-active-lease-crash", "an array has a lease, and an array crashes",
               Budget(pings=1, crashes=1), 12, in_turn=False, outlooks=16),
    _active_active("active-active-lease-read", "a host at A writes, and hosts at both arrays read under leases",
               Budget(pings=2, writes=1, reads=2), commands=("write at A", "read at A", "read at B"), in_turn=False),
    _active_active("active-active-witness-restored", "the link breaks, and the witness is restored from a backup",
               Budget(cuts=1, forgets=1)),
    _active_active("active-active-witness-rewound", "the witness forgets a tiebreak, and the loser returns",
               Budget(crashes=1, rewinds=1)),
    _active_active("active-active-witness-forges", "the witness forges a record, during a link loss or without one",
               Budget(cuts=1, forgeries=1), outlooks=4),
    _active_active("active-active-witness-replays", "the witness shows connected arrays a retirement",
               Budget(replays=2)),
    _active_active("active-active-restored", "a host at A writes, and an array is restored from an earlier backup",
               Budget(writes=1, restores=1), commands=("write at A",)),
)  # fmt: skip


def _operated(name: str, about: str, budget: Budget, depth: int = 0, *, group: bool = False, **fields: Any) -> Scope:
    """Create a scope in which operators change an active/active pair or, with ``group``, a group of two."""
    pairs = {"pairs": 2, "grouped": 2} if group else {}
    return _active_active(name, about, budget, depth, operated=True, **pairs, **fields)


_WRITE_AT_A = ("write at A",)
_OPERATED = (
    _operated("planned-swap", "a planned takeover while hosts at both sites write", Budget(swaps=1, writes=2),
              commands=("write at A", "write at B")),
    _operated("planned-swap-cut", "a planned takeover, and the link breaks", Budget(swaps=1, cuts=1)),
    _operated("planned-swap-crash", "a planned takeover, and an array crashes", Budget(swaps=1, crashes=1)),
    _operated("planned-swap-group", "a planned takeover of a group, and the link breaks", Budget(swaps=1, cuts=1),
              group=True),
    _operated("split-cut", "an active/active pair is split and resynced, and the link breaks",
              Budget(splits=1, resyncs=1, cuts=1), 27),
    _operated("split-swap", "an active/active pair is split, written and swapped",
              Budget(splits=1, swaps=1, writes=1), commands=_WRITE_AT_A),
    _operated("split-group", "an active/active group is split, and an array crashes", Budget(splits=1, crashes=1), 60,
              group=True),
    _operated("delete-cut", "an active/active pair is deleted, and the link breaks", Budget(deletes=1, cuts=1)),
    _operated("delete-group", "an active/active group is deleted, and an array crashes", Budget(deletes=1, crashes=1),
              group=True),
    _operated("forced-delete", "the link breaks, and an operator forces a delete at either array",
              Budget(forced_deletes=1, cuts=1)),
    _operated("forced-delete-group", "the link breaks, and an operator forces the delete of a group",
              Budget(forced_deletes=1, cuts=1), group=True),
    _operated("forced-delete-crash", "an array crashes, and operators force a delete at both arrays",
              Budget(forced_deletes=2, crashes=1), 18),
    _operated("forced-both", "the link breaks, and operators force a takeover at both arrays",
              Budget(takeovers=1, openings=1, cuts=1), 42),
    _operated("forced-swap", "the link breaks during a planned takeover, and an operator forces the takeover",
              Budget(swaps=1, takeovers=1, cuts=1), 14),
    _operated("forced-takeover", "the link breaks, and an operator forces a takeover at the S-VOL",
              Budget(takeovers=1, cuts=1)),
    _operated("forced-group", "the link breaks, and an operator forces a takeover of one pair of a group",
              Budget(takeovers=1, cuts=1), group=True),
    _operated("forced-split", "a split pair is written, the link breaks, and an operator forces a takeover",
              Budget(writes=1, cuts=1, takeovers=1), commands=_WRITE_AT_A, before="split"),
    _operated("resync-group", "a split group is resynced or swapped, and the link breaks",
              Budget(resyncs=1, swaps=1, cuts=1), 14, group=True, before="split"),
    _operated("planned-stop", "an array is stopped while a host at B writes", Budget(stops=1, writes=1),
              commands=("write at B",)),
    _operated("planned-stop-blind", "an array is stopped while there is no witness", Budget(stops=1), before="blind"),
    _operated("planned-stop-cut", "an array is stopped, and the link breaks", Budget(stops=1, cuts=1), 36),
    _operated("planned-stop-group", "an array with a group is stopped", Budget(stops=1), group=True),
    _operated("bad-saves-write", "a state directory fails, and a host at A writes", Budget(bad_saves=1, writes=1),
              commands=_WRITE_AT_A),
    _operated("bad-saves-swap", "a state directory fails during a planned takeover", Budget(bad_saves=1, swaps=1)),
    _operated("bad-saves-cut", "the link breaks, and a state directory fails", Budget(bad_saves=1, cuts=1), 52),
    _operated("regroup-cut", "a pair leaves its group, and the link breaks", Budget(changes=1, cuts=1), 24,
              group=True, change=PairSettings("new"), outlooks=16),
    _operated("regroup-crash", "a pair leaves its group, and an array crashes", Budget(changes=1, crashes=1), 22,
              group=True, change=PairSettings("new"), outlooks=16),
    _operated("regroup-write", "a host at B writes while its pair gets a new group", Budget(changes=1, writes=1),
              commands=("write at B",), change=PairSettings("new")),
    _operated("regroup-join", "a pair moves to the group of another, and the link breaks", Budget(changes=1, cuts=1),
              15, pairs=2, change=PairSettings(PAIRS[1]), outlooks=16),
)  # fmt: skip


def _arming(name: str, about: str, sites: tuple[int, ...], budget: Budget, **changes: Any) -> Scope:
    """Return a scope with challenges, in which the first host owns the disk in PAIR unless ``changes`` differ."""
    scope = Scope(f"arm-{name}", about, sites, budget, owner=0, state=PairState.PAIR, has_challenges=True)
    return replace(scope, **changes)


_ARMING = (
    _arming("resets", "a silent owner, and resets at either array", (0, 1), Budget(resets=2)),
    _arming("group", "the disk is armed in a group with a data volume, and a host reserves", (0, 1),
            Budget(resets=1, reserves=1), pairs=2, grouped=2, in_turn=True),
    _arming("defence", "the owner writes, and renews at any time after a reset", (0,),
            Budget(resets=1, reserves=1, writes=1)),
    _arming("challenge", "a reset, a renewal and a challenger at the other site", (0, 1),
            Budget(resets=1, reserves=2), in_turn=True),
    _arming("one-site", "a reset, a renewal and a challenger at the owner's site", (0, 0),
            Budget(resets=1, reserves=2), in_turn=True),
    _arming("session", "the owner's shim dies, and the owner may renew", (0,), Budget(reserves=2, deaths=1),
            own_reserves=2),
    _arming("restart", "a reset, and an array restarts", (0, 1), Budget(resets=1, crashes=1), in_turn=True),
    _arming("cut", "a reset, and the link breaks", (0, 1), Budget(resets=1, cuts=1)),
    _arming("cut-renewal", "a reset and a renewal, and the link breaks", (0,), Budget(resets=1, reserves=1, cuts=1),
            in_turn=True),
    _arming("win-cut", "a host at B wins a mirroring group, and the link breaks", (0, 1),
            Budget(resets=1, reserves=1, cuts=1), pairs=2, grouped=2, in_turn=True, only=("reset", "reserve")),
    _arming("win-write", "the owner writes while a host at B wins, and the link breaks", (0, 1, 0),
            Budget(resets=1, reserves=1, writes=1, cuts=1), in_turn=True, only=("write", "reserve", "reset")),
    _arming("win-crash", "a host at B wins a mirroring group, and an array restarts", (0, 1),
            Budget(resets=1, reserves=1, crashes=1), pairs=2, grouped=2, in_turn=True, only=("reset", "reserve")),
    _arming("race", "Figure 7 with a reset", (0, 1), Budget(resets=1, reserves=2), owner=None, state=PairState.PSUS,
            in_turn=True),
    _arming("late-reset", "a reset may reach the leader after the next win", (0, 0, 1),
            Budget(resets=2, reserves=1, timeouts=1), state=PairState.PSUS, only=("", "reserve", "reset")),
    _arming("release", "the owner releases, and the link breaks", (0,), Budget(releases=1, cuts=1)),
    _arming("takeover", "a forced takeover without an owner", (0,), Budget(cuts=1, takeovers=1), in_turn=True),
    _arming("paced", "after a paced renewal: a reset, a paced or plain renewal, and a challenger at B", (0, 1),
            Budget(resets=1, reserves=2), is_paced=True, in_turn=True),
    _arming("paced-one-site", "after a paced renewal: a reset, a renewal and a challenger at the owner's site", (0, 0),
            Budget(resets=1, reserves=2), is_paced=True, in_turn=True),
    _arming("paced-winner", "a challenger replaces a paced owner, and is challenged itself", (0, 0),
            Budget(resets=2, reserves=1), is_paced=True, in_turn=True, only=("reset", "reserve")),
    _arming("paced-session", "a paced owner's shim dies, and the owner may renew", (0,), Budget(reserves=2, deaths=1),
            is_paced=True, in_turn=True, own_reserves=2),
    _arming("paced-cut", "after a paced renewal: a reset, and the link breaks", (0, 1), Budget(resets=1, cuts=1),
            is_paced=True, in_turn=True),
    _arming("paced-restart", "after a paced renewal: a reset, and an array restarts", (0, 1),
            Budget(resets=1, crashes=1), is_paced=True, in_turn=True),
)  # fmt: skip

_AUTOMATIC = PairSettings(GROUP, has_auto_failover=True)
_MANUAL = PairSettings(GROUP)
_RESERVE_AT_A = "reserve", 0
_RESERVE_AT_B = "reserve", 1
_SPLIT_QUORUM = "operate", "split", 0
_SPLIT_DATA = "operate", "split of one", 0
_CHALLENGED = _RESERVE_AT_A, ("reset", 1)
_REGISTERED = ("register", 0), ("register", 1), ("register", 2), ("protect", 0)
_CUT = Budget(cuts=1)
_CRASH = Budget(crashes=1)


def _failover(name: str, about: str, budget: Budget, *script: Action, pairs: int = 1, **changes: Any) -> Scope:
    """Return a scope with automatic failover. By default, it has a witness, an owner at A and another host at B."""
    scope = Scope(
        f"failover-{name}",
        about,
        (0, 1),
        budget,
        state=PairState.PAIR,
        fence=FenceLevel.NEVER,
        pairs=pairs,
        grouped=pairs,
        operated=True,
        has_challenges=True,
        in_turn=True,
        settings=_AUTOMATIC,
        prelude=(_RESERVE_AT_A,),
        script=script,
    )
    return replace(scope, **changes)


def _with_each_arbiter(scope: Scope) -> tuple[Scope, Scope]:
    about = f"{scope.about}; the primary is the arbiter"
    return scope, replace(scope, name=f"{scope.name}-primary", about=about, has_witness=False)


_WITH_EACH_ARBITER = (
    _failover("renewal", "the owner renews, and the link breaks", _CUT, _RESERVE_AT_A),
    _failover("write", "the owner writes, and the link breaks", _CUT, ("write", 0)),
    _failover("release", "the owner releases, and the link breaks", _CUT, ("release", 0)),
    _failover("claim", "a host at A claims the disk, and the link breaks", _CUT, _RESERVE_AT_A, prelude=()),
    _failover("swap", "a host at B claims the disk of a silent owner, and the link breaks", _CUT, _RESERVE_AT_B,
              prelude=_CHALLENGED),
    _failover("swap-group", "a host at B claims a group, and the link breaks", _CUT, _RESERVE_AT_B, prelude=(),
              pairs=2),
    _failover("swap-crash", "a host at B claims the disk, and an array crashes", _CRASH, _RESERVE_AT_B, prelude=()),
    _failover("crash", "the owner writes, and an array crashes", _CRASH, ("write", 0)),
    _failover("power", "the owner writes, and an array loses its power", Budget(darks=1), ("write", 0),
              has_cache=True),
    _failover("remount", "the owner writes to a group, and the primary loses its cache without a reboot",
              Budget(remounts=1), ("write", 0), pairs=2, written_lun=1, has_cache=True, has_reconnects=True),
    _failover("stop", "either array of a group is stopped while the owner renews", Budget(stops=1), _RESERVE_AT_A,
              pairs=2),
    _failover("stop-claim", "either array is stopped while a host at B claims the disk", Budget(stops=1),
              _RESERVE_AT_B, prelude=()),
)  # fmt: skip
_FAILOVER = (
    *(each for scope in _WITH_EACH_ARBITER for each in _with_each_arbiter(scope)),
    _failover("race", "hosts at both sites claim the disk, and the link breaks", _CUT, _RESERVE_AT_B, _RESERVE_AT_A,
              prelude=(), is_eager=True),
    _failover("flap", "the owner renews during a link flap", _CUT, _RESERVE_AT_A, has_reconnects=True),
    _failover("flap-claim", "a host at A claims the disk at any point of a link flap and the resync", _CUT,
              _RESERVE_AT_A, prelude=(), has_reconnects=True, is_eager=True),
    _failover("unaware", "a host at B wins, and the owner renews at an array that has not detected the link loss",
              _CUT, _RESERVE_AT_B, _RESERVE_AT_A, is_silent=True),
    _failover("rival", "a host at the owner's site wins, the earlier owner resets and writes, and the link breaks",
              _CUT, ("reserve", 1), ("reset", 0), ("write", 0), sites=(0, 0), prelude=_CHALLENGED),
    _failover("deadline", "the link breaks, and the owner's renewal outlasts the shim's deadline",
              Budget(cuts=1, late=1), _RESERVE_AT_A),
    _failover("arming", "a challenge expires, and the link breaks", _CUT, ("reset", 1)),
    _failover("stop-cut", "either array is stopped, and the link breaks", Budget(stops=1, cuts=1)),
    _failover("split", "Figure 10: the quorum disk of a group is split, and the link breaks", _CUT, _SPLIT_QUORUM,
              pairs=2),
    _failover("split-swap", "Figure 12: a host at B claims the split disk of a group, and the link breaks", _CUT,
              _RESERVE_AT_B, prelude=(_RESERVE_AT_A, _SPLIT_QUORUM), pairs=2),
    _failover("split-data", "a host at B claims a group with a split data volume, and the link breaks", _CUT,
              _RESERVE_AT_B, prelude=(_SPLIT_DATA, ("write", 0)), pairs=2, written_lun=1),
    _failover("on", "a group gets automatic failover, and the link breaks", _CUT, ("configure",), pairs=2,
              settings=_MANUAL, change=_AUTOMATIC),
    _failover("off", "a group gets a fence level, and the link breaks", _CUT, ("configure",), pairs=2, change=_MANUAL),
    _failover("fencing", "a host at B preempts a node with paths to both arrays, and the link breaks", _CUT,
              ("preempt", 1), sites=(0, 1, 1), prelude=_REGISTERED, pairs=2, written_lun=1),
    _failover("loser", "a host at B wins a group, a host at A writes to its data, and the link breaks", _CUT,
              _RESERVE_AT_B, ("write", 0), prelude=_CHALLENGED, pairs=2, written_lun=1),
    _failover("loser-in-flight", "a host at the owner's site wins while the owner's write waits for the link",
              Budget(), ("write", 0), ("reserve", 1), sites=(0, 0), prelude=_CHALLENGED, pairs=2, written_lun=1,
              congested=True, is_eager=True),
    _failover("loser-release", "the owner releases, another host writes to the data, and the link breaks", _CUT,
              ("release", 0), ("write", 1), sites=(0, 0), pairs=2, written_lun=1),
    _failover("loser-crash", "an array crashes, and a standby host at each site writes to the data", _CRASH,
              ("write", 1), ("write", 2), sites=(0, 1, 0), pairs=2, written_lun=1),
    _failover("loser-stop", "either array is stopped, and a standby host at B writes to the data", Budget(stops=1),
              ("write", 1), pairs=2, written_lun=1),
    _failover("forced", "without a witness, the link breaks, an operator takes over at B, and two hosts claim there",
              _CUT, ("operate", "takeover", 1), _RESERVE_AT_B, ("reserve", 2), sites=(0, 1, 1), has_witness=False),
)  # fmt: skip

SCOPES = {
    scope.name: scope
    for scopes in (
        _WHOLE,
        _ARMING,
        _BLINKS,
        _LOSSES,
        _GROUPS,
        _START,
        _SHIMS,
        _FAILURE,
        _WRITES,
        _ACTIVE_ACTIVE,
        _OPERATED,
        _FAILOVER,
    )
    for scope in scopes
}
"""All scopes by name. Small ones come first, so that under a time limit the others get their unused time."""
