"""``pairvol health`` and ``pairvol status`` against running arrays with named sites."""

import asyncio
import json
import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from target.testing.harness.processes import free_port, running
from tests.support.array_process import running_array
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.health_waits import wait_for_output
from tests.support.link_certificates import Authority
from tests.support.loop_device import PAGE, freezable_disk, frozen  # noqa: F401 - a fixture
from tests.support.managed_sites import ManagedSite
from tests.support.management import manage
from tests.support.witness_process import WitnessProcess

pytestmark = pytest.mark.slow


async def until_health(port: int, exit_status: int, *patterns: str) -> None:
    await wait_for_output(partial(cli, port, "health"), *patterns, status=exit_status)


async def test_health_follows_the_loss_of_the_witness_and_of_a_site(tmp_path: Path) -> None:
    async with WitnessProcess(tmp_path) as witness:
        arrays = HandWrittenSites(tmp_path, [PairSpec("db", active_active=True, group="shop")], witnesses=witness.urls)
        arrays.name_sites()
        berlin = arrays.a
        paris = arrays.b
        async with arrays:
            await arrays.create()
            await until_health(paris.port, 0, "^HEALTHY")
            row = r"(?m)^db +0 +4.0 MiB +[\d.]+ \w*B +active/active +shop +berlin +paris, berlin +in sync"
            await wait_for_output(partial(cli, paris.port, "status"), row)

            await witness.kill()
            await until_health(paris.port, 1, "^AT RISK", r"witness +127.0.0.1:\d+ .* since ", "seen from berlin")
            await berlin.kill()
            takeover = "If berlin is certainly off: pairvol pair takeover shop --accept data:shop --advice "
            headline = "^NO SERVICE at paris since .*: berlin: no answer; not served: db\n"
            await until_health(paris.port, 2, headline, "berlin +no answer since", takeover)
            assert (await cli(paris.port, "status"))[0] == 0
            _, _, warning = await cli(paris.port, "pair", "takeover", "shop", "--force")
            assert "berlin" in warning and "30095" not in warning

            status, output, _ = await cli(paris.port, "health", "--json")
            assert status == 1 and "only_replica" in [each["kind"] for each in json.loads(output)["findings"]]
    assert "stopping the only current replica of db" in paris.log
    assert "link to berlin is up" in paris.log and "link to berlin is down" in paris.log
    assert not re.search("array 3009[56]|the peer", paris.log)


async def test_names_that_a_reload_sets_appear_in_the_messages_of_the_running_link_and_pairs(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("db")]) as arrays:
        await arrays.create()
        arrays.name_sites()
        await manage(arrays.a.state, "config reload")
        named_from = len(arrays.a.log)
        await arrays.b.kill()
        await until_health(arrays.a.port, 1, "paris +no answer since")
        assert "paris is unreachable" in (await cli(arrays.a.port, "cci", "pairsplit", "-S", "db"))[2]
    log = arrays.a.log[named_from:]
    assert "link to paris is down" in log and "refused: paris is unreachable" in log
    assert not re.search("array 3009[56]|the peer", log)


async def test_either_site_reports_an_offline_volume_and_an_expiring_certificate(tmp_path: Path) -> None:
    arrays = HandWrittenSites(tmp_path, [PairSpec("db")])
    authority = Authority(tmp_path)
    arrays.name_sites()
    for array, serial, days in ((arrays.a, "30095", 365), (arrays.b, "30096", 10)):
        files = authority.issue(array.site, serial, ends=days).toml()
        array.config.write_text(array.config.read_text().replace("[remote_copy]\n", f"[remote_copy]\n{files}"))
    async with arrays:
        await arrays.create()
        await arrays.b.stop()
        (arrays.b.state / "db.vol").unlink()
        await arrays.b.start()
        expected = "offline at paris since .*db.vol", "volume move db --site paris", "of paris expires in 10 days"
        await until_health(arrays.a.port, 1, *expected, "berlin has the only current replica")
        await until_health(arrays.b.port, 2, *expected)


async def test_full_and_frozen_file_system_is_reported(
    disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    space = os.statvfs(disk)
    with (disk / "filler").open("wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, (space.f_bavail - space.f_blocks // 50) * space.f_frsize)
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", "--volume", f"1GiB,file={disk}/db.img") as array:
        session = await array.connect()
        await session.execute(0, TEST_UNIT_READY)  # a unit attention
        with frozen(require_tool("fsfreeze"), disk):
            write = asyncio.create_task(session.execute(0, write_cdb(0, 8), PAGE, timeout=120))
            await until_health(array.address[1], 1, "disk I/O is stalled", f"{disk} has only .* free")
        assert (await write).status == 0
        await session.logout()


async def test_unreadable_file_is_reported_until_it_recovers_but_an_injected_fault_is_not(tmp_path: Path) -> None:
    file = tmp_path / "db.img"
    volumes = "--volume", "1M,name=injected", "--volume", f"1M,name=db,file={file}"
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", *volumes, "--allow-faults") as array:
        assert (await cli(array.address[1], "fault", "injected", "fail,on=read"))[0] == 0
        session = await array.connect()
        os.truncate(file, 0)
        for lun in (0, 1):
            await session.execute(lun, TEST_UNIT_READY)  # a unit attention
            assert (await session.execute(lun, read_cdb(0, 8), data_in_length=len(PAGE))).status != 0
        await session.logout()

        await until_health(array.address[1], 2, "disk reads fail at .*; not served: db\n")
        os.truncate(file, 1 << 20)
        await until_health(array.address[1], 0, "^HEALTHY")
    assert f"volume db: reads of most of its disk keep failing: {file} is shorter than the volume" in array.log
    assert "volume injected: reads" not in array.log


async def test_host_gets_the_health_of_only_its_own_volumes(tmp_path: Path) -> None:
    volumes = "--volume", "1M,name=hidden", "--volume", f"1M,name=own,file={tmp_path}/own.img"
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", *volumes, "--access", "initiator=*,lun=1") as array:
        status, output, _ = await cli(array.address[1], "health", "--json")
        assert (status, [volume["name"] for volume in json.loads(output)["volumes"]]) == (0, ["own"])
        assert "hidden" not in output and str(tmp_path) not in output


async def test_array_without_volumes_is_healthy(tmp_path: Path) -> None:
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    async with running(site):
        assert (await site.cli("health")).output.splitlines()[0] == "HEALTHY: no volumes at berlin"


async def test_unreachable_array_is_exit_status_3_with_one_line() -> None:
    port = free_port()
    assert await cli(port, "health") == (
        3,
        "",
        f"pairvol: cannot connect to 127.0.0.1:{port}: Connection refused; check that the array is running,"
        " and give the address and port of its iSCSI portal\n",
    )
