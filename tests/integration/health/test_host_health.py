"""Health and events for the failures that hosts experience, through the commands."""

import os
import re

import pytest

from initiator_shim.initiator.transport import IscsiSession
from pairvol.testing import LoginRefused
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.backups import scribble, small_file_system
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites

pytestmark = pytest.mark.sample("none")


async def until_shown(site, command, pattern):
    async def find():
        output = (await site.cli(command)).output
        return re.search(pattern, output) and output

    return await wait_until(find, within=60, what=pattern)


async def log_in(site, name, chap):
    return await IscsiSession.connect(*site.address, site.iqn, name, timeout=TIMEOUT_SECONDS, chap=chap)


@pytest.fixture
async def berlin(tmp_path):
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    async with running(site):
        await site.manage("volume add", name="db", size="4M", mode="local")
        yield site


async def test_host_with_a_replaced_secret_is_named_before_and_after_its_refusal(berlin):
    host = await berlin.add_host("node1", ["db"])
    session = await log_in(berlin, host.iqn, host.chap)
    rotated = await berlin.manage("host set", name=host.iqn, new_secret=True, force=True)
    await until_shown(berlin, "health", f"^AT RISK: {host.iqn}: is logged in with an old CHAP secret")
    await session.logout()

    for name in [host.iqn, "iqn.2026-11.org.example:stranger"] * 4:
        with pytest.raises(LoginRefused):
            await log_in(berlin, name, host.chap)
    report = await until_shown(berlin, "health", f"^AT RISK: {host.iqn}: cannot log in at berlin")
    events = (await berlin.cli("events")).output
    assert events.count("login from 127.0.0.1 refused") == 1 and "stranger" not in report + events

    chap = type(host.chap)(host.chap.user, type(host.chap.secret)(rotated["chap"]["secret"].encode()))
    await (await log_in(berlin, host.iqn, chap)).logout()
    await until_shown(berlin, "health", "^HEALTHY")


async def test_reserve_and_lost_session_are_one_event_each_but_a_logout_is_none(berlin):
    hosts = [await berlin.add_host(name, ["db"]) for name in ("node1", "node2")]
    lost, orderly = [await log_in(berlin, host.iqn, host.chap) for host in hosts]
    await lost.execute(0, TEST_UNIT_READY)  # a unit attention
    for _ in range(3):
        assert (await lost.execute(0, RESERVE_6)).status == 0

    async def have_lasted():
        report = (await berlin.manage("status", verbose=True))["array"]
        return all(report["now"] - each["since"] > 2 for each in report["sessions"])

    await wait_until(have_lasted, within=60, what="sessions that are older than a tool's")
    await orderly.logout()
    lost.close()
    events = await until_shown(berlin, "events", "node1: lost a session: it has not logged out\n")
    assert events.count("lost a session") == events.count("volume db: node1 reserved it (RESERVE)\n") == 1


@pytest.mark.slow
@pytest.mark.usefixtures("require_root")
async def test_full_disk_of_a_replica_is_one_finding_without_a_resync(tmp_path):
    disk = tmp_path / "disk"
    async with small_file_system(disk), ManagedSites(tmp_path, has_witness=False) as sites:
        await sites.paris.cli("site", "set", "--store", str(disk))
        await sites.berlin.manage("volume add", name="db", size="16M", mode="active/passive")
        space = os.statvfs(disk)
        (disk / "ballast").write_bytes(bytes(space.f_bavail * space.f_frsize))
        await scribble(sites.berlin, "db", 0, 1 << 20)

        report = await until_shown(sites.berlin, "health", "has only 0 B free.*this affects db .stale")
        assert len(report.splitlines()) == 2 and re.match(f"AT RISK since .*: paris: {disk} has only 0 B", report), (
            report
        )
        events = (await sites.berlin.cli("events", "db")).output
        assert "failed a mirrored write (space exhausted)" in events and "disconnected" not in events, events

        (disk / "ballast").unlink()
        await until_shown(sites.berlin, "health", "^HEALTHY")


@pytest.mark.slow
@pytest.mark.usefixtures("require_root")
async def test_writes_that_a_snapshot_keeps_failing_are_no_service(berlin, tmp_path):
    disk = tmp_path / "disk"
    async with small_file_system(disk):
        await berlin.manage("volume add", name="logs", size="4M", file=str(disk / "logs.img"), mode="local")
        await scribble(berlin, "logs")
        await berlin.manage("snapshot create", name="logs", snapshot="forgotten")
        await scribble(berlin, "logs", 1 << 20)
        space = os.statvfs(disk)
        (disk / "ballast").write_bytes(bytes(space.f_bavail * space.f_frsize))
        host = await berlin.add_host("node1", ["logs"])
        session = await log_in(berlin, host.iqn, host.chap)

        async def write_and_find(start):
            await session.execute(1, write_cdb(0), bytes(512))
            output = (await berlin.cli("health")).output
            return output.startswith(start) and output

        report = await wait_until(lambda: write_and_find("NO SERVICE"), within=60, what="the alarm")
        assert f"this affects logs (the writes of {host.iqn} fail at berlin)" in report
        (disk / "ballast").unlink()
        await wait_until(lambda: write_and_find("HEALTHY"), within=60, what="the end of the alarm")
        await session.logout()
