"""The configuration and the kind of faults of a run, as drawn from its seed. Odd seeds have active/active pairs."""

from dataclasses import dataclass, replace
from enum import Enum, auto
from random import Random

from storage_model.pair.states import FenceLevel

QUORUM = "quorum0"
DATA = "data0"
LOG = "log0"
BULK = "bulk0"


class Schedule(Enum):
    """The kind of faults in a run."""

    TRANSIENT = auto()
    """Many overlapping faults, each of which ends within seconds."""
    PERSISTENT = auto()
    """Faults that last until the end of the run or until they are repaired, and operator commands between them."""
    REPLACED_STATE = auto()
    """One array restarts with a restored backup, without its state directory, or with an edited configuration."""
    FULL_LINK = auto()
    """The hosts write more than the link can carry."""
    INTERRUPTED_RESYNC = auto()
    """The source's site or the link is lost during a resync, and the operator forces a takeover at the target."""


class Change(Enum):
    """An online change of the configuration, which is made during the faults. Active/passive pairs only grow."""

    GROWTH = auto()
    JOIN_GROUP = auto()
    LEAVE_GROUP = auto()
    NEW_WITNESS = auto()


class Scenario(Enum):
    """A run with a host and faults of its own, in place of a cluster and a fault schedule."""

    UNNOTICED_TAKEOVER = auto()
    """One takeover between a host's write and its flush, while the primary is paused."""
    LOST_CACHES = auto()
    """Page caches are lost under a host that keeps running and never flushes."""


class Loss(Enum):
    """A way to lose page caches, just after a write has got GOOD."""

    FILE_SYSTEM = "file system died"
    """One array's file system dies, and is mounted again without a reboot."""
    SURVIVOR = "survivor lost power"
    """The link fails, and then the array that continues loses power."""
    ONE_ARRAY = "array lost power"
    BOTH_ARRAYS = "both arrays lost power"


class Command(Enum):
    """A way in which the host of ``Scenario.LOST_CACHES`` changes blocks."""

    WRITE = "WRITE"
    BATCH = "batch of WRITEs"
    LONG_WRITE = "long WRITE"
    WRITE_AND_VERIFY = "WRITE AND VERIFY"
    WRITE_SAME = "WRITE SAME"
    WRITE_SAME_ZEROS = "WRITE SAME of zeros"
    WRITE_SAME_UNMAP = "WRITE SAME with UNMAP"
    UNMAP = "UNMAP"
    COMPARE_AND_WRITE = "COMPARE AND WRITE"


@dataclass(frozen=True)
class Fencing:
    """Parameters of the reservation workload. ``think`` is a mean in seconds, ``preempt`` a probability."""

    pair: str
    think: float
    preempt: float


@dataclass(frozen=True)
class Features:
    """The features of a run. They use their own random generator, so adding one leaves other runs intact."""

    pairs: tuple[str, ...]
    group: tuple[str, ...] = ()
    is_active_active: bool = False
    uses_leases: bool = False
    fence: FenceLevel = FenceLevel.NEVER
    copy_rate: int = 0
    schedule: Schedule = Schedule.TRANSIENT
    has_shims: bool = True
    has_host_faults: bool = True
    has_operator: bool = True
    """Whether an operator changes the pairs while there are faults."""
    fencing: Fencing | None = None
    tardy: float = 0.0
    """Probability of a delayed write, which PREEMPT AND ABORT must wait for."""
    has_snapshots: bool = False
    """Whether an operator creates and deletes snapshots."""
    change: Change | None = None
    grows_alone: bool = False
    """Whether an array that serves a pair alone enlarges it without the peer, if the change is a growth."""
    regroups_in_place: bool = False
    """Whether a pair that joins or leaves the group keeps mirroring, instead of being created again."""
    commit_share: float = 0.0
    """Probability that a host flushes after a write, as a database does."""
    has_write_cache: bool = False
    """Whether the volumes have their write cache on, so that only a flush or FUA makes a write durable."""
    switches_cache: bool = False
    """Whether the write cache gets the other setting at some time during the faults."""
    scenario: Scenario | None = None
    losses: tuple[Loss, ...] = ()
    """The faults of ``Scenario.LOST_CACHES``."""
    commands: tuple[Command, ...] = tuple(Command)
    unreplicated: tuple[str, ...] = ()
    """The volumes that belong to no pair."""
    # The remaining features apply to active/passive pairs only.
    reports_staleness: bool = False
    """Whether the arrays have a witness although their pairs are active/passive."""
    force: float = 0.0
    split_brain: float = 0.0
    power_loss_during_fetch: bool = False
    """Whether the source array of a swap often loses power before the fetch is complete."""
    turned_back: bool = False
    """Whether an array with only S-VOLs may be restored from a backup."""
    new_login: float = 0.0
    """Probability that the cluster software logs in again as a new nexus. With 0, it keeps one nexus."""
    lossy: bool = False
    """Whether failed flushes are the only fault, so that no other resync hides the lost writes."""
    has_cluster: bool = False
    """Whether the hosts are the nodes of a cluster on the quorum disk, and there is no operator."""
    has_auto_failover: bool = False
    switches_failover: bool = False
    """Whether the group has a fence level for a part of the transient faults."""
    writes_through: bool = False
    """Whether all writes of the cluster have FUA, so that they survive any power loss even if the cache is on."""

    @property
    def volumes(self) -> tuple[str, ...]:
        return *self.pairs, *self.unreplicated

    @property
    def may_cache(self) -> bool:
        """Whether the write cache is on at any time. Otherwise no fault excuses the loss of an acknowledged write."""
        return self.has_write_cache or self.switches_cache

    @property
    def needs_arbiter(self) -> bool:
        return self.is_active_active or self.has_auto_failover

    @property
    def has_multipath(self) -> bool:
        return self.is_active_active or self.has_cluster

    @property
    def has_witness(self) -> bool:
        return self.is_active_active or self.reports_staleness

    @property
    def has_discards(self) -> bool:
        """Whether a host discards blocks at the end of the data volume, which therefore must not grow."""
        return self.has_snapshots and self.change is None and not (self.scenario or self.has_cluster)

    @property
    def data_pairs(self) -> list[str]:
        """The pairs that have a random workload of small commands."""
        return [pair for pair in self.pairs if pair in (DATA, LOG)]


def is_active_active(seed: int) -> bool:
    return seed % 2 == 1


def draw_features(seed: int) -> Features:
    if (random := Random(f"lost caches in {seed}")).random() < 0.12:
        return _draw_lost_caches(random, is_active_active=is_active_active(seed))
    return _add_write_cache(_add_commits(_draw_pairs_and_faults(seed), seed), seed)


def _draw_lost_caches(random: Random, *, is_active_active: bool) -> Features:
    pairs = random.choice(((DATA, LOG), (DATA, LOG), (DATA,)))
    has_auto_failover = not is_active_active and random.random() < 0.5
    has_write_cache, switches_cache = random.choice(((False, False),) * 3 + ((True, False), (True, True)))
    return Features(
        pairs,
        group=pairs if random.random() < 0.5 else (),
        is_active_active=is_active_active,
        uses_leases=random.random() < 0.3,
        has_shims=False,
        has_write_cache=has_write_cache,
        switches_cache=switches_cache,
        scenario=Scenario.LOST_CACHES,
        losses=tuple(random.sample(tuple(Loss), random.choice((1, 1, 2, 4)))),
        commands=(Command.WRITE, *random.sample(tuple(Command), random.choice((1, 2, len(Command))))),
        unreplicated=() if LOG in pairs else (LOG,),
        reports_staleness=has_auto_failover,
        has_auto_failover=has_auto_failover,
    )


def _add_write_cache(features: Features, seed: int) -> Features:
    random = Random(f"write cache in {seed}")
    features = replace(features, has_write_cache=random.random() < 0.35)
    has_faults = features.schedule in (Schedule.TRANSIENT, Schedule.PERSISTENT) and features.scenario is None
    can_switch = has_faults and features.change is None and not features.turned_back
    return replace(features, switches_cache=can_switch and random.random() < (0.4 if features.has_write_cache else 0.1))


def _add_commits(features: Features, seed: int) -> Features:
    """Let the hosts of some runs commit, and turn some of those runs into a takeover during a commit."""
    random = Random(f"commits in {seed}")
    if features.schedule is Schedule.FULL_LINK or features.turned_back or random.random() < 0.6:
        return features

    if features.needs_arbiter and random.random() >= 0.9:
        features = make_takeover_features(has_cluster=features.has_cluster)
    else:
        features = replace(features, commit_share=random.choice((0.9, 1.0)))

    # The copy for a snapshot delays a write at the S-VOL, which a flush must not overtake.
    if features.has_cluster or features.scenario:
        features = replace(features, has_snapshots=random.random() < 0.4)
    return features


def make_takeover_features(*, has_cluster: bool) -> Features:
    """Return the features of an unnoticed takeover, of a quorum disk's group or else of an active/active pair."""
    features = Features((DATA,), commit_share=1.0, scenario=Scenario.UNNOTICED_TAKEOVER)
    if not has_cluster:
        return replace(features, is_active_active=True)
    pairs = QUORUM, DATA
    return replace(features, pairs=pairs, group=pairs, reports_staleness=True, has_cluster=True, has_auto_failover=True)


def _draw_pairs_and_faults(seed: int) -> Features:
    random = Random(f"features of {seed}")  # string seeds do not depend on PYTHONHASHSEED
    features = _draw_active_active(random) if is_active_active(seed) else _draw_active_passive(random)
    if not features.is_active_active:
        features = replace(features, reports_staleness=Random(f"witness in {seed}").random() < 0.3)
    keeps_disks = features.schedule not in (Schedule.REPLACED_STATE, Schedule.FULL_LINK) and not features.turned_back
    features = replace(features, has_snapshots=keeps_disks and random.random() < 0.2)
    if features.schedule not in (Schedule.TRANSIENT, Schedule.PERSISTENT) or features.turned_back:
        return features
    features = replace(features, grows_alone=Random(f"growth alone in {seed}").random() < 0.5)
    if features.is_active_active:
        random = Random(f"online reload of {seed}")
        features = replace(features, regroups_in_place=Random(f"regroup in {seed}").random() < 0.5)
        return add_change(features, random) if random.random() < 0.25 else features
    return replace(features, change=Change.GROWTH) if Random(f"growth in {seed}").random() < 0.1 else features


def draw_quorum_features(seed: int) -> Features:
    """Return the features of a run of ``scripts/verify simulate --quorum``."""
    random = Random(f"quorum features of {seed}")
    pairs = random.choice(((QUORUM, DATA), (QUORUM, DATA), (QUORUM, DATA, LOG)))
    features = Features(
        pairs,
        group=pairs,
        uses_leases=random.random() < 0.3,
        copy_rate=random.choice((0, 0, 1 << 17)),
        schedule=random.choice((Schedule.TRANSIENT, Schedule.PERSISTENT)),
        has_host_faults=random.random() < 0.5,
        reports_staleness=random.random() < 0.7,
        has_cluster=True,
        has_auto_failover=True,
        switches_failover=random.random() < 0.4,
        writes_through=random.random() < 0.4,
    )
    return _add_write_cache(_add_commits(features, seed), seed)


def add_change(features: Features, random: Random) -> Features:
    """Return ``features`` with a change of the configuration. A slow copy lets more faults interrupt it."""
    change = random.choice(tuple(Change))
    features = replace(features, change=change, copy_rate=random.choice((0, 1 << 17)))
    if change in (Change.JOIN_GROUP, Change.LEAVE_GROUP):  # the operator is busy with that
        group = (DATA,) if change is Change.JOIN_GROUP else (DATA, LOG)
        return replace(features, pairs=(DATA, LOG), group=group, has_operator=False)
    return features


def _draw_active_active(random: Random) -> Features:
    (schedule,) = random.choices(tuple(Schedule), weights=(28, 58, 10, 4, 0))
    pairs = random.choice(((DATA,), (DATA,), (DATA, LOG), (DATA, LOG), (DATA, QUORUM)))
    features = Features(
        pairs,
        group=pairs if random.random() < 0.6 else (),
        is_active_active=True,
        uses_leases=random.random() < 0.5,
        schedule=schedule,
        has_shims=random.random() < 0.2,
        has_host_faults=random.random() < 0.3,
        has_operator=random.random() < 0.4,
        fencing=Fencing(DATA, 1.0, 1.0) if random.random() < 0.4 else None,
    )
    if schedule is Schedule.FULL_LINK:
        return replace(features, pairs=(DATA, BULK), group=(), has_shims=False)
    if schedule is Schedule.PERSISTENT and random.random() < 0.15:
        copy_rate = random.choice((0, 1 << 16))  # a slow copy lets the source clear dirty bits before it is lost
        return replace(features, schedule=Schedule.INTERRUPTED_RESYNC, fencing=None, copy_rate=copy_rate)
    return features


def _draw_active_passive(random: Random) -> Features:
    fencing = Fencing(DATA, random.choice((0.02, 0.06)), random.choice((0.15, 0.5))) if random.random() < 0.3 else None
    force = random.choice((0.5, 1.0)) if random.random() < 0.3 else 0.0
    pairs: tuple[str, ...] = (QUORUM, DATA)
    group = () if fencing and random.random() < 0.5 else pairs
    if random.random() < 0.3:
        pairs = (QUORUM, DATA, LOG)
        group = random.choice(((DATA, LOG), pairs))
    power_loss_during_fetch = random.random() < 0.15
    copy_rate = 0 if LOG in pairs else random.choice((0, 0, 1 << 20, 1 << 18))
    exclusive = random.random()  # selects at most one of four features
    features = Features(
        pairs,
        group,
        fence=random.choice(tuple(FenceLevel)),
        copy_rate=1 << 16 if power_loss_during_fetch else copy_rate,
        schedule=Schedule.PERSISTENT if 0.4 < exclusive < 0.55 else Schedule.TRANSIENT,
        fencing=fencing,
        tardy=random.choice((0.02, 0.1, 0.3) if fencing else (0.0, 0.0, 0.02)),
        force=force,
        split_brain=random.choice((0.3, 1.0)) if force and not fencing and random.random() < 0.5 else 0.0,
        power_loss_during_fetch=power_loss_during_fetch,
        turned_back=exclusive < 0.3 and not (fencing or force or power_loss_during_fetch or LOG in pairs),
        new_login=0.05 if 0.65 < exclusive < 0.85 else 0.0,
        lossy=exclusive > 0.9 and not force and not power_loss_during_fetch,
    )
    if force and features.schedule is Schedule.TRANSIENT and random.random() < 0.3:
        return replace(features, schedule=Schedule.INTERRUPTED_RESYNC, force=1.0)
    return features
