"""``pairvol serve --trace``: one log line per command, or a packet capture for Wireshark."""

import asyncio
import os
import re
import resource
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from initiator_shim.pair_client import send_pair_control
from storage_model.protocol.pair_cdb import PairControlOut, PairOut
from storage_model.standards.pcapng import file_header
from storage_model.standards.scsi_cdb import OperationCode, encode_block_cdb
from target.iscsi.captures import MAX_BACKLOG_BYTES
from target.iscsi.trace_output import Trace
from tests.support.array_command import ANY, assert_user_error
from tests.support.array_process import HOST, running_array

pytestmark = pytest.mark.sample("none")


async def test_cdb_trace_logs_one_line_per_command(tmp_path: Path) -> None:
    """The trace includes reads and writes that would otherwise take the fast path."""
    async with running_array(tmp_path, *ANY, "--volume", f"64MiB,file={tmp_path}/disk", "--trace", "cdb") as array:
        session = await array.connect()
        await session.execute(0, encode_block_cdb(OperationCode.WRITE_10, 8, 8), bytes(4096))
        await session.execute(0, encode_block_cdb(OperationCode.READ_10, 999999, 1), b"", 512)
        await session.logout()
        lines = [line.partition(f"({HOST}) ")[2] for line in array.log.splitlines() if " pairvol.trace: " in line]
    assert [re.sub(r"[\d.]+ ms", "… ms", line) for line in lines] == [
        "LUN 0 TEST UNIT READY [00 00 00 00 00 00]: CHECK CONDITION,"
        " UNIT ATTENTION, power on reset or bus device reset occurred (6/29/00) in … ms",
        "LUN 0 WRITE(10) LBA 8, 8 blocks [2a 00 00 00 00 08 00 00 08 00]: GOOD in … ms",
        "LUN 0 READ(10) LBA 999999, 1 blocks [28 00 00 0f 42 3f 00 00 01 00]: CHECK CONDITION,"
        " ILLEGAL REQUEST, logical block address out of range (5/21/00) in … ms",
    ]


async def test_packet_capture_is_decoded_by_tshark(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    tshark = require_tool("tshark")
    capture = tmp_path / "trace.pcapng"
    arguments = "--volume", f"64MiB,file={tmp_path}/disk", "--trace", str(capture)
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", "--portal", "[::1]:0", *arguments) as array:
        session = await array.connect()
        await session.execute(0, encode_block_cdb(OperationCode.WRITE_10, 8, 2048), bytes(1 << 20))
        data = await session.execute(0, encode_block_cdb(OperationCode.READ_10, 8, 256), b"", 128 << 10)
        assert len(data.data_in) == 128 << 10
        await session.logout()

    def shown(filter_: str) -> list[str]:
        command = [tshark, "-r", str(capture), "-Y", filter_]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout.splitlines()

    assert shown("_ws.malformed or tcp.analysis.flags or _ws.expert.severity == error") == []
    decoded = "\n".join(shown("iscsi"))
    for expected in (
        "Login Command",
        "Write(10) LUN: 0x00 (LBA: 0x00000008, Len: 2048)",
        "(Read(10)) (Good)",
        "Logout",
    ):
        assert expected in decoded, decoded


def test_unwritable_trace_file_is_a_user_error(tmp_path: Path) -> None:
    file = tmp_path / "none" / "trace.pcapng"
    assert_user_error([*ANY, "--volume", "64MiB", "--trace", str(file)], f"--trace {file}: No such file")


@pytest.mark.parametrize("exists", [False, True])
def test_only_its_owner_can_read_a_capture(tmp_path: Path, exists: bool) -> None:
    capture = tmp_path / "trace.pcapng"
    if exists:
        capture.touch()
        capture.chmod(0o666)
    Trace([str(capture)]).close()
    assert capture.stat().st_mode & 0o777 == 0o600


async def test_full_capture_ends_with_a_whole_packet_and_hosts_continue(tmp_path: Path) -> None:
    capture = tmp_path / "trace.pcapng"
    async with running_array(tmp_path, *ANY, "--volume", "64MiB", "--trace", str(capture)) as array:
        resource.prlimit(array.process.pid, resource.RLIMIT_FSIZE, (100_001, 100_001))
        for _ in range(2):
            session = await array.connect()
            reply = await session.execute(0, encode_block_cdb(OperationCode.WRITE_10, 0, 512), bytes(256 << 10))
            assert reply.status == 0
            await session.logout()
        assert array.log.count(f"--trace {capture}: File too large; the capture has ended") == 1

    data = capture.read_bytes()
    assert data[-int.from_bytes(data[-4:], "little") :][4:8] == data[-4:]  # a block has its length at both ends


def test_capture_whose_reader_has_left_ends_alone(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    with closing(Trace([str(pipe), str(tmp_path / "file")])) as trace:
        os.close(reader)
        trace.write("", [b"first"])
        trace.write("", [b"second"])
    assert caplog.messages == [f"--trace {pipe}: Broken pipe; the capture has ended, and hosts are not affected"]
    assert re.search(b"first.*second", (tmp_path / "file").read_bytes(), re.DOTALL)


async def test_paused_reader_ends_the_capture_and_delays_neither_hosts_nor_the_stop(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe.pcapng")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb"):
        async with running_array(tmp_path, *ANY, "--volume", "64MiB", "--trace", str(pipe)) as array:
            session = await array.connect()
            async with asyncio.timeout(30):
                for _ in range((MAX_BACKLOG_BYTES >> 20) + 4):
                    reply = await session.execute(0, encode_block_cdb(OperationCode.WRITE_10, 0, 2048), bytes(1 << 20))
                    assert reply.status == 0
            await session.logout()
    assert re.findall(r"--trace \S+: (.*); the capture has ended", array.log) == [
        "its reader is more than 64.0 MiB behind"
    ]


async def test_array_serves_and_stops_while_its_pipe_has_no_reader(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe.pcapng")
    async with running_array(tmp_path, *ANY, "--volume", "64MiB", "--trace", str(pipe)) as array:
        await (await array.connect()).logout()
    assert re.findall(r"--trace \S+: (.*);", array.log) == ["the pipe has no reader yet"]


@pytest.mark.parametrize("overflows", [False, True])
def test_late_reader_gets_the_header_and_the_latest_packets(tmp_path: Path, overflows: bool) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    trace = Trace([str(pipe)])
    trace.write("", [b"first"])
    trace.write("", [bytes(MAX_BACKLOG_BYTES if overflows else 1)])
    trace.write("", [b"second"])
    with pipe.open("rb") as reader:
        trace.write("", [b"third"])
        trace.close()
        data = reader.read()
    assert data.startswith(file_header([""]))
    assert re.findall(b"first|second|third", data) == [b"first", b"second", b"third"][overflows:]


async def test_cdb_trace_names_an_injected_fault(tmp_path: Path) -> None:
    async with running_array(tmp_path, *ANY, "--volume", "64MiB", "--trace", "cdb", "--allow-faults") as array:
        session = await array.connect()
        await send_pair_control(session, 0, PairControlOut(PairOut.SET_FAULTS, parameter_list_length=4), b"full", 10)
        await session.execute(0, encode_block_cdb(OperationCode.WRITE_10, 8, 8), bytes(4096))
        await session.logout()
    assert re.search(r"WRITE\(10\) .*\(7/27/07\) in [\d.]+ ms; fault full", array.log)
