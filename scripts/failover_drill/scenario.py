"""The demo's scenario as data: sites, volumes, figures, and the expected outcome of each failure.

Arrays, hosts, pairs and volumes have the names that the web UI shows. In the patent's figures, the hosts are 10 and 11,
the arrays 20 and 21, and the shims 84 and 85; the volumes' LDEV numbers are the patent's. Replication runs in both
directions at once (Figure 2).
"""

from dataclasses import dataclass
from enum import Enum, StrEnum

from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import PairStatus, StatusFlag


class Site(StrEnum):
    """A site, identified by its letter in the configuration files."""

    A = "A"
    B = "B"

    @property
    def other(self) -> "Site":
        return Site.B if self is Site.A else Site.A

    @property
    def number(self) -> int:
        """The number that identifies the site's host in the records that it writes."""
        return 1 if self is Site.A else 2

    @property
    def serial(self) -> str:
        """The array's serial number in the example configurations."""
        return "30095" if self is Site.A else "30096"

    @property
    def array(self) -> str:
        return f"array {self.serial}"

    @property
    def host(self) -> str:
        return f"host-{self.lower()}"

    @property
    def shim(self) -> str:
        return f"shim-{self.lower()}"


def initiator_name(site: Site) -> str:
    """Return the iSCSI name of the site's host."""
    return f"iqn.2026-11.org.pairvol:{site.host}"


def site_of_initiator(name: str) -> Site | None:
    """Return the site whose host has this iSCSI name, or None for any other initiator."""
    return next((site for site in Site if initiator_name(site) == name), None)


@dataclass(frozen=True, slots=True)
class PairedVolume:
    """A pair: its LUN at both arrays, its volume numbers at sites A and B, and the initial P-VOL's site (``home``)."""

    name: str
    lun: int
    volumes: tuple[int, int]
    home: Site

    def number_at(self, site: Site) -> int:
        return self.volumes[0] if site is Site.A else self.volumes[1]

    @property
    def p_volume(self) -> int:
        """The volume number of the initial P-VOL, which the application's records carry."""
        return self.number_at(self.home)


QUORUM = PairedVolume("quorum0", lun=0, volumes=(60, 61), home=Site.A)
DATA_PAIRS = (
    PairedVolume("data0", lun=1, volumes=(70, 71), home=Site.A),
    PairedVolume("data1", lun=2, volumes=(72, 73), home=Site.B),
)

STRETCHED_PAIR = PairedVolume("data0", lun=0, volumes=(74, 75), home=Site.A)
"""The pair of part 2, which starts the arrays with another configuration."""


@dataclass(frozen=True, slots=True)
class Timing:
    """The demo's timing in seconds, scaled down from MSCS (RESERVE every 3 s, peer timeout of several seconds)."""

    heartbeat_interval: float = 0.1
    heartbeat_timeout: float = 1.0
    renewal_interval: float = 0.5
    record_interval: float = 0.005
    normal_running: float = 1.0
    after_takeover: float = 1.2
    start_jitter: float = 0.005
    head_start: float = 1.0
    """With ``--first``: the delay of the other host in every race."""
    start_up_deadline: float = 60.0
    step_deadline: float = 30.0


class Failure(StrEnum):
    """The failure that is injected during normal operation (Figure 11)."""

    HEARTBEAT = "heartbeat"
    HOST_A = "host-a"
    HOST_B = "host-b"
    LINK = "link"
    ARRAY_A = "array-a"
    ARRAY_B = "array-b"

    @property
    def dead_host(self) -> Site | None:
        return {Failure.HOST_A: Site.A, Failure.HOST_B: Site.B}.get(self)

    @property
    def dead_array(self) -> Site | None:
        return {Failure.ARRAY_A: Site.A, Failure.ARRAY_B: Site.B}.get(self)

    @property
    def description(self) -> str:
        return _FAILURE_DESCRIPTIONS[self]


_FAILURE_DESCRIPTIONS = {
    Failure.HEARTBEAT: "the heartbeat network is cut",
    Failure.HOST_A: f"{Site.A.host} and its shim are killed",
    Failure.HOST_B: f"{Site.B.host} and its shim are killed",
    Failure.LINK: "the replication link and the heartbeat network are cut",
    Failure.ARRAY_A: f"{Site.A.array} is killed",
    Failure.ARRAY_B: f"{Site.B.array} is killed",
}


class Outcome(Enum):
    """The kind of result that is expected from the race after a failure."""

    ONE_WINS = "exactly one host wins the next epoch"
    OWNER_KEEPS = "ownership cannot change; the current owner keeps running"
    NO_WINNER = "no host can win"


@dataclass(frozen=True, slots=True)
class Expectation:
    """The expected state after a failure.

    ``good`` has the sites whose RESERVE may complete with GOOD. ``takeover`` is true if the winner runs both
    applications. ``quorum`` and ``data`` are the pair states at every running array. ``repaired`` is the quorum pair's
    state after the link or the array is restored, or None if the scenario has no repair step.
    """

    outcome: Outcome
    good: frozenset[Site]
    takeover: bool
    quorum: PairState
    data: PairState
    why: str
    repaired: PairState | None = None


_EITHER = frozenset(Site)
_ONLY_A = frozenset({Site.A})
_ONLY_B = frozenset({Site.B})

_RACE = Expectation(
    Outcome.ONE_WINS,
    _EITHER,
    takeover=True,
    quorum=PairState.PAIR,
    data=PairState.PAIR,
    why="the first claim that both arrays commit wins",
)
_SURVIVOR_A = Expectation(
    Outcome.ONE_WINS,
    _ONLY_A,
    takeover=True,
    quorum=PairState.PAIR,
    data=PairState.PAIR,
    why="only host-a is left, and both arrays can vote",
)
_SURVIVOR_B = Expectation(
    Outcome.ONE_WINS,
    _ONLY_B,
    takeover=True,
    quorum=PairState.PAIR,
    data=PairState.PAIR,
    why="only host-b is left, and both arrays can vote",
)
_OWNER_A = Expectation(
    Outcome.OWNER_KEEPS,
    _ONLY_A,
    takeover=False,
    quorum=PairState.PSUS,
    data=PairState.PSUE,
    why="a new owner needs both arrays' votes, so only the renewal succeeds",
    repaired=PairState.PAIR,
)
_OWNER_B = Expectation(
    Outcome.OWNER_KEEPS,
    _ONLY_B,
    takeover=False,
    quorum=PairState.PSUS,
    data=PairState.PSUE,
    why="a new owner needs both arrays' votes, so only the renewal succeeds",
    repaired=PairState.PAIR,
)
_NO_WINNER = Expectation(
    Outcome.NO_WINNER,
    frozenset(),
    takeover=False,
    quorum=PairState.PSUS,
    data=PairState.PSUE,
    why="the owner's array is down, and a new owner needs its vote",
    repaired=PairState.PSUS,
)

EXPECTATIONS: dict[tuple[Failure, Site], Expectation] = {
    (Failure.HEARTBEAT, Site.A): _RACE,
    (Failure.HEARTBEAT, Site.B): _RACE,
    (Failure.HOST_A, Site.A): _SURVIVOR_B,
    (Failure.HOST_A, Site.B): _SURVIVOR_B,
    (Failure.HOST_B, Site.A): _SURVIVOR_A,
    (Failure.HOST_B, Site.B): _SURVIVOR_A,
    (Failure.LINK, Site.A): _OWNER_A,
    (Failure.LINK, Site.B): _OWNER_B,
    (Failure.ARRAY_A, Site.A): _NO_WINNER,
    (Failure.ARRAY_A, Site.B): _OWNER_B,
    (Failure.ARRAY_B, Site.A): _OWNER_A,
    (Failure.ARRAY_B, Site.B): _NO_WINNER,
}
"""Expectations by failure and by the site that owned the quorum pair, which the startup race decides."""


@dataclass(frozen=True, slots=True)
class Figure:
    """A step of the timeline. ``quorum`` has the allowed states of the quorum pair; None if the figure fixes none."""

    name: str
    title: str
    quorum: frozenset[PairState] | None


_COPY_OR_PAIR = frozenset({PairState.COPY, PairState.PAIR})
_PAIR = frozenset({PairState.PAIR})
_PSUS = frozenset({PairState.PSUS})

FIGURE_7 = Figure("Figure 7", "the cluster is stopped and the quorum pair is split", _PSUS)
START = Figure("Start", "both hosts send RESERVE at the same time; one wins", _COPY_OR_PAIR)
FIGURE_8 = Figure("Figure 8", "the winner writes the cluster management data", _PAIR)
FIGURE_9 = Figure("Figure 9", "both hosts mount their volumes and start applications", _PAIR)
FIGURE_10 = Figure("Figure 10", "the owner splits the quorum pair to arm it for the next race", _PSUS)
FIGURE_11 = Figure("Figure 11", "normal operation", _PSUS)
FAILURE = Figure("Failure", "", None)
FIGURE_12 = Figure("Figure 12", "who won", None)
FIGURE_13 = Figure("Figure 13", "takeover", None)
REPAIR = Figure("Repair", "the fault is repaired and the data pairs resync automatically", None)
FIGURES = (FIGURE_7, START, FIGURE_8, FIGURE_9, FIGURE_10, FIGURE_11, FAILURE, FIGURE_12, FIGURE_13, REPAIR)

STRETCHED = Figure("Stretched", "hosts at both sites write to the same volume", None)
SITE_LOST = Figure("Site lost", f"{Site.A.host} and {Site.A.array} are killed; site B takes over automatically", None)
SITE_BACK = Figure("Site back", f"{Site.A.array} restarts and resyncs automatically", None)


def link_up(status: PairStatus) -> bool:
    """Return True if the status reports that the replication link is up."""
    return bool(status.flags & StatusFlag.LINK_UP)


def shown_state(role: PairRole, state: PairState) -> str:
    """Return the state's name as Hitachi CCI shows it: an S-VOL in PSUS is SSUS."""
    return "SSUS" if (role, state) == (PairRole.S_VOL, PairState.PSUS) else state.name
