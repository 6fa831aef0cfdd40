"""Two arrays on loopback for measurements, each with one paired and one unpaired volume."""

import asyncio
import contextlib
import os
import re
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple, TypeVar

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import report_pair_status, send_pair_control
from scripts.benchmark import arrays
from scripts.benchmark.own_login import Unit
from scripts.benchmark.servers import BenchmarkError, Server
from scripts.harness.configuration import PairSpec
from scripts.harness.processes import blocking
from scripts.harness.sites import OPERATOR, SERIALS, STATUS_SECONDS, SiteArray, TwoSites
from scripts.harness.waiting import wait_until
from scripts.harness.witness import EtcdProcess
from storage_model.pair.states import Arbiter, PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus

PAIRED, SIMPLE = 0, 1
"""The LUNs of the paired and the unpaired volume, which are also their indexes in ``Server.urls``."""
_NAMES = {PAIRED: "paired", SIMPLE: "simple"}
P_VOL, S_VOL = ("a", PAIRED), ("b", PAIRED)
"""The pair's volumes as (site, LUN)."""
_COPIED = re.compile(r"copied (\d+) regions, (\d+) bytes sent, (\d+) fetched, in ([\d.]+) s")
_POLL_SECONDS = 0.01
_COPY_POLL_SECONDS = 0.1
"""The polling interval during a copy. Polls slow the copy down, and its exact duration comes from the log."""
_COPY_SECONDS = 600.0
T = TypeVar("T")


class Copied(NamedTuple):
    """The statistics of a copy, from the array's log. ``sent_bytes`` counts both directions of the link."""

    regions: int
    sent_bytes: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Sites:
    """Both arrays; ``a`` has the P-VOL. Each call uses a new session, so that no session idles during a measurement."""

    a: Server
    b: Server

    def volume_file(self) -> Path:
        """Return the backing file of the paired volume at array A."""
        return _volume_file(self.a.directory, "a", PAIRED)

    def status(self) -> PairStatus:
        return self._with_session(_status)

    def control(self, action: PairOut, options: PairOption = PairOption.NONE) -> None:
        """Send one pair control command to array A."""
        out = PairControlOut(action, options, None, 0, 0)
        self._with_session(lambda session: send_pair_control(session, PAIRED, out, b"", STATUS_SECONDS))

    def until(self, state: PairState) -> None:
        """Wait until array A reports ``state``."""
        self._with_session(lambda session: until(session, state, _COPY_SECONDS, _COPY_POLL_SECONDS))

    def until_failover_ready(self) -> None:
        """Wait until the witness is the arbiter of the stretched pair. Raises WaitTimeout."""

        async def is_ready(session: IscsiSession) -> bool:
            return (await _status(session)).arbiter is Arbiter.WITNESS

        self._with_session(lambda session: wait_until(lambda: is_ready(session), what="the witness as arbiter"))

    def copy(self, action: PairOut, options: PairOption = PairOption.NONE) -> Copied:
        """Run a CREATE or RESYNC to completion and return its statistics."""
        before = len(self._copies())
        self.control(action, options)
        self.until(PairState.PAIR)
        copies = self._copies()
        if len(copies) != before + 1:
            raise BenchmarkError("the array's log has no statistics line for the finished copy")
        return copies[-1]

    def _copies(self) -> list[Copied]:
        matches = _COPIED.findall((self.a.directory / f"{self.a.name}.log").read_text())
        return [Copied(int(regions), int(sent) + int(fetched), float(took)) for regions, sent, fetched, took in matches]

    def _with_session(self, action: Callable[[IscsiSession], Awaitable[T]]) -> T:
        async def run_in_session() -> T:
            async with operator(self.a) as session:
                return await action(session)

        return asyncio.run(run_in_session())


def operator(array: Server) -> contextlib.AbstractAsyncContextManager[IscsiSession]:
    """Open a session under the operator's initiator name."""
    return logged_in(array.urls[PAIRED], OPERATOR, bytes.fromhex("00023d000001"))


@contextlib.asynccontextmanager
async def logged_in(url: str, initiator: str, isid: bytes) -> AsyncIterator[IscsiSession]:
    """Open a session with the target of ``url``. A SessionError inside the block becomes a BenchmarkError."""
    unit = Unit.of(url)
    try:
        session = await IscsiSession.connect(unit.host, unit.port, unit.target, initiator, isid)
        try:
            yield session
        finally:
            session.close()
    except SessionError as error:
        raise BenchmarkError(str(error)) from None


async def until(session: IscsiSession, state: PairState, seconds: float, poll: float = _POLL_SECONDS) -> None:
    """Wait until the pair is in ``state``.

    Raises WaitTimeout after ``seconds``, or BenchmarkError if the pair goes to PSUE while PAIR is expected.
    """

    async def has_reached_state() -> bool:
        current = (await _status(session)).state
        if current is PairState.PSUE and state is PairState.PAIR:
            raise BenchmarkError("the pair went to PSUE instead of PAIR")
        return current is state

    await wait_until(has_reached_state, within=seconds, what=f"pair state {state.name}", interval=poll)


async def _status(session: IscsiSession) -> PairStatus:
    return await report_pair_status(session, PAIRED, STATUS_SECONDS)


@contextlib.contextmanager
def two_sites(
    directory: Path,
    root: Path,
    size_bytes: int,
    *,
    quorum: bool = False,
    full: Collection[tuple[str, int]] = (),
    reads: str = "",
) -> Iterator[Sites]:
    """Run two linked arrays from checkout ``root``. After the block, stop them and delete their files.

    If ``reads`` is "confirmed" or "lease", the pair is stretched and uses that read mode. The volumes in ``full`` are
    filled with data, flushed and in the page cache; the others are sparse.
    """
    pairs = (
        PairSpec(_NAMES[PAIRED], str(size_bytes), quorum=quorum, stretched=bool(reads), leased=reads == "lease"),
        PairSpec(_NAMES[SIMPLE], str(size_bytes), is_paired=False),
    )
    with tempfile.TemporaryDirectory(prefix="sites-", dir=directory) as temporary, contextlib.ExitStack() as stack:
        base = Path(temporary)
        for name in SERIALS:
            (base / f"state-{name}").mkdir()
        for name, lun in full:
            fill(_volume_file(base, name, lun), size_bytes)
        # Without a witness the P-VOL's array always wins a tiebreak, so it would not confirm its reads.
        witness = stack.enter_context(blocking(EtcdProcess(base))).direct_url if reads else ""
        sites = stack.enter_context(
            blocking(TwoSites(SiteArray, base, pairs, root, (witness, witness), has_cable=False))
        )
        yield Sites(arrays.server_of(sites.a), arrays.server_of(sites.b))


@contextlib.contextmanager
def pair_and_simple(directory: Path, root: Path, size_bytes: int) -> Iterator[Server]:
    """Yield array A with two filled volumes, one in PAIR and one in SMPL. Its ``relay`` is the S-VOL's array."""
    with two_sites(directory, root, size_bytes, full=(P_VOL, ("a", SIMPLE))) as sites:
        sites.control(PairOut.CREATE)  # not copy(), because another checkout may log the copy differently
        sites.until(PairState.PAIR)
        yield replace(sites.a, relay=sites.b.pid)


@contextlib.contextmanager
def stretched_pair(directory: Path, root: Path, size_bytes: int, reads: str) -> Iterator[Server]:
    """Yield the P-VOL's array of a stretched pair. Its URLs are the P-VOL's and the S-VOL's; ``relay`` is the peer."""
    with two_sites(directory, root, size_bytes, full=(P_VOL,), reads=reads) as sites:
        sites.control(PairOut.CREATE)
        sites.until(PairState.PAIR)
        sites.until_failover_ready()
        yield replace(sites.a, relay=sites.b.pid, urls=(sites.a.urls[PAIRED], sites.b.urls[PAIRED]))


def fill(file: Path, size_bytes: int) -> None:
    """Fill ``file`` with random data and flush it, so that writeback does not disturb the next measurement."""
    arrays.write_volume(file, size_bytes)
    with file.open("rb") as volume:
        os.fsync(volume.fileno())


def _volume_file(base: Path, name: str, lun: int) -> Path:
    return base / f"state-{name}" / PairSpec(_NAMES[lun]).file_name
