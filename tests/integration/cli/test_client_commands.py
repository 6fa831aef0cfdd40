"""The ``pairvol`` command against two arrays."""

import asyncio
import json
import os
import re
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME, PairOption, PairOut
from storage_model.protocol.pair_status import StatusFlag
from storage_model.standards.scsi_pages import VpdPage
from target.cli.main import main
from target.command_framework import connection
from target.testing.harness.processes import ROOT, free_port
from target.testing.harness.waiting import wait_until
from tests.support.array_process import running_array
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites

pytestmark = pytest.mark.sample("none")


async def changed(port: int, *arguments: str) -> str:
    """Run a pairvol command that must succeed, and return its output without the timing-dependent COPY or PAIR."""
    status, output, error = await cli(port, *arguments)
    assert (status, error) == (0, "")
    return re.sub(r" (COPY|PAIR)\b", "", output)


@asynccontextmanager
async def watching(port: int, *arguments: str) -> AsyncIterator[AsyncIterator[str]]:
    """Yield the output lines of ``status --watch``, and then check that Ctrl-C ends it."""
    command = "-m", "target", "-a", f"iscsi://127.0.0.1:{port}", "status", "--watch", "--interval", "0.1", *arguments
    process = await asyncio.create_subprocess_exec(sys.executable, *command, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    try:
        async with asyncio.timeout(30):
            yield (line.decode() async for line in process.stdout)
    finally:
        process.send_signal(signal.SIGINT)
        await process.communicate()
    assert process.returncode == 130


@pytest.mark.sample("all")
async def test_dry_run_of_a_creation_names_the_volume_that_it_overwrites(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0")]) as arrays:
        create = "cci", "paircreate", "data0", "--dry-run"

        assert "unless the volume there has data or hosts" in await changed(arrays.a.port, *create)
        assert "data0 at array 30096 is overwritten" in await changed(arrays.a.port, *create, "--overwrite")


async def test_create_split_swap_and_delete_a_pair(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0"), PairSpec("data1")]) as arrays:
        a = arrays.a.port
        b = arrays.b.port
        assert (await changed(a, "cci", "paircreate", "data0", "--wait")).startswith("data0: P-VOL\n")
        assert await cli(b, "pair", "wait", "data0") == (0, "data0: in sync; the primary site is array 30095\n", "")
        status, output, _ = await cli(a, "cci", "pairdisplay", "--peer", f"iscsi://127.0.0.1:{b}")
        assert status == 0
        assert [line.split()[-5] for line in output.splitlines()[1:3]] == ["NEVER", "NEVER"]
        status, _, error = await cli(a, "cci", "pairresync", "data0")
        assert status == 228 and error.startswith("pairvol: resync data0: 228 invalid state: the pair is in sync; ")
        assert "run pairvol pair swap data0 --to SITE" in error
        assert await changed(a, "cci", "pairsplit", "data0", "-rw") == "data0: P-VOL PSUS\n"
        assert await cli(a, "pair", "wait", "data0", "--timeout", "0.3") == (
            1, "", "pairvol: wait data0: timed out after 0.3 s; data0 is split\n",
        )  # fmt: skip
        _, output, _ = await cli(b, "cci", "pairdisplay", "--json", "data0")
        (pair,) = json.loads(output)
        assert (pair["role"], pair["state"], pair["s_vol_writable"]) == ("S-VOL", "PSUS", True)
        assert await changed(b, "cci", "pairresync", "data0", "--swap") == "data0: P-VOL\n"
        await arrays.b.until(0, PairState.PAIR)
        _, output, _ = await cli(b, "cci", "pairdisplay", "--json")
        assert [(pair["pair"], pair["role"]) for pair in json.loads(output)] == [("data0", "P-VOL"), ("data1", "SMPL")]
        assert await changed(a, "cci", "pairsplit", "-S", "data0") == "data0: not paired\n"
        status, output, _ = await cli(b, "cci", "pairevtwait", "data0", "-s", "SMPL", "--json")
        assert (status, [pair["state"] for pair in json.loads(output)]) == (0, ["SMPL"])
        status, _, error = await cli(b, "pair", "wait", "data0")
        assert (status, error) == (2, "pairvol: data0 is not replicated; see pairvol health\n")


@pytest.mark.slow
async def test_cci_command_names_options_and_exit_statuses(tmp_path: Path) -> None:
    pairs = (PairSpec("data0", group="g"), PairSpec("data1", group="g"), PairSpec("other"))
    async with HandWrittenSites(tmp_path, pairs) as arrays:
        a = arrays.a.port
        b = arrays.b.port
        assert (await cli(a, "cci", "pairvolchk", "-g", "g", "-ss"))[0] == 11
        assert await changed(a, "cci", "paircreate", "-g", "g", "-vl", "-f", "never") == "data0: P-VOL\ndata1: P-VOL\n"
        assert await cli(a, "cci", "pairevtwait", "-g", "g", "-s", "PAIR", "-t", "20") == (0, "", "")
        await arrays.b.until(0, PairState.PAIR)
        await arrays.b.until(1, PairState.PAIR)
        assert [(await cli(port, "cci", "pairvolchk", "-g", "g"))[0] for port in (a, b)] == [2, 3]
        status, output, _ = await cli(b, "cci", "pairvolchk", "-d", "data0", "-ss")
        assert (status, output) == (33, "pairvolchk : data0 : Volstat is S-VOL.[status = PAIR fence = NEVER]\n")
        assert [(await cli(port, "cci", "paircurchk", "-g", "g", "-IH0"))[0] for port in (a, b)] == [225, 0]
        _, output, _ = await cli(a, "cci", "pairdisplay", "-g", "g", "-fcx", "-CLI", "-l")
        assert [line.split()[8:12] for line in output.splitlines()[1:]] == 2 * [["P-VOL", "PAIR", "NEVER", "100"]]
        status, _, error = await cli(a, "cci", "pairevtwait", "-g", "g", "-s", "PSUS", "-t", "0.2")
        assert (status, error) == (
            233,
            "pairvol: evtwait g: PSUS not reached within 0.2 s; current state: PAIR, PAIR\n",
        )
        assert (await cli(a, "cci", "pairvolchk", "nope"))[0] == 242
        assert (await cli(a, "cci", "pairvolchk", "other"))[0] == 1
        status, output, _ = await cli(a, "pair", "wait", "g")
        assert (status, [line.split(";")[0] for line in output.splitlines()]) == (
            0,
            ["data0: in sync", "data1: in sync"],
        )
        # One pair of the group is in the wrong state, so no pair is changed.
        assert (await cli(a, "cci", "pairsplit", "data1", "-rw"))[0] == 0
        status, _, error = await cli(a, "cci", "pairresync", "-g", "g", "-swaps")
        assert (status, error.split(":")[1]) == (228, " resync data1")
        assert (await cli(a, "cci", "pairvolchk", "-g", "g", "-ss"))[0] == 26
        swapped = await changed(a, "cci", "pairresync", "data1", "-swapp", "--peer", f"iscsi://127.0.0.1:{b}")
        assert swapped == "data1: P-VOL\n"
        assert (await cli(b, "cci", "pairvolchk", "data1"))[0] == 2
        status, _, error = await cli(a, "cci", "pairsplit", "-g", "g", "-S")
        assert (status, "primaries at both sites" in error) == (228, True)
        assert (await cli(a, "cci", "pairsplit", "-d", "data1", "-S"))[0] == 0
        status, _, error = await cli(a, "cci", "paircreate", "-g", "g", "-vl")
        assert (status, error) == (
            228,
            "pairvol: create data0: 228 invalid state: the volume is already paired;"
            " no pair of the group was changed; to resume replication, run pairvol pair resync data0\n",
        )
        assert (await cli(a, "cci", "pairsplit", "-g", "g", "-S"))[0] == 0
        assert (await cli(a, "cci", "pairvolchk", "-g", "g", "-ss"))[0] == 11


@pytest.mark.slow
async def test_verify_finds_corruption_and_resync_repairs_it(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0", group="g"), PairSpec("data1", group="g")]) as arrays:
        a = arrays.a.port
        b = arrays.b.port
        await arrays.create(0)
        status, _, error = await cli(a, "volume", "verify", "g")
        assert status == 2 and error.startswith(
            "pairvol: verify data1: the volume is not paired; no verify was started for the group; create the pair"
        )
        assert await cli(a, "volume", "verify", "data0") == (0, "data0: 4.0 MiB compared, equal\n", "")
        with (arrays.b.state / "data0.vol").open("r+b") as file:  # silent corruption, bypassing the array
            file.seek(1 << 20)
            file.write(b"rot")
        status, verified, _ = await cli(a, "volume", "verify", "data0")
        assert (status, verified.split("; to repair")[0]) == (
            1, "data0: 4.0 MiB compared, 64.0 KiB in regions that differ",
        )  # fmt: skip
        _, output, _ = await cli(a, "cci", "pairdisplay", "data0", "--json")
        (pair,) = json.loads(output)
        assert (pair["differing_bytes"], pair["copy_rate"], pair["seconds_left"]) == (64 << 10, None, None)
        assert pair["verify"] == {
            "state": "ended", "compared_bytes": 4 << 20, "differing_bytes": 64 << 10, "busy_bytes": 0,
        }  # fmt: skip
        assert (await cli(b, "volume", "verify", "data0"))[:2] == (status, verified)
        assert (await cli(a, "pair", "split", "data0"))[0] == 0
        assert (await cli(a, "pair", "resync", "data0"))[0] == 2  # it would overwrite the mismatch
        assert (await cli(a, "pair", "resync", "data0", "--force"))[0] == 0
        await arrays.a.until(0, PairState.PAIR)
        assert arrays.equal()
        assert (await cli(a, "volume", "verify", "data0"))[0] == 0


@pytest.mark.slow
async def test_copy_rate_can_be_changed_and_progress_is_displayed(tmp_path: Path) -> None:
    slow = PairSpec("data0", size="16MiB", copy_rate="64KiB")
    async with HandWrittenSites(tmp_path, [slow]) as arrays:
        a = arrays.a.port
        b = arrays.b.port
        for lba in range(0, 32768, 128):
            await arrays.a.write(0, lba, b"data" * 128)
        await arrays.a.control(0, PairOut.CREATE)

        async def moving() -> bool:
            return (await arrays.a.status(0)).bytes_per_second > 0

        await wait_until(moving, within=15, what="a copy with a speed")
        _, output, _ = await cli(a, "cci", "pairdisplay", "-v", "data0")
        assert "data0: copy_rate 64.0 KiB/s; " in output and " to copy\n" in output
        assert re.search(r"^copying data0: \d+%, .*/s, about [\d.]+ (s|min|h)$", output, re.MULTILINE)
        assert (await cli(a, "pair", "throttle", "data0", "unlimited"))[::2] == (0, "")
        await arrays.a.until(0, PairState.PAIR)  # this would take four minutes at the old rate
        assert (await cli(b, "pair", "throttle", "data0", "2MiB"))[::2] == (0, "")
        assert (await arrays.a.status(0)).copy_rate == (await arrays.b.status(0)).copy_rate == 2 << 20
        assert (await cli(a, "pair", "throttle", "data0", "4MiB"))[::2] == (0, "")
        assert (await cli(a, "volume", "verify", "data0", "--no-wait"))[0] == 0
        async with watching(a, "data0") as lines:
            while "verifying data0: " not in await anext(lines):
                pass
        assert (await cli(a, "volume", "verify", "data0"))[:2] == (0, "data0: 16.0 MiB compared, equal\n")
        arrays.a.config.write_text(arrays.a.config.read_text().replace('"64KiB"', '"1MiB"'))
        os.kill(arrays.a.process.pid, signal.SIGHUP)

        async def reread() -> bool:
            return (await arrays.a.status(0)).copy_rate == 1 << 20

        await wait_until(reread, within=10, what="the copy_rate of the configuration")


@pytest.mark.slow
async def test_takeover_swaps_when_connected_and_needs_force_when_partitioned(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0"), PairSpec("data1")]) as arrays:
        a = arrays.a.port
        b = arrays.b.port
        await arrays.create()
        assert (await cli(a, "cci", "horctakeover", "data0"))[0] == 0
        assert (await cli(b, "cci", "horctakeover", "data0"))[0] == 1
        await arrays.a.until(0, PairState.PAIR)
        assert (await cli(b, "cci", "pairvolchk", "data0", "-ss"))[0] == 23
        await arrays.cut()
        await arrays.a.until(0, PairState.PSUE)
        status, _, error = await cli(a, "cci", "horctakeover", "data0")
        assert (status, "take over with --force" in error) == (225, True)
        status, output, _ = await cli(a, "cci", "horctakeover", "data0", "--force", "--yes-i-know", "data0", "--json")
        (pair,) = json.loads(output)
        assert (status, pair["exit_status"], pair["role"], pair["peer_superseded"]) == (2, 2, "P-VOL", True)
        assert (await arrays.a.write(0, 100, b"a" * 512)).status == 0
        assert (await arrays.b.write(0, 900, b"b" * 512)).status == 0
        await arrays.restore_link()

        async def superseded() -> bool:
            return bool((await arrays.b.status(0)).flags & StatusFlag.SUPERSEDED)

        await wait_until(superseded, what="array B to be superseded")
        _, output, _ = await cli(b, "cci", "pairdisplay", "data0")
        assert (
            "SPLIT BRAIN" in output and "keep the data of array 30095: pairvol pair resync data0 --from 30095" in output
        )
        status, _, error = await cli(b, "cci", "horctakeover", "data0")
        assert (status, "a resync needs a source" in error) == (225, True)
        assert "a new WWID can interrupt the hosts at both sites" in output
        assert (
            "data0 gets a new WWID" in (await cli(b, "cci", "pairresync", "data0", "--good", "p", "--dry-run")).output
        )
        assert (await cli(a, "cci", "pairresync", "data0", "--good", "p"))[0] == 0
        await arrays.b.until(0, PairState.PAIR)
        assert arrays.b.file("data0")[100 * 512 : 101 * 512] == b"a" * 512
        assert arrays.b.file("data0")[900 * 512 : 901 * 512] == bytes(512)


@pytest.mark.slow
async def test_group_is_changed_and_taken_over_atomically(tmp_path: Path) -> None:
    pairs = (PairSpec("data0", group="g"), PairSpec("data1", group="g"), PairSpec("other"))
    async with HandWrittenSites(tmp_path, pairs) as arrays:
        a = arrays.a.port
        b = arrays.b.port
        assert (await cli(a, "cci", "paircreate", "-g", "g"))[0] == 0
        for lun in (0, 1):
            await arrays.b.until(lun, PairState.PAIR)
        assert (await cli(b, "cci", "horctakeover", "-g", "g"))[0] == 1
        assert arrays.a.log.count("group g: committed atomically: data0, data1") == 2, (
            "created; out of PAIR, without a split"
        )
        for lun in (0, 1):
            assert (await arrays.b.until(lun, PairState.PAIR)).role is PairRole.P_VOL
        assert (await cli(a, "cci", "pairsplit", "-g", "g", "-rw"))[0] == 0
        assert (await cli(a, "cci", "pairresync", "data0", "-swaps"))[0] == 0
        assert (await cli(b, "cci", "pairvolchk", "-g", "g"))[0] == 236
        await arrays.a.until(0, PairState.PAIR)
        assert await changed(b, "cci", "pairresync", "-g", "g") == "data0: S-VOL\ndata1: P-VOL\n", (
            "data0 is already in PAIR"
        )
        await arrays.b.until(1, PairState.PAIR)
        status, _, error = await cli(b, "cci", "pairsplit", "-g", "g")
        assert (status, error) == (
            228,
            "pairvol: split g: 228 invalid state: the group has primaries at both sites: change its pairs one by one;"
            " no pair of the group was changed; pairvol status lists them;"
            " select each with --single, or with -d in pairvol cci\n",
        )
        assert (await cli(b, "cci", "horctakeover", "-g", "g"))[0] == 1
        await arrays.b.until(0, PairState.PAIR)
        await arrays.cut()
        assert (await arrays.b.write(1, 0, b"b" * 512)).status == 0  # prevents an automatic resync
        status, output, _ = await cli(a, "cci", "horctakeover", "-g", "g", "--force", "--yes-i-know", "g", "--json")
        assert (status, [pair["exit_status"] for pair in json.loads(output)]) == (2, [2, 2])
        assert [pair["role"] for pair in json.loads(output)] == ["P-VOL", "P-VOL"]
        await arrays.restore_link()
        assert (await cli(b, "cci", "pairvolchk", "-g", "g", "-ss"))[0] == 35
        assert (await cli(a, "cci", "pairresync", "-g", "g", "--good", "p"))[0] == 0
        for lun in (0, 1):
            await arrays.b.until(lun, PairState.PAIR)


async def test_symlink_name_selects_the_verb_and_watch_follows_until_sigint(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0")]) as arrays:
        url = f"iscsi://127.0.0.1:{arrays.a.port}"
        link = tmp_path / "pairvolchk"
        link.symlink_to(ROOT / "target/__main__.py")
        process = await asyncio.create_subprocess_exec(
            sys.executable, str(link), "-a", url, "data0", "-ss", env={**os.environ, "PYTHONPATH": str(ROOT)},
            stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        output, _ = await process.communicate()
        assert (process.returncode, output) == (11, b"pairvolchk : data0 : Volstat is SMPL.\n")
        async with watching(arrays.a.port, "--json") as lines:
            assert json.loads(await anext(lines))["volumes"][0]["state"] == "not paired"
            await arrays.create()
            while json.loads(await anext(lines))["volumes"][0]["state"] != "in sync":
                pass


@pytest.mark.slow
async def test_errors_and_link_loss_are_explained(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0")]) as arrays:
        assert (await cli(arrays.a.port, "cci", "pairsplit", "nope"))[::2] == (
            2, "pairvol: no volume or group nope (replicated volumes: data0);"
            " give a name that pairvol status lists under VOLUME or GROUP\n",
        )  # fmt: skip
        status, output, _ = await cli(arrays.a.port, "cci", "pairdisplay")
        assert output.splitlines()[3] == "(R) lines are inferred by array 30095; use --peer to query the peer"
        await arrays.create()
        await arrays.cut()
        await arrays.a.until(0, PairState.PSUE)
        status, output, _ = await cli(arrays.a.port, "cci", "pairdisplay")
        assert status == 0
        assert output.splitlines()[2].split()[4:6] == ["-.S-VOL", "----"]
        down = r"array 30096 +no answer since [-\d ]*\d\d:\d\d:\d\d; it may be down, or cut off \(.+\)"
        assert re.fullmatch(down, output.splitlines()[4])
        peer = f"iscsi://127.0.0.1:{arrays.b.port}"
        _, output, _ = await cli(arrays.a.port, "cci", "pairdisplay", "--peer", peer)
        assert re.fullmatch(down, output.splitlines()[3]) and "array 30095 has the only current replica" in output
        status, output, error = await cli(arrays.a.port, "cci", "pairresync", "data0")
        assert (status, output, error.partition("pairvol: array 30096: no answer")[0]) == (
            228, "",
            "pairvol: resync data0: 228 invalid state: the pair is suspended, so a resync needs a source;"
            " run pairvol pair resync data0 --from 30095 (keep the data of array 30095)"
            " or pairvol pair resync data0 --from 30096"
            " (keep the data of array 30096), once array 30096 is reachable: the link to it is down\n",
        )  # fmt: skip
        unreachable = f"iscsi://127.0.0.1:{free_port()}"
        _, _, error = await cli(arrays.a.port, "cci", "pairdisplay", "--peer", unreachable)
        assert error == (
            f"pairvol: cannot connect to {unreachable.removeprefix('iscsi://')}: Connection refused;"
            " check that the array is running, and give the address and port of its iSCSI portal\n"
        )
        assert (await cli(arrays.a.port, "cci", "pairsplit", "-S", "data0", "--force"))[0] == 0
        status, _, error = await cli(arrays.a.port, "cci", "paircreate", "data0")
        assert status == 221
        assert error.startswith("pairvol: create data0: 221 command rejected: ")


async def test_create_reports_a_pair_name_mismatch_between_sites(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0")]) as arrays:
        await arrays.b.stop()
        arrays.b.config.write_text(arrays.b.config.read_text().replace("data0", "disk0"))
        await arrays.b.start()
        await wait_until(lambda: "not configured at the peer" in arrays.a.log, what="the handshake")
        status, _, error = await cli(arrays.a.port, "cci", "paircreate", "data0")
        assert status != 0 and "data0: the pair is configured at array 30095, but not at array 30096" in error
        assert "disk0: the pair is configured at array 30096" in error and "the same name at both sites" in error
        assert not re.search(f"{ADMIN_INITIATOR_NAME}.*logged in", arrays.a.log), "monitors poll with pairvol"


async def test_denied_login_reports_the_initiator_name_that_needs_a_rule(tmp_path: Path) -> None:
    arguments = "--portal", "127.0.0.1:0", "--volume", "1M", "--access", "initiator=iqn.2026-11.org.example:*"
    async with running_array(tmp_path, *arguments) as array:
        for url in ((), ("-a", array.urls[0].removesuffix("/0"))):
            status, _, error = await cli(array.address[1], "status", *url)
            assert status == 2 and f"the array needs an access rule for {ADMIN_INITIATOR_NAME}" in error


async def test_failed_login_at_the_default_portal_reports_that_no_array_was_selected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def fail(*words: str) -> tuple[int, str]:
        return await asyncio.to_thread(main, list(words)), capsys.readouterr().err

    for name in [name for name in os.environ if name.startswith("PAIRVOL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(connection, "has_site_record", lambda state_dir: False)
    monkeypatch.setattr(connection, "SYSTEM_STATE_DIR", tmp_path / "missing")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    arguments = "--portal", "127.0.0.1:0", "--volume", "1M", "--access", "initiator=iqn.2026-11.org.example:*"
    async with running_array(tmp_path, *arguments) as array:
        address = f"127.0.0.1:{array.address[1]}"
        monkeypatch.setattr(connection, "DEFAULT_ARRAY_URL", f"iscsi://{address}")
        start = f"pairvol: no array was selected, and the default, {address},"
        for words in (("health",), ("snapshot", "delete", "db", "one", "--force"), ("cci", "pairdisplay")):
            _, error = await fail(*words)
            assert error == f"{start} refused the login; add -a STATE_DIR, or set PAIRVOL_ARRAY\n"
        with monkeypatch.context() as selected:
            selected.setenv("PAIRVOL_ARRAY", f"iscsi://{address}")
            assert "the array needs an access rule" in (await fail("health"))[1]
    status, error = await fail("status")
    assert status == 3 and error.startswith(f"{start} does not answer; add -a STATE_DIR")


@pytest.mark.slow
async def test_losses_of_resync_and_delete_are_planned_and_need_force(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0")]) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        await a.control(0, PairOut.SPLIT, PairOption.S_VOL_WRITABLE)
        host = await b.connect("iqn.2026-11.org.example:backup")
        await host.execute(0, *build_command("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION, read=64))
        assert (await b.write(0, 0, b"b" * 512)).status == 0
        for verb, kind, loss in (
            (("pairresync",), "data", "the writes to data0 that only array 30096 has are discarded"),
            (("pairsplit", "-S"), "host_disk", "host iqn.2026-11.org.example:backup loses data0"),
        ):
            status, _, error = await cli(a.port, "cci", *verb, "data0")
            assert status == 228 and loss in error and error.endswith("repeat it with --force\n")
            status, output, _ = await cli(
                b.port if "-S" in verb else a.port, "cci", *verb, "data0", "--force", "--dry-run", "--json"
            )
            assert status == 0 and any(
                each["kind"] == kind and loss in each["text"] for each in json.loads(output)["losses"]
            )
        assert (await cli(b.port, "cci", "horctakeover", "data0", "--dry-run")).output.startswith(
            "would make array 30096 the primary site"
        )
        assert (await cli(a.port, "cci", "pairsplit", "data0", "--dry-run")).status == 228
        assert (await a.status(0)).state is PairState.PSUS
        assert (await cli(a.port, "cci", "pairresync", "data0", "--force")).status == 0
        host.close()
