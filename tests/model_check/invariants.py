"""What must hold in every state, and what must hold when nothing is under way any more."""

from functools import partial

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairRole, PairState
from tests.model_check.array_machine import SERIALS, DiskImage, View, is_host
from tests.model_check.state import State
from tests.model_check.wording import epoch_words, owner_words
from tests.model_check.world import Broken, World

CHECKED = {
    "I1": "at most one value per epoch, no vote taken back or given twice, none told before it is durable",
    "I2": "what an array acts on as decided is durably voted for by both; GOOD only to its owner",
    "I3": "at most one valid owner at any instant; GOOD for one epoch to one host at most",
    "I4": "an acknowledged write is what the owner reads, and on both media in PAIR",
    "I5": "no write of a past epoch lands on the S-VOL",
    "I9": "a group decides as a unit: all of its pairs or none",
    "I10": "the P-VOL of an owner is never a copy that lacks acknowledged writes, nor one that a takeover left"
    " behind; who was promoted by an operator is not demoted by another one's takeover",
    "loser": "RESERVATION CONFLICT only after the local reservation was given back; no owner that was refused",
    "owner": "the owner is a host: it is let in by a new login too, as soon as the old one is over",
    "S1": "of a stretched pair one array at most goes on alone",
    "S2": "what its hosts read, and are told of their writes, could come of one disk",
    "S3": "after one fault some array goes on with it",
    "S4": "when nothing fails any more it mirrors again, the copies are equal and nobody waits",
    "S5": "an owner that was told GOOD is not forgotten, unless the other array had to go on without its own",
    "S6": "no array goes on alone while the other one would answer a read by its lease",
    "rest": "connected and at rest: both arrays agree, nothing is in doubt, nobody waits; no internal error anywhere",
}


class Checker:
    """Judges each step; what concerns the arrays alone is judged once per pair of their states."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._judged: dict[tuple[int, int, bool], str] = {}
        self._moved: dict[tuple[int, int, int], str] = {}

    def check_step(self, before: State, after: State) -> None:
        """What a step must not do, wherever it leads. Raises Broken."""
        for site, (old, new) in enumerate(zip(before.arrays, after.arrays, strict=True)):
            if old != new and before.restored == after.restored:
                self._check_move(site, old, new)

    def check_state(self, before: State, after: State) -> None:
        """What must hold in a state that was not seen yet. Raises Broken."""
        if before.arrays != after.arrays:
            self._check_both(after.arrays, restored=after.restored >= 0)
        if before.hosts != after.hosts or before.good != after.good:
            self._check_hosts(before, after)
        if before.arrays != after.arrays or before.possible != after.possible:
            self._check_reads(after)
        self._check_rest(after)

    def _check_move(self, site: int, before: int, after: int) -> None:
        key = site, before, after
        words = self._moved.get(key)
        if words is None:
            views = self._world.arrays[site].views
            words = self._moved[key] = "" if before == after else _moved(site, views[before], views[after])
        if words:
            raise Broken(words)

    def _check_both(self, arrays: tuple[int, int], *, restored: bool) -> None:
        key = *arrays, restored
        words = self._judged.get(key)
        if words is None:
            views = self._world.arrays[0].views[arrays[0]], self._world.arrays[1].views[arrays[1]]
            words = self._judged[key] = _both(*views, restored=restored)
        if words:
            raise Broken(words)

    def _check_hosts(self, before: State, after: State) -> None:
        for number in self._world.scope.hosts:
            errors = self._world.shim_view(after, number).errors
            if errors:
                raise Broken(f"shim {number + 1}: {errors[0]}")
        for epoch, number in set(after.good) - set(before.good):
            values = [self._world.view(after, site).image for site in (0, 1)]
            if not any(_won_by(image, epoch, number, self._world) for image in values):
                raise Broken(f"I2: host {number + 1} is told GOOD for epoch {epoch}, which it does not own")

    def _check_reads(self, state: State) -> None:
        for site in (0, 1):
            view = self._world.view(state, site)
            if view.starting:
                continue  # nobody reads there
            if view.owner is None and not (view.role is PairRole.P_VOL and view.records[0].state is PairState.PAIR):
                continue
            source = self._world.view(state, 1 - site) if view.fetches else view
            if source.content not in state.possible:
                raise Broken(
                    f"I4: the P-VOL at {'AB'[site]} gives {source.content}, and only {state.possible} may be"
                    f" read: an acknowledged write is lost"
                )

    def _check_rest(self, state: State) -> None:
        if any(state.frames) or not all(state.ends):
            return
        a, b = (self._world.view(state, site) for site in (0, 1))
        if not all(view.resting and view.pending_save is None for view in (a, b)):
            return
        if not (a.idle and b.idle):
            raise Broken("rest: an array waits, and there is nothing under way that it could wait for")
        for host, number in zip(state.hosts, self._world.scope.hosts, strict=True):
            if host.commands or host.answers or self._world.shim_view(state, number).arbitrating:
                return
        for one, other in zip(a.records, b.records, strict=True):
            if _by_force(one, other):
                return
            if one.committed != other.committed or one.prepared or other.prepared:
                raise Broken("rest: at rest and connected, the arrays do not agree, or an epoch is in doubt")
            if one.state is not other.state:
                raise Broken(f"rest: {one.state.name} at A, {other.state.name} at B")
        contents = a.content, b.content, a.image.content, b.image.content
        if a.records[0].state is PairState.PAIR and len({*contents}) > 1:
            raise Broken("I4: in PAIR and at rest, A has {} and B {}, on their disks {} and {}".format(*contents))
        owner = a.records[0].committed.owner
        for host, number in zip(state.hosts, self._world.scope.hosts, strict=True):
            owns = owner is not None and is_host(owner.nexus, number, self._world.scope.sites[number])
            if owns and host.heard in ("CONFLICT", "RELEASE"):
                raise Broken(f"loser: host {number + 1} owns the pair at rest, and heard {host.heard} last")


def _moved(site: int, before: View, after: View) -> str:
    """I1, for one array: what may become of its durable record."""
    name = "AB"[site]
    if after.errors:
        return f"rest: array {name}: {after.errors[0]}"
    if after.owner is not None and len([each for each in after.writers if _of_one_host(each, after.owner)]) > 1:
        return f"I3: {owner_words(after.owner)} is let in while the session that it had before still writes"
    forced = any(record.committed.superseded for record in after.image.records)
    moves = map(partial(_record_moved, site, forced), before.image.records, after.image.records)
    return next(filter(None, moves), "")


def _record_moved(site: int, forced: bool, old: PairRecord, new: PairRecord) -> str:
    name = "AB"[site]
    if new.committed.epoch < old.committed.epoch:
        return f"I1: array {name} forgets a decided epoch"
    if new.committed.epoch == old.committed.epoch and new.committed != old.committed:
        return f"I1: array {name} changes the value of epoch {new.committed.epoch}"
    serial = SERIALS[site]
    if old.committed.superseded == serial and new.committed.role_at(serial) is PairRole.P_VOL:
        return f"I10: array {name} is outdated and becomes the P-VOL, which no operator named good"
    knows = SERIALS[1 - site] in old.ahead and old.committed.role_at(serial) is PairRole.S_VOL
    if knows and new.committed.superseded not in ("", serial):
        return f"I10: array {name} knows that it is behind, and is promoted without a second word"
    if old.committed.superseded == SERIALS[1 - site] and new.committed.superseded == serial:
        return f"I10: array {name}, promoted by its operator, is left behind by {epoch_words(new.committed)}"
    vote = old.prepared
    if vote is None:
        return ""
    if new.committed.epoch == vote.epoch and new.committed.superseded == serial:
        kept: PairEpoch | None = vote  # an operator has decided that epoch in place of this array
    elif new.committed.epoch >= vote.epoch:
        kept = new.committed if new.committed.epoch == vote.epoch else vote
    else:
        kept = new.prepared
    if forced and vote.group and kept is None:
        return ""  # another pair of that ballot was taken over by force: what is left of it is void
    if kept != vote:
        now = "none" if kept is None else epoch_words(kept)
        return f"I1: array {name} had voted for {epoch_words(vote)}, and that vote becomes {now}"
    return ""


def _of_one_host(one: ITNexus, other: ITNexus) -> bool:
    return one.initiator_name == other.initiator_name


def _both(a: View, b: View, *, restored: bool) -> str:
    """I1 to I3 and I9, for both arrays at one instant. Who was ``restored`` has no votes any more."""
    for pair, (one, other) in enumerate(zip(a.image.records, b.image.records, strict=True)):
        if (
            one.committed.epoch == other.committed.epoch
            and one.committed != other.committed
            and not _by_force(one, other)
        ):
            return (
                f"I1: two values of one epoch: {epoch_words(one.committed)} at A, {epoch_words(other.committed)} at B"
            )
        for site, mine in enumerate((a, b)):
            value = mine.records[pair].committed
            alone = mine.stretched is not None and value.state is PairState.PSUE
            if value.superseded or alone or restored:
                continue  # decided in place of the other array, by an operator or by whom the witness has named
            for record, who in (((one, other)[site], "its own"), ((one, other)[1 - site], "the other array's")):
                if not _voted(record, value):
                    return f"I2: array {'AB'[site]} acts on {epoch_words(value)}, without {who} durable vote"
    for voter, view in ((a, b), (b, a)):
        if _is_torn(voter.image.records, view.image.records):
            return "I9: of what was voted for as one, an array has decided a part"
    left_behind = any(view.stretched is not None and view.stretched.alone for view in (a, b))
    if a.owner is not None and b.owner is not None and not left_behind:  # there nobody is answered any more: see S1, S2
        return f"I3: {owner_words(a.owner)} and {owner_words(b.owner)} are both valid"
    return ""


def _by_force(one: PairRecord, other: PairRecord) -> bool:
    """Operators have promoted both: they stay apart, and their epochs with them."""
    return {one.committed.superseded, other.committed.superseded} == set(SERIALS)


def _is_torn(votes: tuple[PairRecord, ...], records: tuple[PairRecord, ...]) -> bool:
    """An open vote for several pairs, of which the other array, or this one, has decided one and not all."""
    if any(record.committed.superseded for record in (*votes, *records)):
        return False  # by force, pair by pair
    ballot = [place for place, record in enumerate(votes) if record.prepared is not None and record.prepared.group]
    passed = {records[place].committed.epoch >= _epoch_of_vote(votes[place]) for place in ballot}
    return len(ballot) == 1 or len(passed) > 1


def _epoch_of_vote(record: PairRecord) -> int:
    assert record.prepared is not None
    return record.prepared.epoch


def _voted(record: PairRecord, value: PairEpoch) -> bool:
    return value.epoch < record.committed.epoch or value in (record.committed, record.prepared)


def _won_by(image: DiskImage, epoch: int, number: int, world: World) -> bool:
    """True also if it is history already: the array was asked, and answered, while it held."""
    site = world.scope.sites[number]
    decided = image.record.committed
    owner = decided.owner
    owns = owner is not None and owner.serial == SERIALS[site] and is_host(owner.nexus, number, site)
    return decided.epoch > epoch or (decided.epoch == epoch and owns)
