"""The programs that the benchmark runs besides pairvol: the load generator, the delaying relay and tgt."""

import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from scripts.benchmark.rows import MIB, ROUND_TRIP_SECONDS, Load
from scripts.harness.processes import READY_SECONDS, ChildProcess, ProcessFailed, free_port, run_to_end
from scripts.harness.waiting import wait_until
from storage_model.errors import UserError

INITIATOR = "iqn.2026-11.org.example:benchmark"
_TGT_TARGET = "iqn.2026-11.org.example:tgt"
_TIMEOUT_SECONDS = 300.0


class Sample(NamedTuple):
    """The result of one run. Flushes count neither as commands nor in the latencies."""

    iops: float
    median_us: float
    p99_us: float


async def output_of(*command: object) -> str:
    """Run ``command`` and return its standard output. Raises ProcessFailed unless the exit status is 0."""
    completed = await run_to_end([str(word) for word in command], _TIMEOUT_SECONDS)
    if completed.status:
        raise ProcessFailed(f"{' '.join(map(str, command))}: exit status {completed.status}: {completed.error.strip()}")
    return completed.output


class Programs:
    """The C programs of this package, compiled into ``directory``. Create them with :meth:`build`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @classmethod
    async def build(cls, directory: Path) -> "Programs":
        """Compile the programs. Raises UserError if a Debian package is missing."""
        if not (shutil.which("gcc") and shutil.which("tgtd") and Path("/usr/include/iscsi/iscsi.h").exists()):
            raise UserError("tools are missing: apt-get install gcc libc6-dev libiscsi-dev tgt")
        for name, library in ("load", "-liscsi"), ("delay", "-pthread"):
            await output_of("gcc", "-O2", "-o", directory / name, Path(__file__).with_name(f"{name}.c"), library)
        return cls(directory)

    async def run(self, url: str, load: Load, *, seconds: float = _TIMEOUT_SECONDS, count: int = 0) -> Sample:
        """Apply ``load`` to the volume at ``url`` for ``seconds`` or ``count`` commands. Raises ProcessFailed."""
        options = asdict(load) | {"seconds": seconds, "count": count}
        arguments = (f"{name}={float(value)}" for name, value in options.items())
        return Sample(**json.loads(await output_of(self._directory / "load", url, INITIATOR, *arguments)))

    async def sweep(self, url: str, span: int, *, is_write: bool) -> None:
        """Read or write the first ``span`` bytes of a volume once."""
        load = Load(write_percent=100 * is_write, length=MIB, depth=4, span=span, is_sequential=True)
        await self.run(url, load, count=span // MIB)

    @asynccontextmanager
    async def delayed(self, port: int) -> AsyncIterator[int]:
        """Yield a loopback port that leads to ``port`` with a round trip of ``ROUND_TRIP_SECONDS``."""
        own_port, one_way_us = free_port(), round(ROUND_TRIP_SECONDS / 2 * 1e6)
        command = [str(word) for word in (self._directory / "delay", own_port, port, one_way_us)]
        relay = await ChildProcess.start("delay", command, self._directory)
        try:
            await relay.until_ready(READY_SECONDS)
            yield own_port
        finally:
            await relay.kill()


@asynccontextmanager
async def tgt(directory: Path, backing_store: Path | str, store_type: str = "rdwr") -> AsyncIterator[str]:
    """Run tgtd with one volume, and yield the volume's URL. Raises ProcessFailed or WaitTimeout."""
    # A private control socket avoids the system's tgtd. Its path is relative, because it is limited to 107 bytes.
    environment = "env", f"--chdir={directory}", "TGT_IPC_SOCKET=tgtd"
    portal = f"127.0.0.1:{free_port()}"

    async def tgtadm(options: str, *more: object) -> str:
        return await output_of(*environment, "tgtadm", "--lld=iscsi", *options.split(), *more)

    daemon = await ChildProcess.start("tgtd", [*environment, "tgtd", "-f", "--iscsi", f"portal={portal}"], directory)
    try:
        await wait_until(lambda: tgtadm("--mode=system --op=show"), what="tgtd", retry_on=(ProcessFailed,))
        await tgtadm(f"--mode=target --op=new --tid=1 --targetname={_TGT_TARGET}")
        await tgtadm(f"--mode=logicalunit --op=new --tid=1 --lun=1 --bstype={store_type} -b", backing_store)
        await tgtadm("--mode=target --op=bind --tid=1 --initiator-address=ALL")
        yield f"iscsi://{portal}/{_TGT_TARGET}/1"
    finally:
        await daemon.kill()  # tgtd ignores SIGTERM
