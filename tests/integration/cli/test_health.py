"""``pairctl health`` and ``pairctl status`` against running arrays with named sites."""

import json
import re
from pathlib import Path

import pytest

from scripts.harness.configuration import PairSpec
from scripts.harness.processes import free_port
from scripts.harness.waiting import wait_until
from scripts.harness.witness import WitnessProcess
from tests.support.array_process import running_array
from tests.support.pair_of_arrays import ArrayUnderTest, PairOfArrays
from tests.support.pairctl import pairctl

pytestmark = pytest.mark.slow


def name_sites(arrays: PairOfArrays) -> None:
    for array, site, peer in ((arrays.a, "berlin", "paris"), (arrays.b, "paris", "berlin")):
        text = array.config.read_text().replace("[array]\n", f'[array]\nsite = "{site}"\n')
        array.config.write_text(text.replace("[remote_copy]\n", f'[remote_copy]\npeer_site = "{peer}"\n'))


async def until_health(array: ArrayUnderTest, exit_status: int, *patterns: str) -> None:
    seen = [(0, "", "")]

    async def is_reported() -> bool:
        seen[0] = status, output, _ = await pairctl(array.port, "health")
        return status == exit_status and all(re.search(pattern, output) for pattern in patterns)

    try:
        await wait_until(is_reported, within=60, what=f"exit status {exit_status} and {patterns}")
    finally:
        print(seen[0][1])


async def test_health_follows_the_loss_of_the_witness_and_of_a_site(tmp_path: Path) -> None:
    async with WitnessProcess(tmp_path) as witness:
        arrays = PairOfArrays(tmp_path, [PairSpec("db", stretched=True, group="shop")], witnesses=witness.urls)
        name_sites(arrays)
        berlin, paris = arrays.a, arrays.b
        try:
            await arrays.start()
            await arrays.create()
            await until_health(paris, 0, "^HEALTHY")
            _, output, _ = await pairctl(paris.port, "status")
            assert re.search(r"^db +0 +4.0 MiB +active/active +shop +paris, berlin +in sync", output, re.MULTILINE)

            await witness.kill()
            await until_health(paris, 1, "^AT RISK", r"witness +127.0.0.1:\d+ .* since ", "seen from berlin")
            await berlin.kill()
            takeover = "If berlin is certainly off: pairctl takeover shop --force\n"
            await until_health(paris, 2, "^NO SERVICE at paris since .*: db\n", "berlin +no answer since", takeover)
            assert (await pairctl(paris.port, "status"))[0] == 0
            _, _, warning = await pairctl(paris.port, "takeover", "shop", "--force", "--yes-i-know", "shop")
            assert "berlin" in warning and "30095" not in warning

            status, output, _ = await pairctl(paris.port, "health", "--json")
            assert status == 1 and "only_replica" in [each["kind"] for each in json.loads(output)["findings"]]
        finally:
            await arrays.stop()
    assert "stopping the only current replica of db" in paris.log
    assert "link to berlin is up" in paris.log and "link to berlin is down" in paris.log
    assert not re.search("array 3009[56]|the peer", paris.log)


async def test_host_gets_the_health_of_only_its_own_volumes(tmp_path: Path) -> None:
    volumes = "--volume", "1M,name=hidden", "--volume", f"1M,name=own,file={tmp_path}/own.img"
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", *volumes, "--access", "initiator=*,lun=1") as array:
        status, output, _ = await pairctl(array.address[1], "health", "--json")
        assert (status, [volume["name"] for volume in json.loads(output)["volumes"]]) == (0, ["own"])
        assert "hidden" not in output and str(tmp_path) not in output


async def test_array_without_volumes_is_healthy(tmp_path: Path) -> None:
    port, drop_ins = free_port(), tmp_path / "state" / "config.d"
    drop_ins.mkdir(parents=True)
    (drop_ins / "site.toml").write_text(f'[array]\nsite = "berlin"\nportals = ["127.0.0.1:{port}"]\n')
    async with running_array(tmp_path, "--state-dir", str(drop_ins.parent)):
        assert (await pairctl(port, "health"))[1].splitlines()[0] == "HEALTHY: no volumes at berlin"


async def test_unreachable_array_is_exit_status_2_with_one_line() -> None:
    port = free_port()
    assert await pairctl(port, "health") == (
        2,
        "",
        f"pairctl: cannot connect to 127.0.0.1:{port}: Connection refused\n",
    )
