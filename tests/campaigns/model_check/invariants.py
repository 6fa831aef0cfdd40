"""Invariants that must hold in every state, and those that must hold when the system is quiescent."""

from functools import partial

from storage_model.nexus import ITNexus
from storage_model.pair.record import MIRRORED_STATES, PairEpoch, PairRecord, Restart
from storage_model.pair.states import PairRole, PairState
from tests.campaigns.model_check.array_machine import SERIALS, DiskImage, View, is_host
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.wording import describe_epoch, describe_owner
from tests.campaigns.model_check.world import InvariantViolated, World

CHECKED = {
    "I1": "at most one value per epoch; a vote is never retracted, cast twice or sent before it is durable",
    "I2": "an array acts only on epochs that both have durably voted for; only the owner gets GOOD",
    "I3": "at most one valid owner at any instant; at most one host gets GOOD per epoch",
    "I4": "the owner reads the acknowledged writes, and in PAIR both replicas have them",
    "I5": "no write from an old epoch is applied to the S-VOL",
    "I9": "a consistency group commits atomically: all of its pairs or none",
    "I10": "an owner's P-VOL is never a stale or superseded replica; a replica promoted by one forced takeover"
    " is not demoted by another",
    "loser": "RESERVATION CONFLICT only after the local reservation is released; a rejected host is never the owner",
    "owner": "ownership belongs to the host: its new login has access as soon as the old session has ended",
    "A1": "a quorum disk without an owner is armed once it is in sync",
    "A2": "the disk is armed for hosts at both sites 4 s after the first reset, restart or end of the owner's session",
    "A3": "a disk with an owner is armed no earlier than A2 or A7 requires, and not after a win or a renewal",
    "A4": "arming needs equal replicas, and splits no data volume",
    "A5": "the owner can renew and write until another host wins",
    "A6": "a disk that has armed itself keeps mirroring, so I4 holds for its writes",
    "A7": "4 s after a paced renewal, a challenge arms the disk at once, unless a RESERVE or a new epoch has followed",
    "N1": "a takeover log, however old, marks only a replica that is stale",
    "N2": "a current takeover log marks an S-VOL that lacks writes, and fences a superseded P-VOL",
    "F1": "at most one array of a group with automatic failover acts alone, and it has every acknowledged write",
    "F2": "each change of the owner has both votes, or one vote and the arbiter",
    "F3": "after another host's win, no new RESERVE or write of an earlier owner gets GOOD until it wins again",
    "F4": "a withdrawn claim does not stay the owner, also at an array that acts alone",
    "F5": "an owner whose array continues loses the disk only by a release or the arming, not by a failed renewal",
    "F6": "the primaries of a group stay together",
    "F7": "after a single fault or a planned stop, one array continues, and its hosts can renew or win",
    "F8": "after GOOD for a PREEMPT, no new write of the preempted node gets GOOD at either array",
    "F9": "after GOOD for a win, no write of another host lands at the winner's array, or gets GOOD, until a later win",
    "R1": "after an unclean stop, a primary that has connected resumes without an operator",
    "S1": "at most one array of an active/active pair is standalone",
    "S2": "reads and writes of an active/active pair are linearizable",
    "S3": "after a single fault, one array of an active/active pair takes over",
    "S4": "once faults stop, mirroring resumes, the replicas are equal and no command is left waiting",
    "S5": "a host that got GOOD remains the only owner, unless its array fails or it does not renew after a reset",
    "S6": "no array is standalone while its peer would serve a read under a lease",
    "S7": "after a planned stop, the peer serves hosts without the witness",
    "S8": "while the link is up, every change of a pair record is durable",
    "W1": "a WWID has one history, unless an operator forced a takeover of a replica that was not known to be stale",
    "W2": "after a forced command, the witness stops one of two arrays that serve the same WWID",
    "rest": "when connected and quiescent, the arrays agree and nothing is in doubt or waiting; no internal errors",
}


class Checker:
    """Invariant checker. Results that depend only on the arrays are cached by their state numbers."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._state_results: dict[tuple[int, int, bool], str] = {}
        self._moved: dict[tuple[int, int, int], str] = {}

    def check_step(self, before: State, after: State) -> None:
        """Check the invariants on a transition, even to a known state. Raise ``InvariantViolated``."""
        for site, (old, new) in enumerate(zip(before.arrays, after.arrays, strict=True)):
            if old != new and before.restored == after.restored:
                self._check_move(site, old, new)

    def check_state(self, before: State, after: State) -> None:
        """Check the invariants on a newly found state. Raise ``InvariantViolated`` on a violation."""
        if before.arrays != after.arrays:
            self._check_both(after.arrays, restored=after.restored >= 0)
        if before.hosts != after.hosts or before.good != after.good:
            self._check_hosts(before, after)
        if before.arrays != after.arrays or before.possible != after.possible:
            self._check_reads(after)
        self._check_rest(after)

    def _check_move(self, site: int, before: int, after: int) -> None:
        key = site, before, after
        violation = self._moved.get(key)
        if violation is None:
            views = self._world.arrays[site].views
            violation = self._moved[key] = "" if before == after else _moved(site, views[before], views[after])
        if violation:
            raise InvariantViolated(violation)

    def _check_both(self, arrays: tuple[int, int], *, restored: bool) -> None:
        key = *arrays, restored
        violation = self._state_results.get(key)
        if violation is None:
            views = self._world.arrays[0].views[arrays[0]], self._world.arrays[1].views[arrays[1]]
            violation = self._state_results[key] = _both(*views, restored=restored)
        if violation:
            raise InvariantViolated(violation)

    def _check_hosts(self, before: State, after: State) -> None:
        for number in self._world.scope.hosts:
            errors = self._world.shim_view(after, number).errors
            if errors:
                raise InvariantViolated(f"shim {number + 1}: {errors[0]}")
        for epoch, number in set(after.good) - set(before.good):
            values = [self._world.view(after, site).image for site in (0, 1)]
            if not any(_won_by(image, epoch, number, self._world) for image in values):
                raise InvariantViolated(f"I2: host {number + 1} got GOOD for epoch {epoch}, which it does not own")

    def _check_reads(self, state: State) -> None:
        for site in (0, 1):
            view = self._world.view(state, site)
            if view.starting:
                continue  # no host can read here yet
            if view.owner is None and not (view.role is PairRole.P_VOL and view.records[0].state is PairState.PAIR):
                continue
            source = self._world.view(state, 1 - site) if view.fetches else view
            if source.content not in state.possible:
                raise InvariantViolated(
                    f"I4: the P-VOL at {'AB'[site]} returns {source.content}, but only {state.possible} may be"
                    f" read: an acknowledged write is lost"
                )

    def _check_rest(self, state: State) -> None:
        if any(state.frames) or not all(state.ends):
            return
        a, b = (self._world.view(state, site) for site in (0, 1))
        if not all(view.resting and view.pending_save is None for view in (a, b)):
            return
        if not (a.idle and b.idle):
            raise InvariantViolated("rest: an array is waiting although nothing is in flight")
        for host, number in zip(state.hosts, self._world.scope.hosts, strict=True):
            if host.commands or host.answers or self._world.shim_view(state, number).arbitrating:
                return
        for one, other in zip(a.records, b.records, strict=True):
            if _by_force(one, other):
                return
            if one.committed != other.committed or one.prepared or other.prepared:
                raise InvariantViolated(
                    "rest: the arrays are connected and quiescent, but disagree or have an epoch in doubt"
                )
            if one.state is not other.state:
                raise InvariantViolated(f"rest: {one.state.name} at A, {other.state.name} at B")
        if any(record.restart is Restart.UNCLEAN_STOP for record in (*a.records, *b.records)):
            raise InvariantViolated("R1: the arrays are connected and quiescent, but the primary is still fenced")
        contents = a.content, b.content, a.image.content, b.image.content
        if a.records[0].state is PairState.PAIR and len({*contents}) > 1:
            raise InvariantViolated(
                "I4: in PAIR and quiescent, A has {} and B {}, on their disks {} and {}".format(*contents)
            )
        owner = a.records[0].committed.owner
        for host, number in zip(state.hosts, self._world.scope.hosts, strict=True):
            owns = owner is not None and is_host(owner.nexus, number, self._world.scope.sites[number])
            if owns and host.heard in ("CONFLICT", "RELEASE"):
                raise InvariantViolated(f"loser: host {number + 1} owns the pair, but its last result was {host.heard}")


def _moved(site: int, before: View, after: View) -> str:
    """Return the violation in one array's transition, mainly of its durable record (I1), or the empty string."""
    name = "AB"[site]
    if after.errors:
        return f"rest: array {name}: {after.errors[0]}"
    if after.owner is not None and len([each for each in after.writers if _of_one_host(each, after.owner)]) > 1:
        return f"I3: {describe_owner(after.owner)} has access while its previous session is still writing"
    forced = any(record.committed.superseded for record in after.image.records)
    moves = map(partial(_record_moved, site, forced), before.image.records, after.image.records, strict=False)
    return next(filter(None, moves), "")


def _record_moved(site: int, forced: bool, old: PairRecord, new: PairRecord) -> str:
    name = "AB"[site]
    if new.committed.epoch < old.committed.epoch:
        return f"I1: array {name} lost a committed epoch"
    if new.committed.epoch == old.committed.epoch and new.committed != old.committed:
        return f"I1: array {name} changes the value of epoch {new.committed.epoch}"
    serial = SERIALS[site]
    if old.committed.superseded == serial and new.committed.role_at(serial) is PairRole.P_VOL:
        return f"I10: array {name} is superseded but becomes the P-VOL without being named as the resync source"
    knows = old.is_known_stale(serial) and old.committed.role_at(serial) is PairRole.S_VOL
    if knows and new.committed.superseded not in ("", serial):
        return f"I10: array {name} is known to be stale but is promoted without force"
    if old.committed.superseded == SERIALS[1 - site] and new.committed.superseded == serial:
        return f"I10: array {name}, promoted by a forced takeover, is superseded by {describe_epoch(new.committed)}"
    vote = old.prepared
    if vote is None:
        return ""
    is_overruled = new.committed.superseded == serial or new.state is PairState.SMPL
    if new.committed.epoch == vote.epoch and is_overruled:
        retained: PairEpoch | None = vote  # a forced takeover or delete committed that epoch without this array
    elif new.committed.epoch >= vote.epoch:
        retained = new.committed if new.committed.epoch == vote.epoch else vote
    else:
        retained = new.prepared
    if forced and vote.group and retained is None:
        return ""  # a forced takeover of another pair in the proposal voids the rest
    if retained != vote:
        now = "none" if retained is None else describe_epoch(retained)
        return f"I1: array {name} had voted for {describe_epoch(vote)}, and that vote becomes {now}"
    return ""


def _of_one_host(one: ITNexus, other: ITNexus) -> bool:
    return one.initiator_name == other.initiator_name


def _both(a: View, b: View, *, restored: bool) -> str:
    """Return the violation of I1 to I3 or I9 across both arrays, or the empty string.

    I2 is skipped if an array was ``restored`` from a backup, because that array has lost its votes.
    """
    for pair, (one, other) in enumerate(zip(a.image.records, b.image.records, strict=True)):
        if (
            one.committed.epoch == other.committed.epoch
            and one.committed != other.committed
            and not _by_force(one, other)
        ):
            return f"I1: conflicting commits: A {describe_epoch(one.committed)}; B {describe_epoch(other.committed)}"
        for site, mine in enumerate((a, b)):
            value = mine.records[pair].committed
            alone = mine.active_active is not None and value.state not in MIRRORED_STATES
            if value.superseded or alone or restored:
                continue  # committed unilaterally, by a forced takeover or the tiebreak winner
            for record, whose in (((one, other)[site], "its own"), ((one, other)[1 - site], "the other array's")):
                if not _voted(record, value):
                    return f"I2: array {'AB'[site]} acts on {describe_epoch(value)}, without {whose} durable vote"
    for voter, view in ((a, b), (b, a)):
        if _is_torn(voter.image.records, view.image.records):
            return "I9: an array has committed only part of a group proposal"
    left_behind = any(view.active_active is not None and view.active_active.alone for view in (a, b))
    if a.owner is not None and b.owner is not None and not left_behind:  # a fenced array serves no I/O: see S1, S2
        return f"I3: {describe_owner(a.owner)} and {describe_owner(b.owner)} are both valid"
    return ""


def _by_force(one: PairRecord, other: PairRecord) -> bool:
    """Return True if the epochs may differ (split brain): two takeovers or forced deletes have crossed."""
    superseded = {one.committed.superseded, other.committed.superseded}
    deleted = [one.state, other.state].count(PairState.SMPL)
    return superseded == set(SERIALS) or deleted + any(superseded) == 2


def _is_torn(votes: tuple[PairRecord, ...], records: tuple[PairRecord, ...]) -> bool:
    """Return True if a group proposal is prepared in ``votes`` but only partly committed or partly recorded."""
    if any(record.committed.superseded for record in (*votes, *records)):
        return False  # forced takeovers work pair by pair
    ballot = [index for index, record in enumerate(votes) if record.prepared is not None and record.prepared.group]
    passed = {records[index].committed.epoch >= _epoch_of_vote(votes[index]) for index in ballot}
    return len(ballot) == 1 or len(passed) > 1


def _epoch_of_vote(record: PairRecord) -> int:
    assert record.prepared is not None
    return record.prepared.epoch


def _voted(record: PairRecord, value: PairEpoch) -> bool:
    return value.epoch < record.committed.epoch or value in (record.committed, record.prepared)


def _won_by(image: DiskImage, epoch: int, number: int, world: World) -> bool:
    """Return True if the host owns ``epoch`` in this image, or if a later epoch has been committed since."""
    site = world.scope.sites[number]
    decided = image.record.committed
    owner = decided.owner
    owns = owner is not None and owner.serial == SERIALS[site] and is_host(owner.nexus, number, site)
    return decided.epoch > epoch or (decided.epoch == epoch and owns)
