"""Snapshots of RBD volumes on a real cluster. Each creation or removal takes a second, so the tests make few."""

import asyncio
import random
from contextlib import suppress

import pytest

from scripts.harness.waiting import wait_until
from target.ceph import rbd_snapshots
from target.ceph.gateway import Gateway
from target.ceph.rbd_snapshots import RbdSnapshots, format_rbd_name
from target.ceph.record import Member
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.interfaces import SnapshotLost
from tests.support.disk_user import SECONDS
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power
from tests.system.ceph.gateways import Gateways

pytestmark = pytest.mark.slow
OBJECT_BYTES = 4 << 20
X, Y = b"x" * 4096, b"y" * 4096


async def test_changes_restore_and_space_are_right_and_a_removed_snapshot_is_never_read(
    gateways: Gateways, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rbd_snapshots, "_POLL_SECONDS", 0.1)
    monkeypatch.setattr(rbd_snapshots, "CREATE_TIMEOUT_SECONDS", SECONDS)
    volume = (await Gateway.open(gateways.name, Member("1", [1], {}), 512, paired=True)).volume
    files, snapshots = FakeSideFiles(Power(0)), ArraySnapshots(FakeCatalog(Power(0)), lambda: 0, asyncio.sleep)
    rbd = RbdSnapshots(volume, files, has_durable_catalog=True)
    try:
        await snapshots.attach("disk", volume, files, native=rbd)
        for index in range(4):
            await volume.write(index * OBJECT_BYTES, X + X)
        before, number = await volume.read(0, 6 * OBJECT_BYTES), await snapshots.create(["disk"], "disk", "one")
        await volume.write(512, Y)  # an overwrite
        await volume.unmap(OBJECT_BYTES, OBJECT_BYTES)  # removes an object
        await volume.unmap(2 * OBJECT_BYTES + 4096, OBJECT_BYTES - 4096)  # truncates one
        await volume.write(5 * OBJECT_BYTES - 512, random.randbytes(1024))  # creates two
        assert sum(length for _, length in await rbd.list_changes(number)) <= 4 * OBJECT_BYTES
        await wait_until(lambda: rbd.get_used_bytes(number) == 3 * OBJECT_BYTES, within=SECONDS, what="the estimate")
        await snapshots.restore(number)
        assert await volume.read(0, len(before)) == before

        await snapshots.detach("disk")  # so that only the read can notice the removal
        monkeypatch.setattr(rbd_snapshots, "_POLL_SECONDS", SECONDS)
        await snapshots.attach("disk", volume, files, native=rbd)
        name = f"{gateways.image}@{format_rbd_name(snapshots.list_records()[0])}"
        removal = asyncio.create_task(asyncio.to_thread(gateways.ceph.run, "rbd", "snap", "rm", name))
        with suppress(SnapshotLost):
            async with asyncio.timeout(SECONDS):
                while True:
                    assert await rbd.read(number, 0, len(X)) == X
        await removal
    finally:
        await snapshots.detach("disk")
        await volume.close()
