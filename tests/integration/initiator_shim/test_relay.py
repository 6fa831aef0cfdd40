"""The shim as a transparent relay (Figure 6), and its command line."""

import asyncio
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import discover
from storage_model.standards.scsi_task import TaskFunction
from target.testing.harness.processes import ChildProcess, free_port
from target.testing.harness.waiting import wait_until
from tests.support.array_process import running_array
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.client_tools import run
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.raw_initiator import RawInitiator
from tests.support.shims import GOOD, ShimUnderTest, plain_array, shim
from tests.support.shims import PLAIN_TARGET as TARGET

pytestmark = pytest.mark.sample("none")


@asynccontextmanager
async def plain_shim(directory: Path) -> AsyncIterator[ShimUnderTest]:
    async with plain_array(directory) as port, shim(directory, port) as running:
        yield running


@pytest.mark.sample("all")
async def test_discovery_returns_the_shims_address(tmp_path: Path) -> None:
    async with plain_shim(tmp_path) as running:
        assert running.urls == [f"iscsi://127.0.0.1:{running.port}/{TARGET}/{lun}" for lun in (0, 1)]
        assert await discover("127.0.0.1", running.port) == [(TARGET, [f"127.0.0.1:{running.port},1"])]


@pytest.mark.parametrize("digests", [False, True])
async def test_reads_writes_resets_and_pings_are_relayed(tmp_path: Path, digests: bool) -> None:
    data = bytes(range(256)) * 4096
    async with plain_shim(tmp_path) as running:
        host = await running.host(digests=digests)
        assert host.negotiated.header_digest == host.negotiated.data_digest == digests
        blocks = len(data) // 512
        assert (await host.execute(0, write_cdb(0, blocks), data)).status == GOOD
        read = await host.execute(0, read_cdb(0, blocks), data_in_length=len(data))
        assert read.data_in == data
        small = read_cdb(0, 8)
        outcomes = await asyncio.gather(*(host.execute(0, small, data_in_length=4096) for _ in range(200)))
        assert all(outcome.data_in == data[:4096] for outcome in outcomes)
        assert await host.task_management(TaskFunction.LOGICAL_UNIT_RESET, 0) == 0
        await host.ping()
        await host.logout()


async def test_reserve_of_a_non_quorum_volume_is_relayed(tmp_path: Path) -> None:
    async with plain_shim(tmp_path) as running:
        host = await running.host("one")
        other = await running.host("two")
        assert (await host.execute(0, RESERVE_6)).status == GOOD
        assert (await other.execute(0, RESERVE_6)).status == 0x18
        host.close()
        other.close()


def log_messages_of(running: ShimUnderTest, host: str) -> list[str]:
    """Return the shim's log messages about a host, without the host's name and address."""
    rests = (line.partition(f"iqn.2026-11.org.example:{host} at 127.0.0.1:")[2] for line in running.log.splitlines())
    return [line.partition(": ")[2] for line in rests if line and line.partition(": ")[0].isdecimal()]


async def test_log_distinguishes_logins_logouts_and_lost_connections(tmp_path: Path) -> None:
    async with plain_array(tmp_path) as port, shim(tmp_path, port) as running:
        polite, gone, kept = [await running.host(name) for name in ("polite", "gone", "kept")]
        await polite.logout()
        gone.close()
        async with RawInitiator.connection(("127.0.0.1", running.port)) as wrong:  # stays open, so the array closes it
            names = {"InitiatorName": "iqn.2026-11.org.example:wrong", "TargetName": f"{TARGET}-not"}
            wrong.send(wrong.login_request(names))
            await wrong.hung_up()
        await discover("127.0.0.1", running.port, "iqn.2026-11.org.example:curious")
        login = f"logged in to {TARGET}"
        refused = "login rejected with status 0203h; see the array's log for the cause"
        expected = {
            "polite": [login, "logged out"],
            "gone": [login, "connection closed by the host: without a logout"],
            "kept": [login],
            "wrong": [f"connection closed by the array: {refused}"],
            "curious": ["logged in for discovery", "logged out"],
        }
        await wait_until(
            lambda: {host: log_messages_of(running, host) for host in expected} == expected, what="the log"
        )
        running.process._process.send_signal(signal.SIGTERM)
        await kept.ended
        lines = [login, "connection closed by the shim: shutting down"]
        await wait_until(lambda: log_messages_of(running, "kept") == lines, what="the shutdown in the log")


async def test_log_names_the_array_when_its_crash_closes_a_connection(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data0")]) as arrays, shim(tmp_path, arrays.a.port) as running:
        host = await running.host()
        await arrays.a.kill()
        await host.ended
        await wait_until(
            lambda: "closed by the array: " in log_messages_of(running, "host")[-1], what="the close in the log"
        )


async def test_qemu_through_the_shim(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    async with plain_shim(tmp_path) as running:
        options = f"driver=iscsi,transport=tcp,portal=127.0.0.1:{running.port},target={TARGET},lun=0"
        pattern = ["-c", "write -P 7 1M 4M", "-c", "read -P 7 1M 4M", "-c", "read -P 0 0 1M", "-c", "flush"]
        for digest in ("", ",header-digest=crc32c"):
            status, output = await run(require_tool("qemu-io"), *pattern, "--image-opts", options + digest)
            assert status == 0, output
            assert "Pattern verification failed" not in output


async def test_libiscsi_through_the_shim(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    async with plain_shim(tmp_path) as running:
        status, output = await run(require_tool("iscsi-ls"), "-s", f"iscsi://127.0.0.1:{running.port}")
        assert status == 0
        assert f"Target:{TARGET} Portal:127.0.0.1:{running.port},1" in output
        status, output = await run(require_tool("iscsi-inq"), running.urls[1])
        assert status == 0
        assert "DIRECT_ACCESS" in output


async def test_signal_stops_the_shim_cleanly(tmp_path: Path) -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        async with plain_array(tmp_path) as port, shim(tmp_path, port) as running:
            host = await running.host()
            running.process._process.send_signal(number)
            async with asyncio.timeout(10):
                await running.process._process.wait()
                await host.ended
            assert running.process.exit_status == 0
            assert "Traceback" not in running.log


async def test_invalid_arguments_give_a_one_line_error(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "target", "shim"]
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        unused_port = taken.getsockname()[1]
        async with plain_array(tmp_path) as port:
            taken.listen()
            in_use = ["--array", f"127.0.0.1:{port}", "--listen", f"127.0.0.1:{unused_port}"]
            assert await run(*command, *in_use) == (
                2,
                f"pairvol: --listen 127.0.0.1:{unused_port}: Address already in use; choose another address or port\n",
            )
    for wrong in (["--array", "somewhere"], ["--deadline", "0"], ["--broker", "http://h"], ["--name", "a/b"]):
        status, output = await run(*command, *wrong)
        assert status == 2
        assert output.startswith(f"pairvol: {wrong[0]}") and output.count("\n") == 1


async def test_shim_that_waits_for_its_array_logs_the_cause_and_can_be_stopped(tmp_path: Path) -> None:
    array = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-m", "target", "shim", "--array", array, "--listen", "127.0.0.1:0"]
    process = await ChildProcess.start("shim", command, tmp_path)
    try:
        await wait_until(lambda: f"--array {array}: cannot connect" in process.log.read_text(), within=60)
    finally:
        await process.end()
    assert process.exit_status == 0


async def test_garbage_from_one_client_does_not_affect_other_sessions(tmp_path: Path) -> None:
    async with plain_shim(tmp_path) as running:
        host = await running.host()
        for garbage in (b"GET / HTTP/1.1\r\n\r\n" * 10, bytes(200), b"\xff" * 4096, b"\x43"):
            reader, writer = await asyncio.open_connection("127.0.0.1", running.port)
            writer.write(garbage)
            async with asyncio.timeout(10):
                with suppress(OSError):  # a close with unread garbage is a reset
                    writer.write_eof()
                    await reader.read()
            writer.transport.abort()
        assert (await host.execute(0, TEST_UNIT_READY)).status == GOOD
        assert "Traceback" not in running.log
        host.close()


async def test_discovery_returns_the_advertised_address_behind_nat(tmp_path: Path) -> None:
    """The shim must never return the array's address, because hosts would then bypass it."""
    arguments = ("--portal", "127.0.0.1:0", "--volume", "1MiB", "--advertise", "203.0.113.5:3260")
    async with running_array(tmp_path, *arguments) as array:
        assert await discover(*array.address) == [(array.iqn, ["203.0.113.5:3260,1"])]
        port = array.address[1]
        async with shim(tmp_path, port) as plain, shim(tmp_path, port, "--advertise", "[2001:db8::5]:3261") as inside:
            assert await discover("127.0.0.1", plain.port) == [(array.iqn, [f"127.0.0.1:{plain.port},1"])]
            assert await discover("127.0.0.1", inside.port) == [(array.iqn, ["[2001:db8::5]:3261,1"])]
