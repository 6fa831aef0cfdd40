"""Snapshots of RBD volumes on a real cluster. Each creation or removal takes a second, so the tests make few."""

import asyncio
import json
import random
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from storage_model.volume import Extent
from target.ceph import rbd_image, rbd_snapshots
from target.ceph.gateway import Gateway
from target.ceph.rbd_snapshots import RbdSnapshots, format_rbd_name
from target.ceph.record import GatewayMember
from target.replication.data_path.holes import find_holes
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.interfaces import SnapshotLost
from target.snapshots.rollback import SnapshotRollback
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import read_cdb
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.disk_user import GOOD, SECONDS
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.management import local_cli
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power
from tests.system.ceph.gateways import Gateways

pytestmark = [pytest.mark.slow, pytest.mark.suite("ceph")]
OBJECT_BYTES = 4 << 20
X = b"x" * 4096
Y = b"y" * 4096


async def list_rbd_snapshots(gateways: Gateways) -> list[str]:
    listing = await asyncio.to_thread(gateways.ceph.run, "rbd", "snap", "ls", "--format=json", gateways.image)
    return [each["name"] for each in json.loads(listing)]


async def succeed(state_dir: Path, *arguments: str) -> str:
    status, output, error = await local_cli(state_dir, *arguments)
    assert status == 0, error
    return output


async def test_changes_restore_and_space_are_right_and_a_removed_snapshot_is_never_read(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rbd_snapshots, "_POLL_SECONDS", 0.1)
    monkeypatch.setattr(rbd_snapshots, "CREATE_TIMEOUT_SECONDS", SECONDS)
    volume = (await Gateway.open(gateways.name, GatewayMember("1", [1], {}), 512, is_exclusive=True)).volume
    files = FakeSideFiles(Power(0))
    snapshots = ArraySnapshots(FakeCatalog(Power(0)), lambda: 0, asyncio.sleep)
    rbd = RbdSnapshots(volume, files, has_durable_catalog=True)
    try:
        await snapshots.attach("disk", volume, files, native=rbd)
        for index in range(4):
            await volume.write(index * OBJECT_BYTES, X + X)
        before = await volume.read(0, 6 * OBJECT_BYTES)
        number = await snapshots.create(["disk"], "disk", "one")
        await volume.write(512, Y)  # an overwrite
        await volume.unmap(OBJECT_BYTES, OBJECT_BYTES)  # removes an object
        await volume.unmap(2 * OBJECT_BYTES + 4096, OBJECT_BYTES - 4096)  # truncates one
        await volume.write(5 * OBJECT_BYTES - 512, random.randbytes(1024))  # creates two
        assert sum(length for _, length in await rbd.list_changes(number)) <= 4 * OBJECT_BYTES
        extents = await rbd.block_status(number, 0, len(before))
        assert [each.offset_bytes for each in extents if each.is_mapped] == [at * OBJECT_BYTES for at in range(4)]
        await wait_until(lambda: rbd.get_used_bytes(number) == 3 * OBJECT_BYTES, within=SECONDS, what="the estimate")
        await SnapshotRollback(snapshots).run(number)
        assert await volume.read(0, len(before)) == before

        await snapshots.detach("disk")  # so that only the read can notice the removal
        monkeypatch.setattr(rbd_snapshots, "_POLL_SECONDS", SECONDS)
        await snapshots.attach("disk", volume, files, native=rbd)
        name = f"{gateways.image}@{format_rbd_name(snapshots.table.list_records()[0])}"
        removal = asyncio.create_task(asyncio.to_thread(gateways.ceph.run, "rbd", "snap", "rm", name))
        with suppress(SnapshotLost):
            async with asyncio.timeout(SECONDS):
                while True:
                    assert await rbd.read(number, 0, len(X)) == X
        await removal
    finally:
        await snapshots.detach("disk")
        await volume.close()


@pytest.mark.parametrize("has_object_map", [True, False])
async def test_searches_of_a_large_image_find_its_data_and_skip_absent_objects(
    has_object_map: bool, gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rbd_snapshots, "CREATE_TIMEOUT_SECONDS", SECONDS)
    if not has_object_map:
        gateways.ceph.run("rbd", "feature", "disable", gateways.image, "object-map")
    size_bytes = (70_000 if has_object_map else 300) * OBJECT_BYTES + len(X)
    kept, removed, added, last = 100 * OBJECT_BYTES, 101 * OBJECT_BYTES, 200 * OBJECT_BYTES, size_bytes - len(X)
    volume = (await Gateway.open(gateways.name, GatewayMember("1", [1], {}), 512, is_exclusive=True)).volume
    files = FakeSideFiles(Power(0))
    snapshots = ArraySnapshots(FakeCatalog(Power(0)), lambda: 0, asyncio.sleep)
    rbd = RbdSnapshots(volume, files, has_durable_catalog=True)
    try:
        await volume.grow(size_bytes)
        await snapshots.attach("disk", volume, files, native=rbd)
        for offset_bytes in (kept, removed, last):
            await volume.write(offset_bytes, X)
        await snapshots.create(["disk"], "disk", "older")  # so that fast-diff counts these objects as clean
        number = await snapshots.create(["disk"], "disk", "one")
        await volume.unmap(removed, OBJECT_BYTES)
        for offset_bytes in (added, last):
            await volume.write(offset_bytes, Y)

        with patch.object(rbd_image, "_list_ranges", wraps=rbd_image._list_ranges) as list_ranges:
            assert [start for start, _ in await rbd.list_changes(number)] == [removed, added, last]
            holes, _ = await find_holes(volume, 512, size_bytes)
            extents = await rbd.block_status(number, 512, size_bytes - 512)

        if has_object_map:
            assert holes == ((512, kept), (removed, added), (added + OBJECT_BYTES, last))
            assert [each for each in extents if each.is_mapped] == [Extent(kept, 2 * OBJECT_BYTES, True)]
            queried = [call.args[2] for call in list_ranges.call_args_list if not call.kwargs["whole_object"]]
            assert sum(queried) < 30 * OBJECT_BYTES
        else:
            assert holes == ((512, 512 + 64 * OBJECT_BYTES),)
            assert extents == [Extent(512, 64 * OBJECT_BYTES, False)]
    finally:
        await snapshots.detach("disk")
        await volume.close()


async def test_paired_image_restores_its_resync_image_and_a_snapshot(gateways: Gateways, tmp_path: Path) -> None:
    backends = {"b": {"rbd": gateways.image, "ceph_conf": gateways.ceph.conf}}
    arrays = HandWrittenSites(tmp_path, [PairSpec("data", "64MiB", copy_rate="1MiB", backends=backends)])

    async def content() -> bytes:
        return (await asyncio.to_thread(gateways.content)).rstrip(b"\0")

    async def begins_with(data: bytes) -> bool:
        return (await content()).startswith(data)

    async def is_readable() -> bool:
        return (await arrays.b.read(0, 0)).status == GOOD

    await arrays.start()
    try:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        await a.write(0, 0, X)
        await succeed(b.state, "snapshot", "create", "data", "one")
        await a.write(0, 8, X)
        await a.control(0, PairOut.SPLIT)
        for index in range(32):
            await a.write(0, index * 2048, Y * 256)
        await cli(a.port, "pair", "resync", "data")  # its commit continues if Ceph makes the command time out
        await wait_until(lambda: begins_with(Y), within=SECONDS, what="the first copied region")
        await a.kill()
        await b.until(0, PairState.PSUE)
        await cli(b.port, "pair", "takeover", "data", "--force")
        await b.reattach()
        await wait_until(is_readable, within=SECONDS, what="the restore")
        assert await content() == X + X
        assert b.session is not None
        await b.session.logout()
        await succeed(b.state, "snapshot", "restore", "data", "one", "--force")
        assert await content() == X
        await succeed(b.state, "snapshot", "delete", "data", "one", "--force")

        async def has_no_snapshots() -> bool:
            return not await list_rbd_snapshots(gateways)

        await wait_until(has_no_snapshots, within=SECONDS, what="the removal of the resync image")
        assert not list(tmp_path.rglob("*.snapshots"))
    finally:
        await arrays.stop()


async def test_snapshot_of_a_shared_image_survives_a_failover_and_a_sanitize(
    gateways: Gateways, tmp_path: Path
) -> None:
    state = tmp_path / "state"
    name = "volume0"
    one = await gateways.start(1, "--state-dir", str(state))
    two = await gateways.start(2)
    assert await one.write(0, X) == GOOD
    await succeed(state, "snapshot", "create", name, "one")
    assert (await cli(gateways.arrays[2].port, "volume", "activate", "0"))[0] == 0
    await two.until(GOOD)
    assert await two.write(0, Y) == GOOD
    status, _, error = await local_cli(state, "snapshot", "create", name, "two")
    assert (status, error.count("\n")) == (2, 1) and f"rbd snap create {gateways.image}@two" in error
    export = "snapshot", "export", name, "one", "--host", "iqn.2026-11.org.example:backup", "--json"
    lun = json.loads(await succeed(state, *export))["luns"][0]["lun"]
    backup = (await gateways.user(1, "backup")).session

    async def read_export() -> bytes:
        return bytes((await backup.execute(lun, read_cdb(0, 8), b"", len(X))).data_in)

    assert await wait_until(read_export, within=SECONDS, what="the export") == X
    assert await two.execute(build_command("SANITIZE/BLOCK ERASE").cdb) != GOOD
    assert len(await list_rbd_snapshots(gateways)) == 1 and await read_export() == X
