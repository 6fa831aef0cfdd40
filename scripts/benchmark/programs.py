"""The programs that the benchmark runs besides pairvol: the load generator, the delaying relay, tgt and QEMU."""

import json
import math
import secrets
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from scripts.benchmark.command_traces import Command, format_trace
from scripts.benchmark.rows import MIB, ROUND_TRIP_SECONDS, Load
from storage_model.errors import UserError
from target.testing.harness.processes import READY_SECONDS, ChildProcess, ProcessFailed, free_port, run_to_end
from target.testing.harness.waiting import wait_until

INITIATOR = "iqn.2026-11.org.example:benchmark"
_TGT_TARGET = "iqn.2026-11.org.example:tgt"
_TIMEOUT_SECONDS = 300.0
_TICK_SECONDS = 0.01


class Sample(NamedTuple):
    """The result of one run. Flushes count neither as commands nor in the latencies."""

    iops: float
    median_us: float
    p99_us: float


@dataclass(frozen=True, slots=True)
class Trace:
    """The commands that a run completed in each tick. Its times are those of ``time.monotonic``."""

    started_at: float
    ended_at: float
    completions: tuple[int, ...]

    @property
    def seconds(self) -> float:
        return self.ended_at - self.started_at

    @property
    def iops(self) -> float:
        return self.get_iops_between(self.started_at, self.ended_at)

    def get_iops_between(self, start: float, end: float) -> float:
        """Return the mean IOPS in the ticks from ``start`` to ``end``, which are at least one."""
        first = math.floor((start - self.started_at) / _TICK_SECONDS)
        count = max(1, round((end - start) / _TICK_SECONDS))
        return sum(self.completions[first : first + count]) / (count * _TICK_SECONDS)


async def output_of(*command: object) -> str:
    """Run ``command`` and return its standard output. Raises ProcessFailed unless the exit status is 0."""
    completed = await run_to_end([str(word) for word in command], _TIMEOUT_SECONDS)
    if completed.status:
        raise ProcessFailed(f"{' '.join(map(str, command))}: exit status {completed.status}: {completed.error.strip()}")
    return completed.output


async def seconds_of(operation: Awaitable[object]) -> float:
    started = time.perf_counter()
    await operation
    return time.perf_counter() - started


class Programs:
    """The C programs of this package, compiled into ``directory``. Create them with :meth:`build`.

    Session N of the load generator logs in as ``<initiator>-N``.
    """

    def __init__(self, directory: Path, initiator: str = INITIATOR) -> None:
        self._directory = directory
        self._initiator = initiator

    @classmethod
    async def build(cls, directory: Path, *, needs_qemu: bool = False) -> Programs:
        """Compile the programs. Raises UserError if a Debian package is missing."""
        packages = {
            "gcc libc6-dev": shutil.which("gcc"),
            "libiscsi-dev": Path("/usr/include/iscsi/iscsi.h").exists(),
            "tgt": shutil.which("tgtd"),
        }
        programs = {
            "load-iscsi": "load.c load_iscsi.c -liscsi",
            "replay": "replay.c load_iscsi.c -liscsi",
            "delay": "delay.c -pthread",
            "slow_disk.so": "slow_disk.c -shared -fPIC",
        }
        if needs_qemu:
            packages |= {
                "libnbd-dev": Path("/usr/include/libnbd.h").exists(),
                "qemu-utils": shutil.which("qemu-nbd"),
                "qemu-block-extra": any(Path("/usr/lib").glob("*/qemu/block-iscsi.so")),
            }
            programs["load-nbd"] = "load.c load_nbd.c -lnbd"
        if missing := [names for names, is_installed in packages.items() if not is_installed]:
            raise UserError(f"tools are missing: apt-get install {' '.join(missing)}")
        for name, words in programs.items():
            arguments = (Path(__file__).with_name(word) if word.endswith(".c") else word for word in words.split())
            await output_of("gcc", "-O2", "-o", directory / name, *arguments)
        return cls(directory)

    def _load_command(self, url: str, load: Load, seconds: float, count: int = 0, tick_seconds: float = 0) -> list[str]:
        options = asdict(load) | {"seconds": seconds, "count": count, "tick_seconds": tick_seconds}
        program = self._directory / f"load-{url.partition(':')[0]}"
        return [str(program), url, self._initiator, *(f"{name}={float(value)}" for name, value in options.items())]

    async def run(self, url: str, load: Load, *, seconds: float = _TIMEOUT_SECONDS, count: int = 0) -> Sample:
        """Apply ``load`` to an iSCSI or NBD volume for ``seconds`` or ``count`` commands. Raises ProcessFailed."""
        output = await output_of(*self._load_command(url, load, seconds, count))
        return Sample(**json.loads(output.splitlines()[-1]))

    async def run_during[T](self, url: str, load: Load, work: Callable[[], Awaitable[T]]) -> tuple[Trace, T]:
        """Apply ``load`` until ``work`` returns. Return the trace and the result of the work. Raises ProcessFailed."""
        command = self._load_command(url, load, _TIMEOUT_SECONDS, tick_seconds=_TICK_SECONDS)
        generator = await ChildProcess.start("load", command, self._directory)
        try:
            await generator.read_line()
            started_at = time.monotonic()
            result = await work()
            ended_at = time.monotonic()
            if ended_at - started_at > _TIMEOUT_SECONDS:
                raise ProcessFailed(f"{load} on {url}: the work has outlasted the load's {_TIMEOUT_SECONDS:g} s")
            if generator.running:
                await generator.write_line(b"stop\n")
            completions = []
            while line := await generator.read_line():
                completions.append(int(line))
            await wait_until(lambda: not generator.running, what="the exit of the load generator")
            if generator.exit_status:
                raise ProcessFailed(f"{load} on {url} failed:\n{generator.log_tail()}")
            return Trace(started_at, ended_at, tuple(completions)), result
        finally:
            await generator.kill()

    async def cost_per_command(self, url: str, load: Load, seconds: float, clock: Callable[[], float]) -> float:
        """Return the advance of ``clock`` per command of ``load``, without the logins. Raises ProcessFailed."""
        generator = await ChildProcess.start("load", self._load_command(url, load, seconds), self._directory)
        try:
            await generator.read_line()
            cost = clock()
            started = time.perf_counter()
            if not (result := await generator.read_line()):
                raise ProcessFailed(f"{load} on {url} failed:\n{generator.log_tail()}")
            return (clock() - cost) / (time.perf_counter() - started) / Sample(**json.loads(result)).iops
        finally:
            await generator.kill()

    async def sweep(self, url: str, span: int, *, is_write: bool) -> None:
        """Read or write the first ``span`` bytes of a volume once."""
        load = Load(write_percent=100 * is_write, length=MIB, depth=4, span=span, is_sequential=True)
        await self.run(url, load, count=span // MIB)

    async def replay(self, url: str, commands: Sequence[Command]) -> float:
        """Send ``commands`` to an iSCSI volume, and return the elapsed seconds. Raises ProcessFailed."""
        file = self._directory / "replayed.txt"
        file.write_text(format_trace(commands))
        return float(await output_of(self._directory / "replay", url, self._initiator, file))

    @property
    def slow_disk_wrapper(self) -> Sequence[str]:
        """A command prefix that adds 2 ms to each flush of a server."""
        return "env", f"LD_PRELOAD={self._directory / 'slow_disk.so'}"

    @asynccontextmanager
    async def delayed(self, port: int) -> AsyncIterator[int]:
        """Yield a loopback port that leads to ``port`` with a round trip of ``ROUND_TRIP_SECONDS``."""
        own_port = free_port()
        one_way_us = round(ROUND_TRIP_SECONDS / 2 * 1e6)
        command = [str(word) for word in (self._directory / "delay", own_port, port, one_way_us)]
        relay = await ChildProcess.start("delay", command, self._directory)
        try:
            await relay.until_ready(READY_SECONDS)
            yield own_port
        finally:
            await relay.kill()


@asynccontextmanager
async def tgt(
    directory: Path,
    backing_store: Path | str,
    store_type: str = "rdwr",
    *,
    wrapper: Sequence[str] = (),
    is_thin: bool = False,
    is_durable: bool = False,
) -> AsyncIterator[str]:
    """Run tgtd with one volume, and yield the volume's URL. Raises ProcessFailed or WaitTimeout."""
    # A private control socket avoids the system's tgtd. Its path is relative, because it is limited to 107 bytes.
    environment = "env", f"--chdir={directory}", "TGT_IPC_SOCKET=tgtd"
    portal = f"127.0.0.1:{free_port()}"

    async def tgtadm(options: str, *more: object) -> str:
        return await output_of(*environment, "tgtadm", "--lld=iscsi", *options.split(), *more)

    command = [*environment, *wrapper, "tgtd", "-f", "--iscsi", f"portal={portal}"]
    daemon = await ChildProcess.start("tgtd", command, directory)
    try:
        await wait_until(lambda: tgtadm("--mode=system --op=show"), what="tgtd", retry_on=(ProcessFailed,))
        await tgtadm(f"--mode=target --op=new --tid=1 --targetname={_TGT_TARGET}")
        flags = "--bsoflags=sync" if is_durable else ""
        await tgtadm(f"--mode=logicalunit --op=new --tid=1 --lun=1 --bstype={store_type} {flags} -b", backing_store)
        if is_thin:
            await tgtadm("--mode=logicalunit --op=update --tid=1 --lun=1 --params=thin_provisioning=1")
        await tgtadm("--mode=target --op=bind --tid=1 --initiator-address=ALL")
        yield f"iscsi://{portal}/{_TGT_TARGET}/1"
    finally:
        await daemon.kill()  # tgtd ignores SIGTERM


@asynccontextmanager
async def replicating_qemu(directory: Path, primary: Path, secondary: Path) -> AsyncIterator[str]:
    """Run a qemu-nbd that mirrors writes and flushes to a second one, and yield its URL. Raises ProcessFailed.

    Its quorum driver has two children: the file ``primary``, which serves all reads, and an NBD connection with TLS.
    """
    (directory / "keys.psk").write_text(f"qemu:{secrets.token_hex(32)}\n")
    async with AsyncExitStack() as stack:

        async def serve(endpoint: str, *options: str) -> int:
            port = free_port()
            credentials = f"--object=tls-creds-psk,id=tls,endpoint={endpoint},dir={directory}"
            common = "--persistent", "--shared=4", "--bind=127.0.0.1", f"--port={port}", "--cache=writeback"
            server = await ChildProcess.start("qemu-nbd", ["qemu-nbd", *common, credentials, *options], directory)
            stack.push_async_callback(server.kill)
            await server.until_listening(port)
            return port

        link_port = await serve("server", "--tls-creds=tls", "--format=raw", str(secondary))
        local = "driver=file", f"filename={primary}"
        remote = "driver=nbd", "server.type=inet", "server.host=127.0.0.1", f"server.port={link_port}", "tls-creds=tls"
        children = (f"children.{number}.{key}" for number, keys in enumerate((local, remote)) for key in keys)
        image = ",".join(("driver=quorum", "vote-threshold=1", "read-pattern=fifo", *children))
        yield f"nbd://127.0.0.1:{await serve('client', '--image-opts', image)}"
