"""Two sites of any build, with a TLS link and a witness, controlled only through public interfaces."""

import ctypes
import os
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Self

from initiator_shim.initiator.transport import DEFAULT_ISID, IscsiSession
from initiator_shim.pair_client import PairCommandFailed, report_pair_status, send_pair_control
from scripts.benchmark.builds import Build
from scripts.benchmark.programs import Programs
from scripts.harness.configuration import PairSpec, section
from scripts.harness.sites import OPERATOR, SERIALS, SiteArray
from scripts.harness.witness import EtcdProcess, WitnessProcess
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.replication.link.tls import generate_certificate
from target.testing.harness.processes import free_port, running
from target.testing.harness.waiting import wait_until

TIMEOUT_SECONDS = 300.0
_POLL_SECONDS = 0.05


def is_ready(status: PairStatus) -> bool:
    """Return True if the pair is in PAIR and, if it is active/active, protected."""
    return status.protection is Protection.PROTECTED if status.is_active_active else status.state is PairState.PAIR


class MeasuredArray(SiteArray):
    """An array with access to the kernel's counters of its process."""

    ready_seconds = TIMEOUT_SECONDS

    async def connect(self, initiator_name: str, isid: bytes = DEFAULT_ISID) -> IscsiSession:
        """Log in, with a timeout that allows for an overloaded array. Raises SessionError."""
        return await IscsiSession.connect(*self.address, self.iqn, initiator_name, isid, TIMEOUT_SECONDS)

    def url(self, lun: int) -> str:
        return f"iscsi://127.0.0.1:{self.port}/{self.iqn}/{lun}"

    def cpu_seconds(self) -> float:
        """Return the CPU time of the process. The figure in /proc has a resolution of only 10 ms."""
        clock = ctypes.c_int()
        ctypes.CDLL(None).clock_getcpuclockid(self.process.pid, ctypes.byref(clock))
        return time.clock_gettime(clock.value)

    def count_threads(self) -> int:
        """Return the number of threads of the process, or 0 if it is not running."""
        try:
            return os.stat(f"/proc/{self.process.pid}/task").st_nlink - 2
        except FileNotFoundError:
            return 0

    async def send(self, action: PairOut, lun: int) -> None:
        """Send a pair command. Raises SessionError."""
        with closing(await self.connect(OPERATOR)) as session:
            await send_pair_control(session, lun, PairControlOut(action), b"", TIMEOUT_SECONDS)

    async def create_without_copy(self, luns: Iterable[int]) -> None:
        """Create the pairs in one session, which is much faster than pairvol. Raises WaitTimeout or SessionError."""
        create = PairControlOut(PairOut.CREATE, PairOption.NO_COPY)
        with closing(await self.connect(OPERATOR)) as session:

            async def is_created(lun: int) -> bool:
                if (await report_pair_status(session, lun, TIMEOUT_SECONDS)).state is PairState.SMPL:
                    await send_pair_control(session, lun, create, b"", TIMEOUT_SECONDS)
                return True

            for lun in luns:  # an overloaded peer can miss the timeout of the command
                await wait_until(partial(is_created, lun), what=f"the pair at LUN {lun}", retry_on=(PairCommandFailed,))

    async def until(
        self, condition: Callable[[PairStatus], bool], luns: Iterable[int], within: float = TIMEOUT_SECONDS
    ) -> None:
        """Wait until the pair at each LUN has met ``condition``. Raises WaitTimeout or SessionError.

        Only one pair is polled at a time, so that the polling adds little load.
        """
        deadline = time.monotonic() + within
        with closing(await self.connect(OPERATOR)) as session:

            async def is_met(lun: int) -> bool:
                return condition(await report_pair_status(session, lun, TIMEOUT_SECONDS))

            for lun in luns:
                what = f"{self.name}: the pair at LUN {lun}"
                left = deadline - time.monotonic()
                await wait_until(partial(is_met, lun), within=left, what=what, interval=_POLL_SECONDS)


@dataclass(frozen=True, slots=True)
class Sites:
    """The running arrays ``a`` and ``b``, and the LUNs of their pairs."""

    a: MeasuredArray
    b: MeasuredArray
    luns: Sequence[int]

    @classmethod
    @asynccontextmanager
    async def run(
        cls,
        build: Build,
        directory: Path,
        programs: Programs,
        pairs: Sequence[PairSpec],
        *,
        is_distant: bool = False,
        has_etcd: bool = False,
    ) -> AsyncIterator[Self]:
        """Start the sites, and wait for their link, which is delayed if ``is_distant``. The pairs are in SMPL.

        The witness is the built-in one unless ``has_etcd``.
        """
        directory.mkdir(parents=True, exist_ok=True)
        for site, serial in SERIALS.items():
            generated = generate_certificate(serial)
            (directory / f"{site}.crt").write_text(generated.certificate)
            (directory / f"{site}.key").touch(mode=0o600)
            (directory / f"{site}.key").write_text(generated.private_key)
        hosts = section("[[access]]", volumes=[pair.name for pair in pairs])
        async with AsyncExitStack() as stack:
            witness = await stack.enter_async_context((EtcdProcess if has_etcd else WitnessProcess)(directory))
            await witness.until_serving()

            async def start(site: str, peer: str, port: int, peer_port: int, tag: int | None) -> MeasuredArray:
                tls = {"certificate_file": f"{site}.crt", "private_key_file": f"{site}.key", "ca_file": f"{peer}.crt"}
                link = f"127.0.0.1:{port}", f"127.0.0.1:{peer_port}"
                array = MeasuredArray(site, directory, pairs, *link, witness.direct_url, tag=tag, link_keys=tls)
                with array.config.open("a") as config:
                    config.write(section("[[access]]", initiator=OPERATOR, admin=True) + hosts)
                return await stack.enter_async_context(running(build.select(array)))

            port_a = free_port()
            port_b = free_port()
            b = await start("b", "a", port_b, port_a, tag=2)
            to_b = await stack.enter_async_context(programs.delayed(port_b)) if is_distant else port_b
            a = await start("a", "b", port_a, to_b, tag=None)
            sites = cls(a, b, [lun for lun, pair in enumerate(pairs) if pair.is_paired])
            await sites.until(lambda status: StatusFlag.LINK_UP in status.flags)
            yield sites

    async def until(self, condition: Callable[[PairStatus], bool]) -> None:
        """Wait until every pair has met ``condition`` at both arrays. Raises WaitTimeout or SessionError."""
        for array in self.a, self.b:
            await array.until(condition, self.luns)

    async def create_pairs(self) -> None:
        """Create all pairs without a copy, with the P-VOLs at ``a``, and wait until they are ready."""
        await self.a.create_without_copy(self.luns)
        await self.until(is_ready)

    def cpu_seconds(self) -> float:
        return self.a.cpu_seconds() + self.b.cpu_seconds()
