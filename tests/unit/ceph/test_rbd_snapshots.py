"""Snapshots of RBD volumes, with a fake image: the pause, late and lost snapshots, crashes and standby gateways."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from itertools import count
from typing import cast

import pytest

from storage_model.errors import UserError
from storage_model.pair.extents import Extents
from storage_model.snapshot import SnapshotExport, SnapshotKind, SnapshotState
from storage_model.volume import InStandby, InTransition, SpaceExhausted
from target.ceph import rbd_snapshots
from target.ceph.connection import ImageName, ImageUnusable
from target.ceph.rbd_image import MappedRanges, RbdImage
from target.ceph.rbd_snapshots import RbdSnapshots, format_rbd_name
from target.ceph.rbd_volume import RbdVolume
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.interfaces import SnapshotLost
from target.snapshots.rollback import SnapshotRollback
from target.testing.harness.waiting import wait_until
from target.volumes.memory_volume import MemoryVolume
from target.volumes.network.network_volume import DoneCallback
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power

SIZE_BYTES = 4096
ZEROS = bytes(512)
X = b"x" * 512
Y = b"y" * 512


class FakeImage:
    """The part of ``RbdImage`` that snapshots use. Creations and probes wait for their events."""

    name = ImageName("rbd/disk")
    volume_id = "1"
    size_bytes = SIZE_BYTES
    object_bytes = 8

    def __init__(self) -> None:
        self.data = bytearray(SIZE_BYTES)
        self.snapshots: dict[str, bytes] = {}
        self.is_full: Callable[[], bool] = lambda: False
        self.is_creating = asyncio.Event()
        self.may_create = asyncio.Event()
        self.has_monitor = asyncio.Event()
        self.may_create.set()
        self.has_monitor.set()

    def submit(self, command: str, first: int | bytes, second: int, done: DoneCallback) -> None:
        offset, data = (second, first) if isinstance(first, bytes) else (first, bytes(second))
        result: object = None
        if command == "aio_read":
            result = bytes(self.data[offset : offset + len(data)])
        elif self.is_full():
            result = SpaceExhausted("full")
        else:
            self.data[offset : offset + len(data)] = data
        asyncio.get_running_loop().call_soon(done, result)

    async def probe_monitors(self) -> None:
        await self.has_monitor.wait()

    def create_snapshot(self, name: str) -> asyncio.Future[None]:
        async def create() -> None:
            self.is_creating.set()
            await self.may_create.wait()
            self.snapshots[name] = bytes(self.data)

        return asyncio.create_task(create())

    def remove_snapshot(self, name: str) -> asyncio.Future[None]:
        self.snapshots.pop(name, None)
        return asyncio.create_task(asyncio.sleep(0))

    async def list_snapshots(self) -> list[str]:
        return list(self.snapshots)

    async def read_snapshot(self, name: str, offset_bytes: int, length_bytes: int) -> bytes:
        if name not in self.snapshots:
            raise ImageUnusable("no such snapshot")
        return self.snapshots[name][offset_bytes : offset_bytes + length_bytes]

    def read_mapped_ranges(self, offset_bytes: int, length_bytes: int) -> asyncio.Future[MappedRanges]:
        mapped = MappedRanges([(offset_bytes, length_bytes)], offset_bytes + length_bytes)
        return asyncio.create_task(asyncio.sleep(0, mapped))

    async def list_objects(self, name: str, offsets: range) -> range:
        return offsets

    async def list_differences(self, name: str, extents: Extents) -> list[tuple[int, int]]:
        old = await self.read_snapshot(name, 0, len(self.data))
        return [(at, 1) for start, end in extents for at in range(start, end) if self.data[at] != old[at]]

    async def estimate_snapshot_bytes(self, name: str, successor: str | None) -> int:
        return 1 if successor else 2


class Site:
    """An array with the RBD volume ``disk`` and the copy-before-write volume ``file``."""

    def __init__(self) -> None:
        self.image = FakeImage()
        self.power = Power(0)
        self.clock = count()
        self.catalog = FakeCatalog(self.power)
        self.side_files = FakeSideFiles(self.power)

    async def start(self, *, is_shared: bool = False, has_durable_catalog: bool = True) -> None:
        self.backing = RbdVolume(cast(RbdImage, self.image), 512, lambda: asyncio.sleep(0), is_shared=is_shared)
        self.backing.open_gate()
        self.snapshots = ArraySnapshots(self.catalog, lambda: next(self.clock), asyncio.sleep)
        self.rbd = RbdSnapshots(self.backing, self.side_files, has_durable_catalog=has_durable_catalog)
        self.disk = await self.snapshots.attach("disk", self.backing, self.side_files, native=self.rbd)
        self.file = await self.snapshots.attach("file", MemoryVolume(SIZE_BYTES), FakeSideFiles(self.power))

    async def stop(self) -> None:
        for name in ("disk", "file"):
            await self.snapshots.detach(name)

    async def create(self, name: str = "one", kind: SnapshotKind = SnapshotKind.USER) -> int:
        return await self.snapshots.create(["disk"], "disk", name, kind)

    @property
    def states(self) -> list[SnapshotState]:
        return [record.state for record in self.catalog.load_snapshots()]


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(rbd_snapshots, "_POLL_SECONDS", 0.001)
    site = Site()
    await site.start()
    yield site
    await site.stop()


async def until(condition: Callable[[], object]) -> None:
    await wait_until(condition, within=20, what="the background work")


async def test_mixed_group_is_one_point_in_time_and_only_the_rbd_volume_waits_for_ceph(site: Site) -> None:
    site.image.may_create.clear()
    creation = asyncio.create_task(site.snapshots.create(["disk", "file"], "group", "one"))
    await site.image.is_creating.wait()
    await site.file.write(0, X)
    later_write = asyncio.create_task(site.disk.write(0, Y))
    await asyncio.sleep(0)
    assert not site.disk.submit_writes([(512, Y)], print)
    site.image.may_create.set()
    number, _ = await asyncio.gather(creation, later_write)
    assert await site.rbd.read(number, 0, 512) == await site.file.chain.read(number, 0, 512) == ZEROS
    assert await site.disk.read(0, 512) == Y and not site.side_files.files


async def test_hung_creation_resumes_writes_and_its_late_snapshot_is_removed(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rbd_snapshots, "CREATE_TIMEOUT_SECONDS", 0.2)
    site.image.may_create.clear()
    with pytest.raises(InTransition, match="no response from Ceph within"):
        await site.create()
    assert site.image.is_creating.is_set() and not site.backing.is_stalled
    await site.disk.write(0, X)
    with pytest.raises(InTransition, match="Ceph is not responding"):
        await site.create("two")
    assert not site.backing.idle.is_set(), "a switchover must wait for the call"
    site.image.may_create.set()
    await until(lambda: not site.states and site.backing.idle.is_set())
    assert not site.image.snapshots


async def test_unreachable_monitors_fail_the_snapshot_before_the_pause(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rbd_snapshots, "CREATE_TIMEOUT_SECONDS", 0.01)
    site.image.has_monitor.clear()
    with pytest.raises(InTransition, match="check ceph status"):
        await site.create()
    assert not site.image.is_creating.is_set()


@pytest.mark.parametrize("exists", [True, False])
@pytest.mark.parametrize("state", ["creating", "merging", "removing", "invalid"])
async def test_restart_removes_leftovers_but_no_unknown_snapshot(site: Site, state: str, exists: bool) -> None:
    key = await site.create(), "disk"
    await site.stop()
    site.catalog.records[key] = replace(site.catalog.records[key], state=SnapshotState(state))
    others = {"pairvol.one.20260101T000000.000Z": b"", "manual": b""}
    site.image.snapshots = others | (site.image.snapshots if exists else {})
    await site.start()
    expected = [SnapshotState.INVALID] if state == "invalid" else []
    await until(lambda: site.states == expected and site.image.snapshots == others)


@pytest.mark.parametrize("noticed_by", ["read", "list_changes", "poll", "start"])
async def test_snapshot_removed_with_rbd_becomes_invalid(site: Site, noticed_by: str) -> None:
    lost = await site.create()
    kept = await site.create("two")
    del site.image.snapshots[format_rbd_name(site.catalog.records[lost, "disk"])]
    if noticed_by == "start":
        await site.stop()
        await site.start()
    elif noticed_by == "poll":
        await until(lambda: SnapshotState.INVALID in site.states)
    else:
        with pytest.raises(SnapshotLost):
            await (site.rbd.read(lost, 0, 512) if noticed_by == "read" else site.rbd.list_changes(lost))
    assert site.snapshots.table.list_records(number=lost)[0].state is SnapshotState.INVALID
    assert await site.rbd.read(kept, 0, 512) == ZEROS
    await site.snapshots.delete(lost)
    assert site.states == [SnapshotState.VALID]


async def test_restore_of_a_grown_volume_keeps_its_size_and_zeroes_the_added_part(site: Site) -> None:
    await site.disk.write(0, X)
    number = await site.create()
    site.image.data += bytes(512)
    site.backing.backing_bytes += 512
    await site.backing.grow(SIZE_BYTES + 512)
    for offset, data in ((0, X[1:] + b"y"), (SIZE_BYTES - 512, Y + Y)):
        await site.disk.write(offset, data)
    assert await site.rbd.list_changes(number) == [(0, 512), (SIZE_BYTES - 512, 512), (SIZE_BYTES, 512)]
    await SnapshotRollback(site.snapshots).run(number)
    assert site.image.data == X + bytes(SIZE_BYTES)


async def test_space_estimate_follows_the_next_snapshot(site: Site) -> None:
    first = await site.create()
    await until(lambda: site.rbd.get_used_bytes(first) == 2)
    second = await site.create("two")
    await until(lambda: (site.rbd.get_used_bytes(first), site.rbd.get_used_bytes(second)) == (1, 2))


async def test_shared_image_refuses_a_restore_and_changes_at_the_standby(site: Site) -> None:
    await site.stop()
    await site.start(is_shared=True)
    number = await site.create()
    (name,) = site.image.snapshots
    with pytest.raises(UserError, match=f"stop all its gateways, and run rbd snap rollback rbd/disk@{name}$"):
        await SnapshotRollback(site.snapshots).run(number)
    site.backing.close_gate(InStandby)
    assert await site.rbd.read(number, 0, 512) == ZEROS
    with pytest.raises(UserError, match=r"not its active gateway; .* rbd snap create rbd/disk@two$"):
        await site.create("two")
    with pytest.raises(InStandby, match=f"run rbd snap rm rbd/disk@{name}$"):
        await site.snapshots.delete(number)
    site.backing.open_gate()
    await until(lambda: not site.image.snapshots)


async def test_array_without_a_state_directory_refuses_a_snapshot(site: Site) -> None:
    await site.stop()
    await site.start(has_durable_catalog=False)
    with pytest.raises(UserError, match="need --state-dir; add that, or run rbd snap create rbd/disk@one"):
        await site.create()


async def test_snapshots_of_other_gateways_stand_in_the_way_of_a_sanitize(site: Site) -> None:
    await site.create("image", SnapshotKind.RESYNC)
    site.image.snapshots |= {"manual": b""}
    assert await site.snapshots.list_lasting("disk") == []
    site.image.snapshots |= {(other := "pairvol.other.20260101T000000.000Z"): b""}
    assert await site.snapshots.list_lasting("disk") == [other]


async def test_erase_removes_the_snapshots_of_all_gateways_and_reports_the_others(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    await site.create()
    site.image.snapshots |= {"pairvol.other.20260101T000000.000Z": b"", "manual": b""}
    await site.snapshots.erase("disk", "sanitized")
    assert list(site.image.snapshots) == ["manual"] and site.states == [SnapshotState.INVALID]
    assert "rbd snap rm rbd/disk@manual" in caplog.text


async def test_full_cluster_drops_only_the_resync_image(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rbd_snapshots, "_RECLAIM_RETRY_SECONDS", 0)
    await site.create()
    site.image.is_full = lambda: True
    with pytest.raises(SpaceExhausted):
        await site.disk.write(0, X)
    await site.create("image", SnapshotKind.RESYNC)
    site.image.is_full = lambda: len(site.image.snapshots) > 1
    await site.disk.write(0, X)
    assert site.states == [SnapshotState.VALID, SnapshotState.INVALID]


async def test_overlay_of_an_export_survives_a_restart_and_ends_with_the_snapshot(site: Site) -> None:
    await site.disk.write(0, X + X)
    number = await site.create()
    await site.snapshots.export(number, {"disk": SnapshotExport("iqn.2026-11.org.example:a", 255, "5" * 32, 1 << 30)})
    overlay = site.rbd.overlays.get(number)
    assert overlay is not None
    await overlay.write(512, Y)
    await site.stop()
    await site.start()
    overlay = site.rbd.overlays.get(number)
    assert overlay is not None
    assert (await overlay.read(0, 1024), await site.disk.read(512, 512)) == (X + Y, X)
    site.image.snapshots.clear()
    await until(lambda: not site.side_files.files)
