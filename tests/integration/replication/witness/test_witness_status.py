"""Witness status as shown to an operator: the tiebreak result, and the reason why a witness is unusable."""

import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from storage_model.pair.states import Arbiter
from storage_model.standards.scsi_task import ScsiStatus
from target.configuration.credentials import load_witness
from target.configuration.witness import WitnessConfig
from target.emulator.faults.proxy import CutMode
from target.management.pair_control.takeover import TakeoverResult
from target.replication.witness.store import NoWitness, WitnessEndpoint
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.health_waits import wait_for_output
from tests.support.witness_process import EtcdProcess, WitnessProcess

pytestmark = pytest.mark.sample("none")

FORCED_TAKEOVER = "cci", "horctakeover", "data0", "--force", "--yes-i-know", "data0"


@asynccontextmanager
async def active_active(
    directory: Path, witnesses: tuple[str, str], arbiter: Arbiter, *b_options: str
) -> AsyncIterator[HandWrittenSites]:
    arrays = HandWrittenSites(directory, (PairSpec("data0", size="1MiB", active_active=True),), witnesses=witnesses)
    arrays.b.arguments += b_options

    async def agreed() -> bool:
        return (await arrays.a.status(0)).arbiter is arbiter

    async with arrays:
        await arrays.create()
        await wait_until(agreed, within=30, what=arbiter.name)
        yield arrays


async def until_status_contains(array: ArrayUnderTest, text: str) -> None:
    await wait_for_output(partial(cli, array.port, "status"), re.escape(text), within=30)


@pytest.mark.slow
async def test_both_arrays_report_the_tiebreak_result(tmp_path: Path) -> None:
    async with WitnessProcess(tmp_path) as witness, active_active(tmp_path, witness.urls, Arbiter.WITNESS) as arrays:
        await arrays.a.kill()
        await until_status_contains(arrays.b, "superseded: array 30096 took over without the replica at array 30095")
        await arrays.b.kill()
        await witness.kill()
        await arrays.a.start()
        await until_status_contains(arrays.a, "host I/O is held until")
        await witness.start()
        await until_status_contains(arrays.a, "array 30096 won the tiebreak at the witness")
        status, _, warning = await cli(arrays.a.port, *FORCED_TAKEOVER)
        assert status == TakeoverResult.PVOL_PSUE and "this replica may be stale" in warning, "no write of B is known"
        assert "voted" not in (await cli(arrays.a.port, "status"))[1]


@pytest.mark.slow
async def test_lost_path_to_the_witness_ends_the_protection_at_both_arrays(tmp_path: Path) -> None:
    web_port = free_port()

    async def read_metrics() -> str:
        async with aiohttp.ClientSession() as client, client.get(f"http://127.0.0.1:{web_port}/metrics") as response:
            return await response.text()

    async with WitnessProcess(tmp_path) as witness:
        options = f"--http=127.0.0.1:{web_port}"
        async with active_active(tmp_path, witness.urls, Arbiter.WITNESS, options) as arrays:
            assert (await cli(arrays.b.port, "pair", "wait", "data0", "protected"))[0] == 0
            assert 'pairvol_pair_protected{pair="data0"} 1.0' in await read_metrics()
            witness.paths[1].cut(CutMode.RESET)
            await until_status_contains(arrays.a, "the loss of a site; array 30096 cannot use the witness")
            status, _, error = await cli(arrays.b.port, "pair", "wait", "data0", "protected", "--timeout", "0")
            assert status == 1 and "this array cannot use the witness" in error
            metrics = await read_metrics()
            assert 'pairvol_pair_protected{pair="data0"} 0.0' in metrics and "pairvol_witness_usable 0.0" in metrics
            assert f'pairvol_witness_endpoint_up{{endpoint="{witness.urls[1]}"}} 0.0' in metrics
            assert (await arrays.b.status(0)).arbiter is Arbiter.WITNESS


async def test_forced_takeover_ends_the_wait_for_the_witness(tmp_path: Path) -> None:
    async with WitnessProcess(tmp_path) as witness, active_active(tmp_path, witness.urls, Arbiter.WITNESS) as arrays:
        await witness.kill()
        await arrays.b.kill()
        await until_status_contains(arrays.a, "host I/O is held until")
        assert (await cli(arrays.a.port, *FORCED_TAKEOVER))[0] == TakeoverResult.PVOL_PSUE
        assert (await arrays.a.write(0, 0, bytes(512))).status == ScsiStatus.GOOD


@pytest.mark.slow
@pytest.mark.parametrize("why", ["has no [witness]", pytest.param("space exceeded", marks=pytest.mark.system)])
async def test_unusable_witness_is_logged_once_and_io_continues(
    why: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    full = "space" in why
    if full:
        request.getfixturevalue("require_tool")("etcd")
    async with (
        EtcdProcess(tmp_path, "--quota-backend-bytes=1") if full else WitnessProcess(tmp_path) as witness,
        active_active(tmp_path, (witness.urls[0] * full, witness.urls[1]), Arbiter.P_VOL) as arrays,
    ):
        await until_status_contains(arrays.a, why)
        await until_status_contains(arrays.a, "the loss of a site; array 30095 cannot use the witness")
        await until_status_contains(arrays.b, why if full else f"seen from array 30095; the configuration {why}")
        assert (await arrays.b.write(0, 0, bytes(512))).status == ScsiStatus.GOOD
        await arrays.b.kill()
        assert (await arrays.a.write(0, 0, bytes(512))).status == ScsiStatus.GOOD
        assert arrays.a.log.count(why) == 1


@pytest.mark.parametrize(
    ("members", "other_array", "counts", "warns"),
    [
        (["here"], "there", False, False),
        (["here"], "127.0.0.2", True, False),
        (["::1"], "there", True, True),
        (["here", "there", "third"], "there", True, False),
    ],
)
def test_witness_on_the_arrays_own_machine_is_ignored_or_warned_about(
    members: list[str],
    other_array: str,
    counts: bool,
    warns: bool,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "here")
    store = load_witness(WitnessConfig(endpoints=tuple(WitnessEndpoint(host, 2379) for host in members)), other_array)
    assert (not isinstance(store, NoWitness), "this array's machine" in caplog.text) == (counts, warns)
