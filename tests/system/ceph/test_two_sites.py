"""Two sites whose default stores are Ceph pools, managed by commands alone, while a host verifies its data."""

import asyncio
import copy
import itertools
import json
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Self

import pytest

from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.health_waits import wait_for_output
from tests.support.hosts import GOOD, REGIONS, ZEROS, Contents, Host
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.system.ceph.small_ceph import SmallCeph

pytestmark = pytest.mark.suite("ceph")

MIB = 1 << 20


class PoolSites(ManagedSites):
    """berlin and paris with a witness, each with a namespace of the pool, and a host that has the volume at LUN 0."""

    def __init__(self, ceph: SmallCeph, directory: Path) -> None:
        super().__init__(directory, uses_cli=True)
        self.ceph = ceph
        self.places = {site: f"rbd/{site}-{secrets.token_hex(4)}" for site in ("berlin", "paris")}
        self.host = Host("node")
        self.contents = Contents()
        self._labels = (f"write {number}" for number in itertools.count())

    async def start(self) -> Self:
        for place in self.places.values():
            self.ceph.run("rbd", "namespace", "create", place)
        return await super().start()

    async def stop(self) -> None:
        await self.host.log_out()
        await super().stop()

    async def _set_up(self, site: ManagedSite, verb: str, *arguments: str) -> None:
        await site.set_up(verb, *arguments, *self.name_store(site.site))

    def name_store(self, site: str) -> list[str]:
        return ["--store", f"rbd:{self.places[site]}", "--ceph-conf", str(self.ceph.conf)]

    async def run(self, command_line: str, site: str = "berlin") -> Any:
        """Run a ``pairvol`` command that must succeed, and return its result."""
        done = await self.cli(site, *command_line.split(), "--json")
        assert done.status == 0, done.output + done.error
        return json.loads(done.output)

    async def refuse(self, command_line: str) -> str:
        done = await self.cli("berlin", *command_line.split())
        assert done.status != 0, done.output
        return done.error

    async def add_volume(self, options: str) -> None:
        await self.run(f"volume add db 16M {options}")
        await self.run(f"host add {self.host.iqn} --volume db --no-chap")

    def list_images(self, site: str) -> dict[str, int]:
        """Return the size in bytes of each image of a site, as Ceph reports it."""
        rows = json.loads(self.ceph.run("rbd", "ls", "--long", "--format=json", self.places[site]))
        return {row["image"]: row["size"] for row in rows if "snapshot" not in row}

    async def write(self, site: str, region: int) -> bool:
        label = next(self._labels)
        regions = range(region, region + 1)
        is_acknowledged = await self.host.write(self[site], 0, regions, label) == GOOD
        self.contents.record(regions, label, is_acknowledged=is_acknowledged)
        return is_acknowledged

    async def verify(self, site: str) -> None:
        async def is_served() -> bool:
            path = await self.host.find_path(self[site], 0)
            return path is not None and path.is_active

        await wait_until(is_served, within=60, what=f"{site} serves the volume")
        labels = await self.host.read(self[site], 0)
        assert labels is not None and set(labels) != {ZEROS}
        assert self.contents.describe_difference(labels) == ""

    @asynccontextmanager
    async def writing(self, site: str) -> AsyncIterator[None]:
        """Keep the host writing during the block, and verify its data afterwards."""
        has_ended = False

        async def write_until_end() -> None:
            regions = itertools.cycle(range(REGIONS))
            while not has_ended:
                await self.write(site, next(regions))

        assert await self.write(site, 0)
        writer = asyncio.create_task(write_until_end())
        try:
            yield
        finally:
            has_ended = True
            await writer
        await self.verify(site)

    async def wait_until_healthy(self) -> None:
        await wait_for_output(lambda: self.cli("berlin", "health"), status=0)


@pytest.fixture
async def pools(ceph: SmallCeph, tmp_path: Path) -> AsyncIterator[PoolSites]:
    async with PoolSites(ceph, tmp_path) as pools:
        yield pools
    assert "Traceback" not in pools.berlin.log + pools.paris.log


async def test_changes_are_backed_up_and_a_point_is_restored_in_place(pools: PoolSites, tmp_path: Path) -> None:
    oslo = ManagedSite(tmp_path, "oslo")
    token = oslo.init_vault("400s")
    await pools.add_volume("--active-active")
    assert await pools.write("berlin", 0)
    async with running(oslo):
        await pools.run(f"backup add db {token} --every 366d")
        await pools.run("backup run db")
        assert await pools.write("paris", 1)
        assert 0 < (await pools.run("backup run db"))["sent_bytes"] < MIB
        backed_up = copy.deepcopy(pools.contents)
        for region in range(3):
            assert await pools.write("berlin", region)
        await pools.host.log_out()
        await pools.run("backup restore db latest --keep-wwid --force")
    pools.contents = backed_up
    await pools.verify("berlin")
    await pools.run("volume verify db")
    assert "pairvol.before-restore." in pools.ceph.run("rbd", "snap", "ls", f"{pools.places['berlin']}/db")


@pytest.mark.suite("hosts")
async def test_add_grow_snapshot_restore_and_failover(pools: PoolSites) -> None:
    await pools.add_volume("--active-active")
    async with pools.writing("berlin"):
        assert (await pools.run("volume grow db 32M"))["size_bytes"] == 32 * MIB
    assert pools.list_images("berlin") == pools.list_images("paris") == {"db": 32 * MIB}

    await pools.run("snapshot create db before")
    saved = [set(labels) for labels in pools.contents.images[0]]
    assert all([await pools.write("paris", region) for region in range(REGIONS)])
    await pools.host.log_out()
    await pools.run("snapshot restore db before --force")
    pools.contents = Contents([saved])
    await pools.verify("berlin")
    await pools.verify("paris")

    await pools.wait_until_healthy()
    async with pools.writing("paris"):
        await pools.berlin.process.kill()
    assert await pools.write("paris", 1)
    await pools.berlin.start()
    await pools.wait_until_healthy()
    await pools.paris.process.kill()
    await pools.verify("berlin")


async def test_replica_that_was_rolled_back_while_stopped_stays_offline_until_it_is_rebuilt(pools: PoolSites) -> None:
    await pools.add_volume("--active-active")
    snapshot = f"{pools.places['paris']}/db@older"
    assert await pools.write("berlin", 0)
    pools.ceph.run("rbd", "snap", "create", snapshot)
    assert await pools.write("berlin", 0)
    await pools.paris.stop()
    pools.ceph.run("rbd", "snap", "rollback", "--no-progress", snapshot)
    await pools.paris.start()
    assert "has older or other data" in (await pools.cli("paris", "health")).output
    await pools.linked()
    await pools.run("volume move db --site paris --force")
    await pools.berlin.stop()
    await pools.verify("paris")


async def test_local_volume_is_restored_replicated_and_erased_without_a_restart(pools: PoolSites) -> None:
    await pools.add_volume("--local")
    async with pools.writing("berlin"):
        await pools.run("volume grow db 24M")
        await pools.run("snapshot create db first")
        await pools.run("volume set db --active-active")
    await pools.verify("paris")
    async with pools.writing("berlin"):
        await pools.run("volume set db --local --force")
    await pools.run("snapshot create db second")
    saved = [set(labels) for labels in pools.contents.images[0]]
    assert await pools.write("berlin", 0)
    await pools.host.log_out()
    await pools.run("snapshot restore db second --force")
    pools.contents = Contents([saved])
    await pools.verify("berlin")

    await pools.host.log_out()
    image = f"{pools.places['berlin']}/db"
    assert "is erased" in await pools.refuse("volume remove db --erase")
    await pools.run("volume remove db --force")
    pools.ceph.run("rbd", "snap", "create", f"{image}@mine")
    await pools.run(f"volume add again --local --lun 0 --rbd {image} --ceph-conf {pools.ceph.conf}")
    assert f"rbd snap rm {image}@mine" in await pools.refuse("volume remove again --erase --force")
    pools.ceph.run("rbd", "snap", "rm", f"{image}@mine")
    await pools.run("snapshot create again third")
    await pools.run("volume remove again --erase --force")
    assert pools.list_images("berlin") == {}
    objects = pools.ceph.run("rados", "ls", "--pool=rbd", f"--namespace={image.split('/')[1]}")
    assert "pairvol" not in objects and "rbd_data" not in objects


async def test_replica_moves_between_a_directory_and_a_pool(pools: PoolSites, tmp_path: Path) -> None:
    await pools.run(f"site set --store {tmp_path}", "paris")
    await pools.add_volume("--active-active")
    await pools.run(f"site set {' '.join(pools.name_store('paris'))}", "paris")
    async with pools.writing("berlin"):
        assert (await pools.run("volume move db --site paris --force"))["is_changed"]
        assert not (await pools.run("volume move db --site paris"))["is_changed"]
    assert pools.list_images("paris") == {"db.2": 16 * MIB}
    await pools.verify("paris")
    async with pools.writing("paris"):
        await pools.run(f"volume move db --site berlin --file {tmp_path}/berlin.img --force")
    await pools.verify("berlin")


async def test_removed_image_is_not_recreated_and_is_rebuilt_from_the_peer(pools: PoolSites) -> None:
    await pools.add_volume("--active-active")
    assert await pools.write("berlin", 5)
    await pools.paris.stop()
    pools.ceph.run("rbd", "rm", f"{pools.places['paris']}/db")
    await pools.paris.start()
    await pools.linked()
    assert pools.list_images("paris") == {}
    await wait_for_output(lambda: pools.cli("paris", "health"), "volume move db --site paris")
    await pools.run("volume move db --site paris")
    await pools.verify("paris")


async def test_replacement_site_leaves_the_images_of_the_lost_one_alone(pools: PoolSites) -> None:
    await pools.add_volume("--active-active")
    assert await pools.write("berlin", 5)
    await pools.paris.process.kill()
    await pools.verify("berlin")
    token = (await pools.run("site replace paris --force"))["token"]
    await pools.join_and_start(pools.new_machine("paris"), token)
    await pools.linked()
    await pools.wait_until_healthy()
    assert pools.list_images("paris").keys() == {"db", "db.2"}
    await pools.verify("paris")


async def test_unusable_pool_and_full_provisioning_are_refused(pools: PoolSites) -> None:
    conf = f"--ceph-conf {pools.ceph.conf}"
    assert "there is no pool other" in await pools.refuse(f"site set --store rbd:other {conf}")
    assert "rbd namespace create rbd/other" in await pools.refuse(f"site set --store rbd:rbd/other {conf}")
    assert "reserves no space" in await pools.refuse("volume add db 16M --full --local")
    assert pools.list_images("berlin") == {}


async def test_other_image_with_the_name_of_a_local_volume_is_not_served(pools: PoolSites) -> None:
    await pools.add_volume("--local")
    await pools.berlin.stop()
    image = f"{pools.places['berlin']}/db"
    pools.ceph.run("rbd", "rm", image)
    pools.ceph.run("rbd", "create", "--size=8M", image)
    await pools.berlin.start()
    assert "is not the disk that volume db had" in pools.berlin.log
    assert pools.list_images("berlin") == {"db": 8 * MIB}


async def test_volume_comes_online_if_ceph_starts_after_the_array(pools: PoolSites) -> None:
    await pools.add_volume("--local")
    assert await pools.write("berlin", 5)
    await pools.berlin.stop()
    with pools.ceph.frozen_monitor():
        await pools.berlin.start()
        assert "volume db (LUN 0) is offline" in pools.berlin.log
        await pools.run("host add iqn.2026-11.org.example:other --no-chap --timeout-seconds 8")
    await pools.verify("berlin")
