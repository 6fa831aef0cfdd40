"""The record changes of different volumes share transactions of the catalog."""

import asyncio
from collections.abc import Sequence

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotRecord
from target.snapshots.array_snapshots import ArraySnapshots
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power

pytestmark = pytest.mark.sample("one case")

VOLUMES = "abcdefgh"


class SteppedCatalog(FakeCatalog):
    """A catalog whose transactions are durable at once, but return only when the test sets their events."""

    def __init__(self) -> None:
        super().__init__(Power(0))
        self.transactions: asyncio.Queue[tuple[set[str], asyncio.Event]] = asyncio.Queue()
        self.is_stepped = False

    async def save_snapshots(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord]) -> None:
        await super().save_snapshots(changed, removed)
        if self.is_stepped:
            self.transactions.put_nowait(({each.volume for each in (*changed, *removed)}, done := asyncio.Event()))
            await done.wait()


@pytest.mark.parametrize("cancelled", ["", "b", "c"], ids=["none", "the saving task", "a waiting task"])
async def test_waiting_changes_share_a_transaction_and_a_cancelled_one_is_undone(cancelled: str) -> None:
    catalog = SteppedCatalog()
    snapshots = ArraySnapshots(catalog, lambda: 0.0, lambda _: asyncio.sleep(0))
    for name in VOLUMES:
        await snapshots.attach(name, FakeDisk(REGION_BYTES), FakeSideFiles(Power(0)))
        await snapshots.create([name], name, "1")
        await snapshots.detach(name)
    catalog.is_stepped = True
    tasks = {name: asyncio.create_task(snapshots.table.forget(name)) for name in VOLUMES}
    (await catalog.transactions.get())[1].set()
    volumes, done = await catalog.transactions.get()
    assert volumes == set(VOLUMES[1:])
    catalog.is_stepped = False
    if cancelled:
        tasks.pop(cancelled).cancel()
    done.set()
    await asyncio.gather(*tasks.values())
    await snapshots.table.undo_failed_saves()
    assert catalog.load_snapshots() == snapshots.table.list_records()
    assert [each.volume for each in snapshots.table.list_records()] == list(cancelled)
