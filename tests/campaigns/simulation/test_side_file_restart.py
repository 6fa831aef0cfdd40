"""The loading of a side file after a kill, on a simulated disk that treats a failed flush as Linux does."""

from random import Random
from typing import cast
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import MediumFailure
from target.snapshots.side_file import SideFile, side_file_bytes
from target.volume import Volume
from tests.campaigns.simulation.disks import Disk
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.side_files import SideFileDisk, SimulatedSideFile

pytestmark = pytest.mark.sample("none")


async def test_cached_bit_becomes_durable_although_the_first_start_could_not_flush_it() -> None:
    storage = SideFileDisk(Disk(Random(1), Journal()))
    file = SimulatedSideFile(storage, bytes(side_file_bytes(REGION_BYTES)))
    record = SnapshotRecord(1, "data", "data", "image", SnapshotKind.RESYNC, SnapshotState.VALID, 0.0, REGION_BYTES)
    killed, failed, restarted, rebooted = (SideFile(cast(Volume, file), record) for _ in range(4))
    await killed.format()
    with patch.object(file, "flush"):
        await killed.store({0: bytes(REGION_BYTES)})

    storage.error_rate = 1.0
    with patch.object(file, "sample", return_value=file.durable), pytest.raises(MediumFailure):
        await failed.load()
    storage.error_rate = 0.0
    file.reopen()
    await restarted.load()

    file.lose_cache()
    await rebooted.load()
    assert 0 in restarted and 0 in rebooted
