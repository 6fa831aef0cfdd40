"""What one exploration covers: who is there, how it begins, how often each misfortune may happen, how far it goes."""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

from storage_model.pair.record import Owner, PairEpoch, PairRecord
from storage_model.pair.states import FenceLevel, PairState, Side
from tests.model_check.array_machine import SERIALS, DiskImage, nexus_of

FIRST_EPOCH = 2


@dataclass(frozen=True, slots=True)
class Budget:
    """How many of each event one run may have: what bounds the exploration. Deliveries are not bounded."""

    reserves: int = 0
    releases: int = 0
    writes: int = 0
    reads: int = 0
    """By hosts of a stretched pair; else what a read would find is looked at in each state."""
    compares: int = 0
    """COMPARE AND WRITE, likewise."""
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
    """An operator at the S-VOL takes over by force, without the other array."""
    strays: int = 0
    """An operator splits, or resyncs, the second pair alone."""
    openings: int = 0
    """An operator at the P-VOL does, where a fault has stopped mirroring: it is as good as promoted there."""
    crashes: int = 0
    """An array crashes, and starts again at once."""
    restores: int = 0
    """An array comes back with the state that it had at the beginning, from a backup."""
    losses: int = 0
    """The disk of the quorum volume does not keep what is written from now on, until a flush says so."""
    cuts: int = 0
    """The remote-copy link breaks."""
    deaths: int = 0
    """A shim crashes, and starts again at once."""
    late: int = 0
    """A command of a shim is not answered in time."""
    impatient: int = 0
    """An array gives up waiting for a decision."""
    abandoned: int = 0
    """A host aborts its RESERVE."""
    early: int = 0
    """An array's next input comes before it is at rest from the last one."""
    holds: int = 0
    """What an array forwards waits there for its turn on the link. What is sent after it may arrive before."""
    pauses: int = 0
    """An array is paused, and nothing of it runs while the others go on."""
    blinds: int = 0
    """The witness is out of reach, for one array or for both, and comes back when it pleases."""
    darks: int = 0
    """While both mirror an array loses its power, and what it has not flushed; it starts again at once."""
    unheard: int = 0
    """The witness's answer does not come in time, though the array reaches it."""
    forgets: int = 0
    """The witness comes back with what it had before the beginning, from a backup."""
    pings: int = 0
    """Hosts read by leases, and an array sends a beat, which gives the other one a lease."""
    detours: int = 0
    """A host gives a write up that has no answer for seconds. The next one, by its path to the other array, is the same
    again."""

    def counts(self) -> tuple[int, ...]:
        return tuple(getattr(self, name) for name in KINDS)


KINDS = tuple(spec.name for spec in fields(Budget))
PLACES = {name: place for place, name in enumerate(KINDS)}


@dataclass(frozen=True, slots=True)
class Scope:
    """``sites`` has the site of each host, 0 for A, which holds the P-VOL at first. ``owner`` is who won last.

    Its bound: every order of up to ``depth`` events within the budget; 0: of all that the budget allows.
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
    """How many RESERVEs one host sends at most."""
    s_vol_writable: bool = False
    """Split so that the S-VOL takes writes of its own."""
    pairs: int = 1
    """The quorum pair, and others beside it."""
    recovers: bool = False
    """After a fault the arrays mirror again by themselves, as they do; else what a suspended pair does is explored."""
    grouped: int = 0
    """So many of them are one consistency group, which operators change as one; the others are alone."""
    stretched: bool = False
    """Hosts at both arrays write the volume, and a witness says who goes on."""
    in_turn: bool = False
    """What is under way comes in one order, but for what the budget allows to be held up: else these are too many."""
    before: str = ""
    """What is over at the beginning: "blind", both arrays had lost the witness, and agreed to do without; or "cut",
    they had lost each other, and one went on."""
    plain: bool = False
    """Writes go the way of those that need nothing but the volume, which transports carry out by themselves."""
    slow: bool = False
    """Anything may happen between a read of the medium at B and what is done with its data."""
    outlooks: int = 1
    """From one state of so many it is gone through how all ends, which is five sixths of the work."""
    only: tuple[str, ...] = ()
    """The one command of each host, if it has no choice."""
    hosts: tuple[int, ...] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "hosts", tuple(range(len(self.sites))))

    @property
    def spent(self) -> list[tuple[str, int]]:
        """What the budget allows at all."""
        return [(name, count) for name, count in zip(KINDS, self.budget.counts(), strict=True) if count]

    @property
    def bound(self) -> str:
        if self.in_turn:
            words = "what the budget allows at any moment, all else in turn"
            return f"{words}, up to {self.depth} events" if self.depth else words
        return f"every order of up to {self.depth} events" if self.depth else "every order of all events"

    def in_any_order(self) -> "Scope":
        """Of one that is :attr:`in_turn`: less far, but nothing has to wait for its turn."""
        return replace(self, in_turn=False, depth=20, outlooks=128)

    def is_end(self, heard: Sequence[str]) -> bool:
        """True once a race has ended, by what each host was told last.

        One has won, and another one has lost where several may reserve. A bound that is reached before any race has
        ended would prove little. Without a RESERVE there is none.
        """
        several = len(self.sites) > 1 and self.budget.reserves > 1
        return "GOOD" in heard and ("CONFLICT" in heard or not several)

    def image(self, site: int) -> DiskImage:
        """What lies on an array's disk at the beginning."""
        owner = None
        if self.owner is not None:
            owner = Owner(SERIALS[self.sites[self.owner]], nexus_of(self.owner, self.sites[self.owner]))
        epoch = PairEpoch(FIRST_EPOCH, SERIALS[0], self.state, Side.P_VOL, self.fence, self.s_vol_writable, owner)
        if self.stretched:
            epoch = replace(epoch, fence=FenceLevel.NEVER, arbiter="first")
        record = PairRecord(epoch, self.state, was_in_sync=self.state is PairState.PAIR)
        other = DiskImage(replace(record, committed=replace(epoch, owner=None)))
        return DiskImage(record, others=(other,) * (self.pairs - 1))


# What is small enough goes to its end. The depths of the others were chosen by measurement, for about 100,000 states
# each: a race of two sites is won and lost after 16 to 18 events, and what may follow or come between needs a few more.
_WHOLE = (
    Scope("one-write", "the owner writes while suspended, the other one swaps", (0, 1),
          Budget(reserves=1, writes=1), owner=0),
    Scope("again", "the owner aborts its RESERVE and sends another", (0,),
          Budget(reserves=2, abandoned=1), owner=0, own_reserves=2),
    Scope("impatient", "an array does not wait for the decision", (0, 1), Budget(reserves=1, impatient=1)),
    Scope("race", "Figure 7: a suspended pair without an owner, and a host at each site", (0, 1), Budget(reserves=2)),
    Scope("release", "Figure 7, and the winner releases", (0, 1), Budget(reserves=2, releases=1)),
    Scope("swap", "a host at B reserves twice, and the link breaks", (1,),
          Budget(reserves=2, cuts=1), own_reserves=2),
    Scope("released", "the owner releases in PAIR, and both want it then", (0, 1),
          Budget(reserves=3, releases=1, cuts=1), owner=0, state=PairState.PAIR, own_reserves=2),
    Scope("start-early", "Figure 7, and inputs come while an array is still busy with the one before", (0, 1),
          Budget(reserves=2, early=2)),
    Scope("takeover-vote", "a host reserves, and an operator takes over by force what may still be in doubt", (0, 1),
          Budget(reserves=1, takeovers=1, cuts=1), owner=0),
    Scope("takeovers", "cut off, an operator takes over by force at B; later another one tries it at A, left behind",
          (0, 1), Budget(reserves=1, takeovers=2, cuts=2), owner=0, state=PairState.PAIR),
    Scope("both-by-force", "a vote is out, the link breaks, and operators take over by force at both arrays", (0,),
          Budget(splits=1, takeovers=1, openings=2, cuts=1, recovers=1), state=PairState.PAIR),
    Scope("open-s-vol", "a host writes at the S-VOL, which is open for it, and an operator swaps without a claim", (1,),
          Budget(writes=1, swaps=1, cuts=1, crashes=1), s_vol_writable=True),
    Scope("open-s-vol-late", "as before, and arrays do not wait for the decision", (1,),
          Budget(writes=1, swaps=2, impatient=1), s_vol_writable=True),
    Scope("new-login", "the owner's session ends while it writes, and it logs in as another nexus", (0,),
          Budget(reserves=1, writes=2, deaths=1, recovers=1), owner=0, state=PairState.PAIR),
    Scope("forgotten", "a host at B is refused, and an array crashes", (1,),
          Budget(reserves=1, cuts=1, crashes=1)),
    Scope("cut", "Figure 12: the host at A owns the suspended pair, both want it, the link breaks", (0, 1),
          Budget(reserves=2, cuts=1), owner=0),
)  # fmt: skip
_START = (
    Scope("start", "Figure 7, and the link breaks", (0, 1), Budget(reserves=2, cuts=1), 25),
    Scope("start-crash", "Figure 7, and an array crashes", (0, 1), Budget(reserves=2, crashes=1), 24),
    Scope("start-impatient", "Figure 7, the link breaks and the arrays do not wait", (0, 1),
          Budget(reserves=2, cuts=1, impatient=1), 20),
    Scope("start-crashes", "Figure 7, and arrays crash twice", (0, 1), Budget(reserves=2, crashes=2), 19),
    Scope("three-hosts", "Figure 7 with two hosts at A; one may release, the link breaks", (0, 0, 1),
          Budget(reserves=3, releases=1, cuts=1), 19),
)  # fmt: skip
_SHIMS = (
    Scope("shims", "shims die, answers are late, hosts give up", (0, 1),
          Budget(reserves=3, deaths=1, late=1, abandoned=1), 18, own_reserves=2),
    Scope("late-answers", "answers are late while the link breaks", (0, 1), Budget(reserves=2, late=2, cuts=1), 17),
    Scope("late-crash", "answers are late while an array crashes", (0, 1), Budget(reserves=2, late=1, crashes=1), 19),
    Scope("resets", "hosts reset the logical unit, as clusters do before they reserve", (0, 0, 1),
          Budget(reserves=3, resets=1), 25),
    Scope("resets-late", "resets abort what a shim waits for", (0, 1), Budget(reserves=2, resets=2, late=1), 22),
)  # fmt: skip
_FAILURE = (
    Scope("failure", "Figure 12, and one of both reserves again", (0, 1),
          Budget(reserves=3, cuts=1), 22, owner=0, own_reserves=2),
    Scope("failure-early", "Figure 12, and inputs come while an array is still busy with the one before", (0, 1),
          Budget(reserves=2, cuts=1, early=1), 19, owner=0),
    Scope("failure-crash", "Figure 12, and both the link and an array fail", (0, 1),
          Budget(reserves=2, crashes=1, cuts=1), 19, owner=0),
    Scope("rearmed", "the pair is split again, so that there are several races", (0, 1),
          Budget(reserves=3, splits=1, cuts=1), 20, owner=0, own_reserves=2),
)  # fmt: skip
_WRITES = (
    Scope("writes", "the owner writes while suspended, the other one swaps, the link breaks", (0, 1),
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
    Scope("blink", "the host at A writes on while the link is away; nobody resyncs", (0,),
          Budget(writes=1, resyncs=1, cuts=2), fence=FenceLevel.NEVER, recovers=True),
    Scope("blink-crash", "and an array crashes", (0,),
          Budget(writes=1, resyncs=1, cuts=1, crashes=1), fence=FenceLevel.NEVER, recovers=True),
    Scope("blink-takeover", "and an operator takes over by force at B, which may be behind", (0,),
          Budget(writes=1, resyncs=1, cuts=2, takeovers=1), 24, fence=FenceLevel.NEVER, recovers=True),
    Scope("behind", "after a fault the host at A writes on; the link goes, and an operator takes over at B", (0,),
          Budget(writes=1, cuts=2, takeovers=1), fence=FenceLevel.NEVER, state=PairState.PAIR),
)  # fmt: skip
_LOSSES = (
    Scope("restored", "a host writes, and either array comes back with the state from before that", (0,),
          Budget(writes=1, resyncs=1, swaps=1, cuts=1, restores=1), state=PairState.PAIR, recovers=True),
    Scope("lost-writes", "a disk does not keep what a host has written, and its array may crash then", (0,),
          Budget(writes=1, splits=1, losses=1, crashes=1), fence=FenceLevel.NEVER,
          state=PairState.PAIR, recovers=True),
)  # fmt: skip
_GROUPS = (
    Scope("group", "a suspended group is resynced and split as one, and the link breaks", (),
          Budget(splits=1, resyncs=1, cuts=1), pairs=2, grouped=2),
    Scope("group-crash", "a suspended group is swapped as one, and an array crashes", (),
          Budget(swaps=1, crashes=1, impatient=1), pairs=2, grouped=2),
    Scope("group-race", "Figure 12, and a data pair goes with the quorum pair", (0, 1),
          Budget(reserves=2, cuts=1), 17, owner=0, pairs=2, grouped=2),
    Scope("group-stray", "one pair of a group is changed alone, while all are; the link breaks", (),
          Budget(resyncs=1, strays=2, cuts=1), pairs=2, grouped=2),
    Scope("group-takeover", "a group is resynced as the link breaks, and taken over by force", (),
          Budget(resyncs=1, takeovers=1, cuts=1, recovers=1), pairs=2, grouped=2),
    Scope("group-beside", "a pair beside a group is resynced at the same time; an array crashes", (),
          Budget(resyncs=1, swaps=1, crashes=1), pairs=3, grouped=2),
)  # fmt: skip


def _stretched(name: str, about: str, budget: Budget, depth: int = 0, **fields: Any) -> Scope:
    """``commands`` are of the hosts: "write at A"."""
    commands = [each.split(" at ") for each in fields.pop("commands", ())]
    sites, only = tuple("AB".index(site) for _, site in commands), tuple(command for command, _ in commands)
    common: dict[str, Any] = {"state": PairState.PAIR, "stretched": True, "in_turn": True, "only": only}
    return Scope(name, about, sites, budget, depth, **(common | fields))


_STRETCHED = (
    _stretched("stretched-witness", "the arrays of a stretched pair, or one of them, lose the witness",
               Budget(blinds=1), in_turn=False),
    _stretched("stretched-link", "they lose each other, and find back", Budget(cuts=1), in_turn=False),
    _stretched("stretched-blind", "they lose the witness and each other", Budget(blinds=1, cuts=1)),
    _stretched("stretched-unheard", "they lose each other, and answers of the witness come too late",
               Budget(cuts=1, unheard=2)),
    _stretched("stretched-sight", "they lose each other as the witness is back", Budget(cuts=1), before="blind"),
    _stretched("stretched-again", "they had lost each other, and an array crashes", Budget(crashes=1), before="cut"),
    _stretched("stretched-twice", "they lose each other, and an array crashes", Budget(cuts=1, crashes=1)),
    _stretched("stretched-write", "a host at A writes, one at B reads; the link breaks, an array is paused",
               Budget(writes=1, reads=1, cuts=1, pauses=1), 32, commands=("write at A", "read at B")),
    _stretched("stretched-forward", "a host at B writes, one at A reads, and the link breaks",
               Budget(writes=1, reads=1, cuts=1), commands=("write at B", "read at A")),
    _stretched("stretched-compare", "a host at B compares and writes, and the link breaks",
               Budget(compares=1, cuts=1), commands=("compare at B",)),
    _stretched("stretched-detour", "a host gives up a write at one array, and sends it again at the other one",
               Budget(writes=3, detours=1, holds=1), commands=("write at A", "write at B")),
    _stretched("stretched-plain", "the same of writes that transports begin by themselves",
               Budget(writes=3, detours=1, holds=1), commands=("write at A", "write at B"), plain=True),
    _stretched("stretched-crash", "a host at A writes, and an array crashes",
               Budget(writes=1, crashes=1), commands=("write at A",)),
    _stretched("stretched-power", "a host at A writes, and an array loses its power",
               Budget(writes=1, darks=1), commands=("write at A",)),
    _stretched("stretched-owner", "a host at B reserves a stretched quorum volume, and the link breaks",
               Budget(reserves=1, cuts=1), commands=("reserve at B",)),
    _stretched("stretched-race", "hosts at both sites reserve it at once",
               Budget(reserves=2), commands=("reserve at A", "reserve at B"), in_turn=False),
    _stretched("stretched-race-cut", "they do, and the link breaks",
               Budget(reserves=2, cuts=1), commands=("reserve at A", "reserve at B")),
    _stretched("stretched-crossed", "they find back while the witness answers, and a host at B writes",
               Budget(writes=1, cuts=1), 16, commands=("write at B",), in_turn=False),
    _stretched("stretched-flapping", "they lose each other twice", Budget(cuts=2)),
    _stretched("stretched-swap-blind", "the P-VOL follows its new owner while there is no witness, and the link breaks",
               Budget(reserves=1, cuts=1), commands=("reserve at B",), before="blind"),
    _stretched("stretched-slow-read", "a host at A writes, the link breaks, and the disk at B is slow with a read",
               Budget(writes=1, reads=1, cuts=1), 56, commands=("write at A", "read at B"), slow=True),
    _stretched("stretched-lease", "an array has a lease, and the link breaks",
               Budget(pings=1, cuts=1), 12, in_turn=False, outlooks=16),
    _stretched("stretched-lease-crash", "or an array crashes",
               Budget(pings=1, crashes=1), 12, in_turn=False, outlooks=16),
    _stretched("stretched-lease-read", "a host at A writes, and hosts at both arrays read by leases",
               Budget(pings=2, writes=1, reads=2), commands=("write at A", "read at A", "read at B"), in_turn=False),
    _stretched("stretched-witness-restored", "they lose each other, and the witness is restored from a backup",
               Budget(cuts=1, forgets=1)),
    _stretched("stretched-restored", "a host at A writes, and an array comes back with the state from before that",
               Budget(writes=1, restores=1), commands=("write at A",)),
)  # fmt: skip

SCOPES = {
    scope.name: scope
    for scope in (*_WHOLE, *_BLINKS, *_LOSSES, *_GROUPS, *_START, *_SHIMS, *_FAILURE, *_WRITES, *_STRETCHED)
}
"""Small ones first: with a limit of time, what they leave of theirs is for the others."""
