"""Checker for I12: from its first PAIR on, each replica has or can restore an image of one point in time.

The check runs after each crash and power loss. It also runs on a copy of the disks, as if the power failed, after each
metadata transaction and before each flush ends. A group must be of one point in time across its volumes, unless one of
its pairs was changed alone since they were last in PAIR.

A replica is exempt, until it reaches PAIR or becomes the source, only if:

- it is unpaired, or has not completed its initial copy;
- its disk was replaced or restored from a backup, has lost writes, or is recorded as rolled back;
- its array's storage has been full, failing or stalled, and the array has dropped the resync image and reports that;
- an operator has accepted its inconsistent data, with `--incomplete`, a forced resync or a writable split.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations
from math import inf
from random import Random

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairState, Side
from storage_model.volume import VolumeError
from tests.campaigns.simulation.arrays import REGIONS, SimulatedArray
from tests.campaigns.simulation.disks import BLOCK, list_numbers
from tests.campaigns.simulation.features import BULK
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.recovery import read_image
from tests.campaigns.simulation.write_order import Contents, WriteOrder

_CHECKED_SHARE = 0.1
"""The share of the steps that are checked while an array has no resync image."""


def _truncate(pair: str, values: Sequence[int]) -> tuple[int, ...]:
    """Return the write numbers within the initial size. An added range differs until the pair has grown."""
    return tuple(values[: REGIONS[pair] * REGION_BYTES // BLOCK])


@dataclass(eq=False)
class _Replica:
    """The checker's knowledge of one replica. ``record`` is the durable one."""

    array: SimulatedArray
    pair: str
    record: PairRecord = field(default_factory=PairRecord)
    has_been_in_pair: bool = False
    is_exempt: bool = True
    is_incomplete_accepted: bool = False
    fault_count: int = 0
    """The array's number of storage faults when the replica last reached PAIR without lost writes."""
    imaged: tuple[int, ...] = ()
    """The durable contents at ``imaged_at``, when the replica last went from having no resync image to having one."""
    imaged_at: float = 0.0

    @property
    def is_source(self) -> bool:
        committed = self.record.committed
        return committed.source is (Side.P_VOL if committed.p_serial == self.array.serial else Side.S_VOL)

    @property
    def is_consistent(self) -> bool:
        """Whether the record claims that the volume itself is usable."""
        record = self.record
        return not record.is_restoring and (record.state is PairState.SMPL or record.was_in_sync or self.is_source)

    @property
    def durable_numbers(self) -> tuple[int, ...]:
        return _truncate(self.pair, self.array.disk.volumes[self.pair].durable_numbers)

    @property
    def has_had_fault(self) -> bool:
        return self.array.storage_fault_count != self.fault_count


class Images:
    """The checker. ``random`` selects the results of the assumed power losses, so that they do not change the run."""

    def __init__(self, journal: Journal, arrays: Sequence[SimulatedArray], order: WriteOrder, random: Random) -> None:
        self._journal = journal
        self._order = order
        self._random = random
        features = arrays[0].features
        pairs = [pair for pair in features.pairs if pair != BULK]
        self._group = [pair for pair in features.data_pairs if pair in features.group]
        self._replicas = {array.name: {pair: _Replica(array, pair) for pair in pairs} for array in arrays}
        self._since = dict.fromkeys(pairs, 0.0)
        """By pair, the time at which an exempt replica last became the source. Earlier writes are not examined."""
        self._together_since = dict.fromkeys(self._replicas, inf)
        """By array, the time since which no pair of the group was changed alone. Infinite until they are in PAIR."""
        self.overwriting: Callable[[SimulatedArray], None] = lambda array: None
        """Called before each write to an replica that is being resynced, except in its initial copy."""
        self.restoring: Callable[[SimulatedArray], None] = lambda array: None
        """Called when a forced takeover that restores a resync image has been committed."""
        self.checked: Callable[[SimulatedArray], None] = lambda array: None
        """Called after each check, for other checks that assume a power loss."""
        for array in arrays:
            array.disk.applying = partial(self._on_applying, array)
            array.disk.stepped = partial(self._on_step, array)
            array.state.stepped = partial(self._on_saved, array)
            array.crashed = partial(self.check, array)

    # ------------------------------------------------------------------------------------------------------- exemptions

    def on_disk_replaced(self, array: SimulatedArray) -> None:
        for pair, replica in self._replicas[array.name].items():
            replica.record = array.state.records.get(pair, PairRecord())
            self._exempt(replica, "disk replaced")

    def accept_incomplete(self, array_name: str) -> None:
        """Register an operator's ``takeover --incomplete``."""
        for replica in self._replicas[array_name].values():
            replica.is_incomplete_accepted = True

    def on_group_left(self, pair: str) -> None:
        self._group.remove(pair)

    def _exempt(self, replica: _Replica, reason: str) -> None:
        if not replica.is_exempt:
            self._journal.note(replica.array.name, replica.pair, "needs no image:", reason)
            self._journal.outcomes[f"no image: {reason}"] += 1
        replica.is_exempt = True
        replica.imaged = ()
        if replica.pair in self._group:
            self._separate_group()

    def _separate_group(self) -> None:
        self._together_since = dict.fromkeys(self._replicas, inf)

    def _find_exemption(self, replica: _Replica, before: PairRecord, was_consistent: bool) -> str:
        """Return the reason why the replica needs no image after its record has changed, or ""."""
        record = replica.record
        serial = replica.array.serial
        if record.state is PairState.SMPL:
            return "pair deleted"
        if serial in record.quarantined:
            return "rolled back"
        if replica.has_had_fault and serial in record.disk_failed:
            return "writes lost"
        if replica.has_had_fault and record.image_problem:
            return "dropped after a fault"
        if record.is_s_vol_writable and not replica.is_consistent:
            return "accepted by the operator"
        if replica.is_consistent and not was_consistent and record.committed != before.committed:
            is_forced_resync = record.state is PairState.COPY and record.committed.is_forced
            return "accepted by the operator" if is_forced_resync or replica.is_incomplete_accepted else ""
        return ""

    # ----------------------------------------------------------------------------------------------------------- events

    def _on_applying(self, array: SimulatedArray, pair: str, data: bytes) -> None:
        if (replica := self._replicas[array.name].get(pair)) is None:
            return
        for value in list_numbers(data):
            self._order.on_applied(value, partial(self._read_history, array, pair))
        if replica.record.state is PairState.COPY and not replica.is_consistent and replica.has_been_in_pair:
            self.overwriting(array)

    def _read_history(self, array: SimulatedArray, pair: str) -> Contents:
        """Return the durable contents that hosts see at an array. During a resync, they are those of the source."""
        history = {}
        for each in self._group if pair in self._group else (pair,):
            source = self._replicas[array.name if self._replicas[array.name][each].is_consistent else array.peer][each]
            if volume := source.array.disk.volumes.get(each):
                history[each] = _truncate(each, volume.durable_numbers)
        return history

    def _on_saved(self, array: SimulatedArray) -> None:
        replicas = self._replicas[array.name]
        group = [replicas[pair] for pair in self._group]
        epochs = [each.record.committed for each in group]
        for replica in replicas.values():
            if (record := array.state.records.get(replica.pair, replica.record)) is not replica.record:
                self._follow(replica, record)
        if len({each.record.committed == epoch for each, epoch in zip(group, epochs, strict=True)}) > 1:
            self._separate_group()
        is_in_pair = all(each.record.state is PairState.PAIR and not each.is_exempt for each in group)
        if is_in_pair and len({each.record.committed.p_serial for each in group}) == 1:
            self._together_since[array.name] = min(self._together_since[array.name], self._journal.clock())
        self._on_step(array)

    def _follow(self, replica: _Replica, record: PairRecord) -> None:
        """Take note of a record that has become durable."""
        array = replica.array
        now = self._journal.clock()
        before = replica.record
        was_consistent = replica.is_consistent
        replica.record = record
        is_new_epoch = record.committed != before.committed
        if reason := self._find_exemption(replica, before, was_consistent):
            self._exempt(replica, reason)
        if record.state is PairState.PAIR and before.state in (PairState.SMPL, PairState.COPY):
            replica.is_exempt = replica.is_incomplete_accepted = False
            replica.has_been_in_pair = True
            if not array.disk.volumes[replica.pair].has_lost_writes:  # a flush can fail while PAIR is being saved
                replica.fault_count = array.storage_fault_count
        elif replica.is_exempt and is_new_epoch and record.state is PairState.COPY and replica.is_source:
            replica.is_exempt = False
            self._since[replica.pair] = now
        if record.image and record.image != before.image and was_consistent:
            replica.imaged = replica.durable_numbers
            replica.imaged_at = now
        if record.is_restoring and not before.is_restoring:
            if record.committed.wwid and record.committed.wwid == before.committed.wwid:
                self._journal.violated(
                    Invariant.POINT_IN_TIME,
                    f"I12: {array.name} restores the image of {replica.pair}, but keeps its WWID",
                )
            self.restoring(array)
        elif before.is_restoring and not is_new_epoch and replica.is_consistent and not replica.is_exempt:
            self._journal.outcomes["image restored"] += 1
            self._check_age(replica, "the restored volume", replica.durable_numbers)

    def _on_step(self, array: SimulatedArray) -> None:
        replicas = self._replicas[array.name].values()
        is_quiet = all(each.is_exempt or (each.is_consistent and not each.record.image) for each in replicas)
        if not is_quiet or self._random.random() < _CHECKED_SHARE:
            self.check(array)

    # ----------------------------------------------------------------------------------------------------------- checks

    def check(self, array: SimulatedArray) -> None:
        """Check what the array could recover if it lost power now."""
        replicas = self._replicas[array.name]
        # A takeover restores an image if any pair that names it is inconsistent.
        needed = {each.record.image for each in replicas.values() if not each.is_consistent}
        contents = {}
        for pair, replica in replicas.items():
            if not replica.is_exempt and (values := self._recover(replica, needed - {0})):
                contents[pair] = values
        self._check_group(array, "the group", contents)
        self.checked(array)

    def check_snapshot(self, array: SimulatedArray, contents: Contents) -> None:
        """Check that an operator's new snapshot is of one point in time."""
        contents = {pair: _truncate(pair, values) for pair, values in contents.items()}
        for pair, values in contents.items():
            if not (replica := self._replicas[array.name][pair]).is_exempt:
                self._check_order(replica, "a snapshot", values)
        self._check_group(array, "a snapshot of the group", contents)

    def _check_group(self, array: SimulatedArray, what: str, contents: Contents) -> None:
        since = max((self._together_since[array.name], *(self._since[pair] for pair in self._group)))
        if since < inf:
            for pair, other in permutations([pair for pair in self._group if pair in contents], 2):
                self._require(array, what, self._order.find_missing(contents, pair, other, since))

    def _recover(self, replica: _Replica, needed: set[int]) -> tuple[int, ...]:
        """Check and return the contents that a takeover would serve, or return () if the replica has become exempt."""
        array = replica.array
        pair = replica.pair
        number = replica.record.image
        self._journal.outcomes["image checked"] += 1
        data = array.disk.volumes[pair].sample(self._random)
        values = _truncate(pair, list_numbers(data))
        if replica.is_consistent:
            self._check_order(replica, "the volume", values)
        elif not number:
            problem = replica.record.image_problem or "no reason is reported"
            self._journal.violated(
                Invariant.POINT_IN_TIME,
                f"I12: {pair} at {array.name} is inconsistent and has no resync image: {problem}",
            )
        if number not in needed:
            return values
        try:
            values = _truncate(pair, list_numbers(read_image(array, pair, number, data, self._random)))
        except VolumeError as error:
            if not replica.has_had_fault:
                self._journal.violated(
                    Invariant.POINT_IN_TIME, f"I12: the resync image of {pair} at {array.name} is lost: {error}"
                )
            self._exempt(replica, "dropped after a fault")
            return ()
        self._check_order(replica, "the resync image", values)
        self._check_age(replica, "the resync image", values)
        return values

    def _check_order(self, replica: _Replica, what: str, values: Sequence[int]) -> None:
        pair = replica.pair
        self._require(replica.array, what, self._order.find_missing({pair: values}, pair, pair, self._since[pair]))

    def _check_age(self, replica: _Replica, what: str, values: tuple[int, ...]) -> None:
        """Check that ``values`` are the replica's contents from before the first attempt to resync it."""
        if replica.imaged and (change := self._order.find_change(values, replica.imaged, replica.imaged_at)):
            self._journal.violated(
                Invariant.POINT_IN_TIME, f"I12: {what} of {replica.pair} at {replica.array.name} has changed: {change}"
            )

    def _require(self, array: SimulatedArray, what: str, problem: str) -> None:
        if problem:
            self._journal.violated(
                Invariant.POINT_IN_TIME, f"I12: {what} at {array.name} is not of one point in time: {problem}"
            )
