"""A stalled or closed log reader blocks neither I/O nor shutdown of the array, the shim or the witness."""

import asyncio
import fcntl
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from storage_model.process.standard_streams import EXIT_FLUSH_TIMEOUT_SECONDS, NonBlockingStream
from target.testing.harness.processes import ROOT, die_with_parent, free_port
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, write_cdb
from tests.support.shims import PLAIN_TARGET, plain_array

pytestmark = pytest.mark.sample("none")

PIPE_BYTES = 4096
"""The minimum pipe size, which holds about 20 log lines."""
SIDES = ("serve", "shim")


class Unread:
    """A child process, with the read ends of its stdout and stderr pipes."""

    def __init__(self, arguments: list[str]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "target", *arguments],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            preexec_fn=die_with_parent,
        )
        assert self.process.stdout is not None and self.process.stderr is not None
        self.output = self.process.stdout
        self.errors = self.process.stderr
        fcntl.fcntl(self.errors.fileno(), fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    async def port(self) -> int:
        """Wait until the program is ready and return the port of its first URL."""
        lines: list[bytes] = []
        async with asyncio.timeout(30):
            while b"ready\n" not in lines:
                lines.append(await asyncio.to_thread(self.output.readline))
        return int(lines[0].split(b"/")[2].rpartition(b":")[2])


@asynccontextmanager
async def unread(side: str, directory: Path) -> AsyncIterator[tuple[Unread, int]]:
    """Yield the running program and its port. A separate array is started for the shim to connect to."""
    async with plain_array(directory) as array:
        arguments = {
            "serve": ["--portal", "127.0.0.1:0", "--volume", "1MiB", "--iqn", PLAIN_TARGET],
            "shim": ["--listen", "127.0.0.1:0", "--array", f"127.0.0.1:{array}"],
        }
        program = Unread([side, *arguments[side]])
        try:
            yield program, await program.port()
        finally:
            program.process.kill()
            program.process.communicate()


async def log_in(port: int, number: int) -> IscsiSession:
    name = f"iqn.2026-11.org.example:{number:03}"
    return await IscsiSession.connect("127.0.0.1", port, PLAIN_TARGET, name, b"\x80" + bytes(5), 20.0)


@pytest.mark.parametrize("side", SIDES)
async def test_unread_log_does_not_block_io_or_lose_lines(side: str, tmp_path: Path) -> None:
    async with unread(side, tmp_path) as (program, port):
        first = await log_in(port, 0)
        for number in range(1, 80):
            await (await log_in(port, number)).logout()
        await first.execute(0, TEST_UNIT_READY)
        write = write_cdb(0)
        assert (await first.execute(0, write, bytes(512))).status == 0
        lines = []
        while b"example:079" not in (line := await asyncio.to_thread(program.errors.readline)):
            lines.append(line)
        names = [line.partition(b"org.example:")[2][:3] for line in lines if b"logged in" in line]
        assert names == [b"%03d" % number for number in range(79)], "all of them, whole and in order"
        first.close()


@pytest.mark.parametrize("side", SIDES)
async def test_unread_log_does_not_block_shutdown(side: str, tmp_path: Path) -> None:
    async with unread(side, tmp_path) as (program, port):
        for number in range(60):
            await (await log_in(port, number)).logout()
        program.process.terminate()
        await wait_until(
            lambda: program.process.poll() is not None, within=EXIT_FLUSH_TIMEOUT_SECONDS + 10, what="the exit"
        )
        assert program.process.returncode == 0


@pytest.mark.parametrize("side", SIDES)
async def test_closed_log_pipe_affects_neither_io_nor_shutdown(side: str, tmp_path: Path) -> None:
    async with unread(side, tmp_path) as (program, port):
        program.errors.close()
        program.output.close()
        session = await log_in(port, 1)
        await session.execute(0, TEST_UNIT_READY)
        assert (await session.execute(0, TEST_UNIT_READY)).status == 0
        await session.logout()
        program.process.terminate()
        await wait_until(lambda: program.process.poll() is not None, within=15, what="the exit")
        assert program.process.returncode == 0


async def test_full_log_pipe_does_not_block_the_witness(tmp_path: Path) -> None:
    options = "--address=127.0.0.1", f"--port={free_port()}", f"--state-dir={tmp_path}"
    witness = Unread(["witness", "serve", *options])
    try:
        assert b"is running" in await asyncio.wait_for(asyncio.to_thread(witness.output.readline), 30)
        pipe = os.open(f"/proc/self/fd/{witness.errors.fileno()}", os.O_WRONLY | os.O_NONBLOCK)
        with open(pipe, "wb", buffering=0) as log:
            while log.write(b"x"):  # None when the pipe is full
                pass
        witness.process.terminate()
        assert witness.process.wait(EXIT_FLUSH_TIMEOUT_SECONDS + 10) == 0
    finally:
        witness.process.kill()
        witness.process.communicate()


async def test_closed_standard_streams_are_reopened_on_dev_null(tmp_path: Path) -> None:
    """After ``2>&-``, a volume file could otherwise get descriptor 2 and receive the log."""
    port = free_port()
    file = tmp_path / "disk.img"

    def close_streams() -> None:
        die_with_parent()
        os.closerange(0, 3)

    arguments = [
        sys.executable,
        "-m",
        "target",
        "serve",
        "--portal",
        f"127.0.0.1:{port}",
        "--volume",
        f"1MiB,file={file}",
    ]
    process = subprocess.Popen([*arguments, "--iqn", PLAIN_TARGET], cwd=ROOT, preexec_fn=close_streams)

    async def session() -> IscsiSession | None:
        try:
            return await log_in(port, 1)
        except Exception:
            return None

    try:
        await (await wait_until(session, within=30, what="a login")).logout()  # type: ignore[union-attr]
        assert {os.readlink(f"/proc/{process.pid}/fd/{number}") for number in range(3)} == {os.devnull}
    finally:
        process.terminate()
        process.wait(20)
    assert file.read_bytes() == bytes(1 << 20)


# NonBlockingStream


def test_buffered_output_is_delivered_when_the_reader_resumes() -> None:
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    stream = NonBlockingStream(writing)
    for number in range(2000):
        stream.write(b"%07d\n" % number)
    assert not stream.wait_drained(0)
    read = b""
    while b"1999\n" not in read:
        read += os.read(reading, 1 << 16)
    assert read == b"".join(b"%07d\n" % number for number in range(2000)) and stream.wait_drained(10)


def test_stream_writes_everything_to_a_non_blocking_descriptor() -> None:
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    os.set_blocking(writing, False)
    stream = NonBlockingStream(writing)
    stream.write(b"x" * 3 * PIPE_BYTES + b"\n")
    read = b""
    while not read.endswith(b"\n"):
        read += os.read(reading, 1 << 16)
    assert len(read) == 3 * PIPE_BYTES + 1


def test_stream_records_a_write_error() -> None:
    stream = NonBlockingStream(os.open("/dev/full", os.O_WRONLY))
    stream.write(b"ready\n")
    assert stream.wait_drained(10) and stream.error is not None and stream.error.strerror == "No space left on device"
