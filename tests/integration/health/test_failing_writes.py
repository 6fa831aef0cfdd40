"""Health reports a local volume whose disk fails writes, although it has lost none that got GOOD."""

import os

from target.api.health_report import Kind
from target.testing.harness.waiting import wait_until
from tests.support.disk_user import GOOD, DiskUser
from tests.support.loop_device import failing_writes, loop_devices
from tests.support.managed_sites import ManagedSite

PAGE = b"n" * 4096


async def test_failing_disk_is_reported_until_a_write_succeeds(tmp_path, require_root, require_tool):
    require_tool("chattr")
    backing = tmp_path / "disk.img"
    site = ManagedSite(tmp_path, "berlin")
    site.init()

    async def list_kinds():
        return {each.kind for each in (await site.fetch_health()).findings}

    async def until_reported(is_reported):
        async def has_changed():
            return (Kind.HOST_CANNOT_WRITE in await list_kinds()) == is_reported

        await wait_until(has_changed, within=30, what="the change of health")

    with loop_devices(require_tool("losetup"), backing) as attach:
        device = attach()
        await site.start()
        try:
            (await site.cli("volume", "add", "db", "--local", "--file", os.fspath(device), "--json")).json()
            host = DiskUser(await site.admin_session())
            assert await host.write(0, PAGE) == GOOD
            before = await list_kinds()

            with failing_writes(backing):
                assert await host.write(800, PAGE) != GOOD
                await until_reported(True)
            assert await host.write(1600, PAGE) == GOOD
            await until_reported(False)
            assert await list_kinds() == before
            host.session.close()
        finally:
            await site.stop()
