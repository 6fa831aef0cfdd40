"""A vault's files under damage, deletions and crashes."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from unittest.mock import patch

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import MediumFailure, VolumeError
from target.backup.data_path import copier
from target.backup.data_path.copier import Copier
from target.backup.data_path.transfer import download
from target.backup.model.policy import MAX_HOLDS, Rules
from target.backup.model.protocol import (
    BEGIN,
    COMMIT,
    HOLD,
    RELEASE,
    WRITE,
    BeginRequest,
    HoldRequest,
    PointRequest,
    RecoveryPoint,
    ReleaseRequest,
    WriteRequest,
)
from target.backup.vault import scrub
from target.backup.vault.scrub import Scrubber
from target.catalog.periods import DAY_SECONDS
from target.catalog.retention import Retention
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import SIZE_BYTES
from tests.support.vault_bench import SHAPE, SMALL_NODE_BYTES, VaultBench, as_image, count_slots, count_used, scale_down
from tests.support.virtual_time import until_idle

pytestmark = pytest.mark.sample("one case")

_CHANGES = ((1, 2, 3), (0,), (0, 1), (0,))
"""The regions that change before each point. All points share the regions 2 and 3, and the last two the region 1."""
_REGION_2 = {"v": ((2 * REGION_BYTES, REGION_BYTES),)}


def fill(point: int, region: int) -> bytes:
    return bytes([16 * point + region + 16]) * REGION_BYTES


class History(VaultBench):
    """A vault with four ``points``, and the ``data`` of each by its ID."""

    async def fill(self, seed: int = 0) -> History:
        await self.start(seed)
        self.data: dict[str, bytes] = {}
        self.points = [await self.change(number, *regions) for number, regions in enumerate(_CHANGES)]
        await until_idle()
        return self

    async def change(self, number: int, *regions: int) -> RecoveryPoint:
        for region in regions:
            await self.source.volume.write(region * REGION_BYTES, fill(number, region))
        point = await self.back_up()
        self.data[point.id] = self.source.disk.contents()
        return point

    def rot(self, data: bytes) -> None:
        (file,) = (each for each in self.files.contents.values() if data in each)
        file[file.index(data) + 100] ^= 1

    def list_manifests(self, point: RecoveryPoint) -> list[bytearray]:
        return [data for path, data in self.files.contents.items() if f"{point.point.replace(':', '_')}." in path]

    async def check_exact(self) -> None:
        for point in await self.verify():
            assert not point.problem and await self.restore(point) == self.data[point.id]

    async def check_no_leak(self) -> None:
        await until_idle()
        stored = count_slots(self.files.contents, ".data"), count_slots(self.files.contents, ".map-b", SMALL_NODE_BYTES)
        assert stored == await count_used(self.vault, "v")


@pytest.fixture(autouse=True)
def small_trees() -> Iterator[None]:
    with scale_down(), patch.object(copier, "BATCH_REGIONS", 2):
        yield


@pytest.fixture
async def history() -> AsyncIterator[History]:
    yield (history := await History().fill())
    await history.vault.stop()


async def test_full_comparison_reads_no_data_at_the_vault(history: History) -> None:
    await history.restart()
    await history.source.start()
    history.files.read_paths.clear()
    assert (await history.back_up()).sent_bytes == 0
    assert not any(each.endswith(".data") for each in history.files.read_paths)


async def test_scrub_reads_shared_data_once(history: History) -> None:
    history.files.read_paths.clear()
    await history.verify()
    assert sum(each.endswith(".data") for each in history.files.read_paths) == (await count_used(history.vault, "v"))[0]


async def test_damage_is_listed_durably_for_exactly_the_points_that_share_it(history: History) -> None:
    history.rot(fill(2, 1))
    with pytest.raises(UserError, match=r"is damaged.* 64.0 KiB, in the blocks 128-255.*--accept"):
        await history.restore(history.points[-1])
    await history.restart()
    assert [bool(each.problem) for each in await history.list_points()] == [False, False, True, True]


async def test_scheduled_scrub_finds_damage_after_a_week_and_is_not_repeated_after_a_restart(history: History) -> None:
    async def count_reads(days: int) -> int:
        history.clock = partial(float, history.points[0].created_at + days * 86400)
        await history.restart()
        history.files.read_paths.clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(Scrubber(history.vault, history.clock).run(), 3 * scrub.POLL_SECONDS)
        return len(history.files.read_paths)

    history.rot(fill(0, 2))
    assert [bool(await count_reads(days)) for days in (6, 8, 14)] == [False, True, False]
    assert [each.damaged for each in await history.list_points()] == [_REGION_2] * 4


async def test_expiry_of_the_first_point_does_not_postpone_the_first_scrub(history: History) -> None:
    history.vault.rules = Rules(Retention(last=1))
    await history.vault.expire("v")
    await until_idle()
    await history.restart()
    assert history.vault.find_last_scrub("v") == history.points[0].created_at


async def test_confirmed_restore_returns_everything_but_the_damaged_region(history: History) -> None:
    history.rot(fill(0, 2))
    history.files.is_exhausted = True
    for point in history.points:
        data, restored = await history.salvage(point)
        assert data == history.data[point.id].replace(fill(0, 2), bytes(REGION_BYTES))
        assert restored.damaged == _REGION_2


async def test_restore_keeps_a_damaged_region_that_its_target_still_has(history: History) -> None:
    history.rot(fill(0, 2))
    oldest, *_ = await history.verify()
    await (disk := FakeDisk(SIZE_BYTES)).write(0, history.source.disk.contents())
    restored = await download(history.vault, oldest, {"v": as_image(disk)}, Copier(), accepts_damage=True)
    assert disk.contents() == history.data[oldest.id] and not restored.damaged


async def test_next_transfer_repairs_all_points_that_share_a_region(history: History) -> None:
    history.rot(fill(0, 2))
    assert [each.damaged for each in await history.verify()] == [_REGION_2] * 4
    assert (await history.change(4)).sent_bytes == REGION_BYTES
    await history.restart()
    assert not any(each.problem for each in await history.list_points())
    await history.check_exact()
    await history.check_no_leak()


async def test_region_that_the_source_has_overwritten_stays_damaged_only_in_the_old_points(history: History) -> None:
    history.rot(fill(0, 2))
    await history.verify()
    point = await history.change(4, 2)
    assert [bool(each.problem) for each in await history.verify()] == [True] * 4 + [False]
    assert await history.restore(point) == history.data[point.id]


async def test_damage_that_is_found_during_a_transfer_reaches_no_new_point(history: History) -> None:
    begun = await history.vault.call(BEGIN, BeginRequest("v", "paris", 60, (SHAPE,), {}))
    history.rot(fill(0, 2))
    await history.verify()
    with pytest.raises(UserError, match="damaged data during the transfer"):
        await history.vault.call(COMMIT, PointRequest("v", begun.id))
    await history.restart()
    await history.change(4)
    await history.check_exact()


@pytest.mark.sample("none")
async def test_loss_of_any_one_file_of_metadata_costs_nothing_and_is_repaired(history: History) -> None:
    before = {path: bytes(data) for path, data in history.files.contents.items()}
    for path in (each for each in before if not each.endswith(".data") and "/policy." not in each):
        await history.files.remove([path])
        await history.restart()
        await history.check_exact()
        assert history.files.contents[path].rstrip(b"\0") == before[path].rstrip(b"\0")


async def test_scrub_repairs_a_lost_copy_of_the_policy(history: History) -> None:
    before = bytes(history.files.contents["v/policy.a"])
    await history.files.remove(["v/policy.a"])
    await history.restart()
    await history.vault.note_scrub("v")
    assert history.files.contents["v/policy.a"] == before


@pytest.mark.sample("none")
async def test_loss_of_any_pack_is_listed_exactly_and_the_next_point_is_intact() -> None:
    for index in count():
        history = await History().fill()
        stems = sorted({path.partition(".")[0] for path in history.files.contents if "/packs/" in path})
        if index == len(stems):
            break
        await history.files.remove([f"{stems[index]}.{each}" for each in ("data", "map-a", "map-b")])
        await history.restart()
        for point in await history.verify():
            expected = bytearray(history.data[point.id])
            for offset, length in point.damaged.get("v", ()):
                expected[offset : offset + length] = bytes(length)
            assert await history.salvage(point) == (bytes(expected), point)
        point = await history.change(4)
        assert await history.restore(point) == history.data[point.id]


@pytest.mark.parametrize("is_only_newest", [False, True])
async def test_damage_is_cleared_when_the_files_are_put_back(history: History, is_only_newest: bool) -> None:
    packs = {path: bytes(data) for path, data in history.files.contents.items() if "/packs/" in path}
    await history.files.remove(sorted(packs)[-2:] if is_only_newest else list(packs))
    await history.restart()
    assert [bool(each.problem) for each in await history.verify()] == [not is_only_newest] * 3 + [True]
    for path, data in packs.items():
        await history.files.replace(path, data)
    await history.check_exact()


async def test_unreadable_manifest_costs_only_its_point_and_keeps_what_it_may_need(history: History) -> None:
    copies = history.list_manifests(history.points[1])
    for data in copies:
        data[-5] ^= 1
    await history.restart()
    history.vault.rules = Rules(Retention(last=1))
    await history.vault.expire("v")
    await until_idle()
    unreadable, newest = await history.list_points()
    assert unreadable.point == history.points[1].point and "its checksum is wrong" in unreadable.problem
    assert await history.restore(newest) == history.data[newest.id]

    for data in copies:
        data[-5] ^= 1
    await history.restart()
    await history.check_exact()


async def test_point_that_follows_an_unreadable_manifest_survives_the_deletion_of_others(history: History) -> None:
    await history.source.volume.write(0, fill(2, 0))  # as in the last point but one
    copies = history.list_manifests(history.points[-1])
    for data in copies:
        data[0] ^= 1
    await history.restart()
    await history.change(4)
    await history.change(5, 0)
    for data in copies:
        data[0] ^= 1
    await history.restart()
    await history.vault.delete("v", [history.points[-2].id])
    await history.check_exact()


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (3, 2, 1, 0), (1, 2, 0, 3), (2, 0, 3, 1)])
async def test_deletion_on_a_full_disk_frees_what_only_its_point_uses(history: History, order: tuple[int, ...]) -> None:
    await history.vault.retire("v")
    history.files.is_exhausted = True
    for index in order:
        await history.vault.delete("v", [history.points[index].id])
        await history.check_exact()
        await history.check_no_leak()
    assert not history.files.contents


async def test_pinned_point_is_neither_expired_nor_deleted(history: History) -> None:
    history.pins[history.points[0].id] = "promoted"
    await history.restart()
    history.vault.rules = Rules(Retention(last=1))
    await history.vault.expire("v")
    with pytest.raises(UserError, match="volume promoted reads its data from"):
        await history.vault.delete("v", [history.points[0].id])
    assert [each.id for each in await history.list_points()] == [history.points[0].id, history.points[-1].id]


async def test_hold_and_pin_outlast_an_unreadable_manifest(history: History) -> None:
    held = history.points[1]
    await history.vault.change_policy("v", lambda policy: policy.with_hold(held))
    history.pins[held.id] = "promoted"
    for data in history.list_manifests(held):
        data[-5] ^= 1
    await history.restart()
    await history.vault.expire("v")
    with pytest.raises(UserError, match="volume promoted may read its data from"):
        await history.vault.delete("v", [(await history.list_points())[1].id])
    history.pins.clear()
    for data in history.list_manifests(held):
        data[-5] ^= 1
    history.vault.rules = Rules(Retention(last=1))
    newest = await history.change(4)
    assert [each.id for each in await history.list_points()] == [held.id, newest.id]


async def _is_kept_a_year_later(history: History, point: RecoveryPoint) -> bool:
    history.vault.rules = Rules(Retention(last=1))
    history.clock = count(history.points[-1].created_at + 365 * DAY_SECONDS).__next__
    for number in (4, 5):
        await history.change(number, 0)
    return point.id in [each.id for each in await history.list_points()]


async def test_restore_holds_its_point_until_its_release(history: History) -> None:
    point = history.points[0]
    await history.vault.call(HOLD, HoldRequest("v", point.id, "1", "berlin", is_copy=False))
    assert await _is_kept_a_year_later(history, point)
    await history.vault.call(RELEASE, ReleaseRequest("v", "1"))
    assert not await _is_kept_a_year_later(history, point)


async def test_hold_of_a_restore_on_a_full_disk_survives_a_power_loss(history: History) -> None:
    point = history.points[0]
    history.files.is_exhausted = True
    for restore_id in ("1", "2"):
        await history.vault.call(HOLD, HoldRequest("v", point.id, restore_id, "berlin", is_copy=False))
    await history.vault.call(RELEASE, ReleaseRequest("v", "2"))  # the record shrinks
    history.files.cut_power()
    await history.restart()
    assert list(history.vault.get_policy("v").restores) == ["1"]
    history.files.is_exhausted = False
    assert await _is_kept_a_year_later(history, point)


async def test_hold_that_could_not_be_stored_is_stored_before_the_next_point(history: History) -> None:
    point = history.points[0]
    with patch.object(history.files, "replace", side_effect=MediumFailure("read-only file system")):
        await history.vault.call(HOLD, HoldRequest("v", point.id, "1", "berlin", is_copy=False))
    await history.change(4)
    await history.restart()
    assert await _is_kept_a_year_later(history, point)


async def test_restore_beyond_the_limit_of_holds_is_refused(history: History) -> None:
    request = HoldRequest("v", history.points[0].id, "0", "berlin", is_copy=False)
    for number in range(MAX_HOLDS):
        await history.vault.call(HOLD, replace(request, restore_id=str(number)))
    await history.vault.call(HOLD, request)
    with pytest.raises(UserError, match="pairvol backup release"):
        await history.vault.call(HOLD, replace(request, restore_id="f"))


async def test_damaged_policy_expires_nothing(history: History) -> None:
    await history.vault.retire("v")
    for suffix in "ab":
        history.files.contents[f"v/policy.{suffix}"][-3] ^= 1
    await history.restart()
    history.vault.rules = Rules(Retention(last=1))
    await history.vault.expire("v")
    assert len(await history.list_points()) == len(_CHANGES) and history.vault.list_unreadable_policies() == ["v"]
    await history.vault.retire("v")
    await history.vault.expire("v")
    assert len(await history.list_points()) == len(_CHANGES) and not history.vault.list_unreadable_policies()


async def test_missing_policy_expires_nothing(history: History) -> None:
    await history.files.remove(["v/policy.a", "v/policy.b"])
    await history.restart()
    history.vault.rules = Rules(Retention(last=1))
    await history.change(4)
    assert len(await history.list_points()) == len(_CHANGES) + 1 and history.vault.list_unreadable_policies() == ["v"]


async def test_crash_after_the_first_manifest_leaves_a_policy() -> None:
    bench = await VaultBench().start()
    with patch.object(bench.vault, "expire_locked"):
        await bench.back_up()
    bench.files.cut_power()
    await bench.restart()
    assert await bench.list_points() and not bench.vault.list_unreadable_policies()


async def test_transfer_reads_an_unreadable_policy_again(history: History) -> None:
    history.files.contents["v/policy.a"][-3] ^= 1
    history.files.contents["v/policy.b"][-3] ^= 1
    await history.restart()
    history.files.contents["v/policy.b"][-3] ^= 1
    history.vault.rules = Rules(Retention(last=1))
    await history.change(4)
    assert len(await history.list_points()) == 1


async def test_transfer_resumes_from_its_checkpoint_after_a_power_loss(history: History) -> None:
    begun = await history.vault.call(BEGIN, BeginRequest("v", "paris", 60, (SHAPE,), {}))
    await history.vault.call(WRITE, WriteRequest("v", begun.id, "v", [0, 1], fill(4, 0) + fill(4, 1)))
    await until_idle()
    history.files.cut_power()
    await history.restart()
    assert await history.list_points() == tuple(history.points)
    assert (await history.change(4, 0, 1, 2)).sent_bytes == 3 * REGION_BYTES, "both transfers together send it once"
    await history.check_exact()
    await history.check_no_leak()


async def test_data_of_a_first_transfer_without_a_checkpoint_can_be_deleted() -> None:
    bench = await VaultBench().start()
    begun = await bench.vault.call(BEGIN, BeginRequest("v", "paris", 60, (SHAPE,), {}))
    await bench.vault.call(WRITE, WriteRequest("v", begun.id, "v", [0], fill(0, 0)))
    await bench.restart()
    assert bench.vault.has_data("v")
    await bench.vault.delete("v", [])
    assert not bench.files.contents and not bench.vault.has_data("v")


async def test_volume_that_shrinks_and_grows_again_has_none_of_its_old_data(history: History) -> None:
    for shape in (replace(SHAPE, size_bytes=REGION_BYTES), SHAPE):
        begun = await history.vault.call(BEGIN, BeginRequest("v", "paris", 60, (shape,), {}))
        point = await history.vault.call(COMMIT, PointRequest("v", begun.id))
    assert await history.restore(point) == bytes(SIZE_BYTES)


async def crash_during_deletion(history: History, ids: list[str], step: int) -> bool:
    """Cut the power before the change number ``step``. Return False if the deletion has ended before that."""
    steps = count()
    has_crashed = False

    def crash() -> None:
        nonlocal has_crashed
        has_crashed = has_crashed or next(steps) == step
        if has_crashed:
            raise asyncio.CancelledError

    history.files.on_change = crash
    with suppress(asyncio.CancelledError, VolumeError):
        await history.vault.delete("v", ids)
    await until_idle()
    history.files.on_change = lambda: None
    history.files.cut_power()
    await history.restart()
    await until_idle()
    return has_crashed


@pytest.mark.sample("none")
@pytest.mark.parametrize("indexes", [(1, 2), (3,), (0, 1, 2, 3)])
async def test_power_loss_during_a_deletion_harms_no_point_and_leaks_no_space(indexes: tuple[int, ...]) -> None:
    for step in count():
        history = await History().fill(seed=step)
        has_crashed = await crash_during_deletion(history, [history.points[each].id for each in indexes], step)
        await history.check_exact()
        if await history.list_points():
            await history.check_no_leak()
        else:
            assert not history.files.contents
        if not has_crashed:
            break
