"""An operator who creates and deletes snapshots at both arrays, and the checker for those snapshots.

They share their chains of side files with the resync images. A valid snapshot must be of one point in time, and must
have the same contents after any power loss. It may be lost only after a fault of its array's storage.
"""

import asyncio
from contextlib import suppress
from itertools import count, groupby
from random import Random

from storage_model.errors import UserError
from storage_model.snapshot import SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.snapshot_operations import create_snapshot, delete_snapshot
from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.disks import list_numbers
from tests.campaigns.simulation.features import DATA
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.recovery import read_image
from tests.campaigns.simulation.sites import SimulatedSites

_MAX_COMMANDS = 12
_MAX_SNAPSHOTS = 2


class UserSnapshots:
    """The operator and the checker. Commands may overlap, because each runs in the background."""

    def __init__(self, sites: SimulatedSites, seed: int) -> None:
        self._sites = sites
        self._random = Random(f"snapshots of {seed}")
        self._scope = "group" if DATA in sites.features.group else DATA
        self._names = (f"snapshot-{number}" for number in count(1))
        self._contents: dict[tuple[str, str], tuple[int, ...]] = {}  # by snapshot name and volume
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._sites.images.checked = self._check
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        for _ in range(_MAX_COMMANDS):
            await asyncio.sleep(0.7 * self._random.expovariate(1.0))
            self._random.choice(self._sites.arrays).run_in_array(self._run_command)

    async def _run_command(self, array: Array) -> None:
        records = array.snapshots.table.list_records(volume=DATA)
        names = [each.name for each in records if each.kind is SnapshotKind.USER]
        with suppress(UserError, VolumeError):
            if len(names) > self._random.randrange(_MAX_SNAPSHOTS):
                await delete_snapshot(array, self._scope, self._random.choice(names))
                self._sites.journal.outcomes["snapshot deleted"] += 1
            else:
                await create_snapshot(array, self._scope, next(self._names))
                self._sites.journal.outcomes["snapshot created"] += 1

    def _check(self, array: SimulatedArray) -> None:
        states = SnapshotState.VALID, SnapshotState.INVALID
        records = [each for each in array.state.snapshots if each.kind is SnapshotKind.USER and each.state in states]
        for name, snapshot in groupby(sorted(records, key=lambda each: each.name), lambda each: each.name):
            contents = {each.volume: values for each in snapshot if (values := self._read(array, each))}
            if any((name, volume) not in self._contents for volume in contents):
                self._sites.images.check_snapshot(array, contents)
            for volume, values in contents.items():
                if self._contents.setdefault((name, volume), values) != values:
                    self._sites.journal.violated(
                        Invariant.STABLE_SNAPSHOTS, f"{name} of {volume} at {array.name} has changed"
                    )

    def _read(self, array: SimulatedArray, record: SnapshotRecord) -> tuple[int, ...]:
        data = array.disk.volumes[record.volume].sample(self._random)
        try:
            return list_numbers(read_image(array, record.volume, record.number, data, self._random))
        except VolumeError as error:
            if array.storage_fault_count <= array.side_files.shortage_count:  # a full disk is no excuse
                self._sites.journal.violated(
                    Invariant.STABLE_SNAPSHOTS, f"{record.name} of {record.volume} at {array.name} is lost: {error}"
                )
            return ()
