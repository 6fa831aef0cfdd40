"""The demo's checks, as pure functions of the observed pair states and command results."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from statistics import median

from scripts.failover_drill.scenario import Expectation, Figure, Outcome, Site, shown_state, site_of_initiator
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import PairStatus

Statuses = Mapping[Site, PairStatus | None]
"""The status of one pair at each array; None for an array that is down or unreachable."""

REFUSED = "RESERVATION CONFLICT"
VOTE_TIMEOUT_SECONDS = 2.0
"""The arrays' timeout for the peer's vote. The shims wait slightly longer."""
BOTH_SITES_FROM = 20
"""The number of races from which each site is expected to win at least once."""


@dataclass(frozen=True, slots=True)
class Check:
    """One check: the claim (``name``), whether it held, and the observation (``detail``)."""

    name: str
    held: bool
    detail: str


def owner_site(statuses: Statuses) -> Site | None:
    """Return the site that owns the pair according to the running arrays; None if there is none or they disagree."""
    owners = {status.owner.initiator_name if status.owner else "" for status in statuses.values() if status}
    return site_of_initiator(owners.pop()) if len(owners) == 1 else None


def format_owner(owner: Site | None) -> str:
    """Format the owner for display."""
    return f"{owner.host} (site {owner})" if owner else "none"


def _replica(site: Site, status: PairStatus | None) -> str:
    array = site.array
    return f"{array} {status.role.cci_label} {shown_state(status.role, status.state)}" if status else f"{array} down"


def replicas(statuses: Statuses) -> str:
    """Format the role and state of both replicas for display."""
    return ", ".join(_replica(site, statuses[site]) for site in Site)


def states_are(name: str, allowed: frozenset[PairState], statuses: Statuses) -> Check:
    """Check that the pair is in one of the ``allowed`` states on every running array."""
    states = {status.state for status in statuses.values() if status}
    names = " or ".join(state.name for state in sorted(allowed))
    return Check(f"{name}: {names} on every running array", bool(states) and states <= allowed, replicas(statuses))


def figure_holds(figure: Figure, statuses: Statuses) -> Check:
    """Check that the quorum pair is in a state that the figure allows."""
    assert figure.quorum is not None, "this figure depends on the failure"
    return states_are(f"{figure.name}, quorum pair", figure.quorum, statuses)


def all_held(name: str, checks: Iterable[Check]) -> Check:
    """Combine several checks into one, whose detail lists those that failed."""
    every = list(checks)
    failed = [f"{check.name}: {check.detail}" for check in every if not check.held]
    return Check(name, not failed, "; ".join(failed) or f"{len(every)} steps, on both arrays")


def one_winner(race: str, good: Iterable[Site]) -> Check:
    """Check that exactly one RESERVE completed with GOOD."""
    winners = sorted(good)
    seen = " and ".join(site.host for site in winners) or "no host"
    return Check(f"{race}: exactly one host won", len(winners) == 1, f"{seen} got GOOD")


def failure_outcome(expectation: Expectation, owner_before: Site, good: Iterable[Site]) -> Check:
    """Check that the sites whose RESERVE got GOOD after the failure match the expectation."""
    winners = set(good)
    match expectation.outcome:
        case Outcome.ONE_WINS:
            held = len(winners) == 1 and winners <= expectation.good
        case Outcome.OWNER_KEEPS:
            held = winners == {owner_before} and winners <= expectation.good
        case Outcome.NO_WINNER:
            held = not winners
    seen = " and ".join(site.host for site in sorted(winners)) or "no host"
    return Check(f"after the failure: {expectation.outcome.value}", held, f"{seen} got GOOD; {expectation.why}")


def arrays_agree(statuses: Statuses) -> Check:
    """Check that both arrays report the same owner and epoch, and that one has the P-VOL and the other the S-VOL."""
    known = [status for status in statuses.values() if status]
    owners = {str(status.owner) for status in known}
    epochs = {status.epoch for status in known}
    roles = sorted(status.role for status in known)
    held = len(known) == 2 and len(owners) == len(epochs) == 1 and roles == [PairRole.P_VOL, PairRole.S_VOL]
    detail = f"epoch {' / '.join(map(str, sorted(epochs)))}, {replicas(statuses)}"
    return Check("both arrays agree on owner, epoch and roles", held, detail)


def ownership_after(expectation: Expectation, before: Statuses, after: Statuses, winner: Site | None) -> Check:
    """Check that the winner owns a later epoch or, if no new winner is expected, that owner and epoch are unchanged."""
    old = max(status.epoch for status in before.values() if status)
    new = {status.epoch for status in after.values() if status}
    owner = owner_site(after)
    detail = f"epoch {old} before, {' / '.join(map(str, sorted(new)))} after"
    if expectation.outcome is Outcome.ONE_WINS:
        return Check("the winner owns a later epoch", owner is not None and owner is winner and min(new) > old, detail)
    held = owner is owner_site(before) and new == {old}
    return Check("owner and epoch are unchanged on every running array", held, detail)


def refused(who: str, status: str) -> Check:
    """Check that a write to the quorum volume by a non-owner failed with RESERVATION CONFLICT."""
    return Check(f"a write to the quorum volume by {who} is rejected", status == REFUSED, status)


def records_readable(pair: str, acknowledged: set[int], found: set[int], where: str) -> Check:
    """Check that at least one record was acknowledged and that every acknowledged record is in ``found``."""
    missing = sorted(acknowledged - found)
    detail = f"{len(acknowledged)} acknowledged, {len(acknowledged) - len(missing)} read back from {where}"
    if missing:
        detail += f"; missing {missing[:5]}{'…' if len(missing) > 5 else ''}"
    held = bool(acknowledged) and not missing
    return Check(f"every acknowledged write to {pair} is readable", held, detail)


@dataclass(frozen=True, slots=True)
class Race:
    """One race: the sites that got GOOD, and the seconds that each RESERVE took (None if the node failed)."""

    good: frozenset[Site]
    seconds: Mapping[Site, float | None]

    @property
    def timed_out(self) -> bool:
        """True if a RESERVE got no response, or took as long as the arrays' vote timeout."""
        return any(value is None or value >= VOTE_TIMEOUT_SECONDS for value in self.seconds.values())

    @property
    def longest(self) -> float:
        """The duration of the slowest RESERVE that completed, in seconds."""
        return max((value for value in self.seconds.values() if value is not None), default=0.0)


@dataclass(frozen=True, slots=True)
class RaceSeries:
    """The statistics of a series of races. Latencies are in seconds."""

    races: int
    won: Mapping[Site, int]
    both: int
    neither: int
    timed_out: int
    refused: int
    latency_median: float
    latency_max: float

    @classmethod
    def of(cls, races: list[Race]) -> "RaceSeries":
        longest = [race.longest for race in races]
        return cls(
            races=len(races),
            won={site: sum(race.good == {site} for race in races) for site in Site},
            both=sum(len(race.good) > 1 for race in races),
            neither=sum(not race.good for race in races),
            timed_out=sum(race.timed_out for race in races),
            refused=sum(len(race.seconds) - len(race.good) for race in races),
            latency_median=median(longest),
            latency_max=max(longest),
        )

    def checks(self) -> list[Check]:
        """Check for one winner per race, no timeouts and, in a long series, wins at both sites."""
        decided = sum(self.won.values())
        wins = ", ".join(f"site {site} won {count}" for site, count in self.won.items())
        checks = [
            Check(
                f"exactly one winner in each of {self.races} races",
                decided == self.races,
                f"{wins}, both {self.both}, neither {self.neither}",
            ),
            Check("no race timed out", self.timed_out == 0, f"{self.timed_out} timed out"),
        ]
        if self.races >= BOTH_SITES_FROM:
            checks.append(Check("each site won some races", all(self.won.values()), wins))
        return checks
