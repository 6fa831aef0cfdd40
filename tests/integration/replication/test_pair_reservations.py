"""Persistent reservations replicated between two array processes: link loss, SIGKILL and libiscsi's suites."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from storage_model.nexus import ITNexus
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from storage_model.standards.scsi_sense import SenseKey
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, pr_out_cdb, read_cdb, write_cdb
from tests.support.client_tools import SUITES, run_suite
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK
from tests.support.pair_reservations import CHECK, CONFLICT, GOOD, equal_tables, full_status

pytestmark = pytest.mark.sample("none")


@dataclass
class Host:
    """A host that is connected to one array and has its own reservation key."""

    array: ArrayUnderTest
    name: str
    key: int
    good: int = 0
    attempts: int = 0
    session: IscsiSession | None = field(default=None)

    async def connect(self) -> None:
        self.session = await self.array.connect(f"iqn.2026-11.org.pairvol:{self.name}")
        await self.session.execute(0, TEST_UNIT_READY)

    async def run(self, cdb: bytes, data_out: bytes = b"", data_in_length: int = 0) -> tuple[int, bytes]:
        """Execute a command, retrying unit attentions. Return the status and the sense data or data-in."""
        assert self.session is not None
        while True:
            outcome = await self.session.execute(0, cdb, data_out, data_in_length, timeout=15)
            if outcome.status != CHECK or outcome.sense[2] & 0xF != SenseKey.UNIT_ATTENTION:
                return int(outcome.status), bytes(outcome.sense or outcome.data_in)

    async def out(self, action: int, action_key: int = 0, kind: int = 0, *, key: int | None = None) -> int:
        """Send PERSISTENT RESERVE OUT, count it if it increments PRGENERATION, and return the status."""
        data = BasicParameters(self.key if key is None else key, action_key).encode()
        counts = action != PrOutAction.RESERVE
        self.attempts += counts
        status, _ = await self.run(pr_out_cdb(action, kind, len(data)), data)
        self.good += counts and status == GOOD
        return status

    async def reads(self) -> int:
        return (await self.run(read_cdb(0), data_in_length=BLOCK))[0]

    async def writes(self) -> int:
        return (await self.run(write_cdb(0, 1), bytes(BLOCK)))[0]


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    async with HandWrittenSites(tmp_path, [PairSpec("data0", "64MiB")]) as made:
        await made.create()
        yield made


async def two_hosts(arrays: HandWrittenSites) -> tuple[Host, Host]:
    hosts = Host(arrays.a, "host-a", 0xA), Host(arrays.b, "host-b", 0xB)
    for each in hosts:
        await each.connect()
        assert await each.out(PrOutAction.REGISTER, each.key, key=0) == GOOD
    return hosts


async def test_reservation_made_at_one_array_is_enforced_at_both(arrays: HandWrittenSites) -> None:
    a, b = await two_hosts(arrays)
    assert await a.out(PrOutAction.RESERVE, kind=ReservationType.EXCLUSIVE_ACCESS) == GOOD
    assert [await a.reads(), await b.reads()] == [GOOD, CONFLICT]
    assert await equal_tables(arrays.a, arrays.b) == (2, {(0xA, True), (0xB, False)})
    _, descriptors = await full_status(arrays.b)
    assert [status.relative_target_port for status in descriptors] == [1, 1]  # as in each array's INQUIRY data
    assert await b.out(PrOutAction.PREEMPT_AND_ABORT, 0xA, ReservationType.EXCLUSIVE_ACCESS) == GOOD
    assert [await a.reads(), await b.reads()] == [CONFLICT, GOOD]
    assert await a.writes() == CONFLICT
    assert await equal_tables(arrays.a, arrays.b) == (3, {(0xB, True)})


async def test_reservation_survives_split_swap_and_restart(arrays: HandWrittenSites) -> None:
    """This holds even without APTPL, because the loss of an array is not a power loss of the pair."""
    a, b = await two_hosts(arrays)
    assert await a.out(PrOutAction.RESERVE, kind=ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY) == GOOD
    before = await equal_tables(arrays.a, arrays.b)
    await arrays.a.control(0, PairOut.SPLIT)
    await arrays.b.until(0, PairState.PSUS)
    await arrays.b.control(0, PairOut.SWAP_RESYNC)
    for array in (arrays.a, arrays.b):
        await array.until(0, PairState.PAIR)
    assert await equal_tables(arrays.a, arrays.b) == before
    assert await b.writes() == GOOD
    for array in (arrays.a, arrays.b):
        await array.kill()
    await arrays.b.start()
    await arrays.a.start()
    await arrays.linked()
    assert await equal_tables(arrays.a, arrays.b) == before
    await a.connect()
    await b.connect()
    assert await b.writes() == GOOD
    unregistered = Host(arrays.b, "stranger", 0xC)
    await unregistered.connect()
    assert await unregistered.writes() == CONFLICT


async def test_reservation_survives_a_group_takeover(tmp_path: Path) -> None:
    data = PairSpec("data0", "1MiB", group="db")
    quorum = PairSpec("quorum0", "1MiB", quorum=True, group="db")
    async with HandWrittenSites(tmp_path, [data, quorum]) as arrays:
        for lun in range(2):
            await arrays.create(lun)
        a, b = await two_hosts(arrays)
        assert await a.out(PrOutAction.RESERVE, kind=ReservationType.EXCLUSIVE_ACCESS) == GOOD
        before = await equal_tables(arrays.a, arrays.b)
        await arrays.b.control(1, PairOut.SWAP_RESYNC, PairOption.GROUP)
        for lun in range(2):
            await arrays.a.until(lun, PairState.PAIR)
            assert (await arrays.b.status(lun)).role is PairRole.P_VOL
        assert await equal_tables(arrays.a, arrays.b) == before
        await arrays.a.kill()
        await arrays.a.start()
        await arrays.linked()
        assert await equal_tables(arrays.a, arrays.b) == before
        for lun in range(2):
            await arrays.mirroring(lun)
        await arrays.b.control(1, PairOut.SPLIT)
        await arrays.a.until(1, PairState.PSUS)
        claimant = ITNexus(f"iqn.2026-11.org.pairvol:{b.name}", bytes.fromhex("00023d00000c"), 1)
        await arrays.a.control(1, PairOut.SWAP_RESYNC, claim=claimant)  # also swaps data0
        assert [(await arrays.a.status(lun)).role for lun in range(2)] == [PairRole.P_VOL] * 2
        assert await equal_tables(arrays.a, arrays.b) == before
        assert await b.out(PrOutAction.PREEMPT, 0xA, ReservationType.EXCLUSIVE_ACCESS) == GOOD
        assert await equal_tables(arrays.a, arrays.b) == (3, {(0xB, True)})


async def test_only_the_p_vol_array_changes_reservations_during_link_loss(arrays: HandWrittenSites) -> None:
    """A cluster must be able to fence the lost site's node at the P-VOL. The S-VOL's site must not fence any node."""
    a, b = await two_hosts(arrays)
    assert await a.out(PrOutAction.RESERVE, kind=ReservationType.EXCLUSIVE_ACCESS) == GOOD
    await arrays.cut()
    data = BasicParameters(b.key, a.key).encode()
    preempt = pr_out_cdb(PrOutAction.PREEMPT, ReservationType.EXCLUSIVE_ACCESS, len(data))
    status, sense = await b.run(preempt, data)
    assert (status, sense[2] & 0xF, sense[12:14]) == (CHECK, SenseKey.NOT_READY, b"\x04\x00")
    status, sense = await b.run(read_cdb(0, 0), b"")
    assert (status, sense[2] & 0xF, sense[12:14]) == (CHECK, SenseKey.NOT_READY, b"\x04\x0c"), (
        "a path failure, not a conflict"
    )
    assert await a.reads() == GOOD
    assert await a.out(PrOutAction.PREEMPT_AND_ABORT, b.key, ReservationType.EXCLUSIVE_ACCESS) == GOOD
    assert await a.writes() == GOOD
    await arrays.restore_link()
    await arrays.mirroring()
    assert await equal_tables(arrays.a, arrays.b) == (3, {(0xA, True)})
    assert await b.out(PrOutAction.PREEMPT, 0xA, ReservationType.EXCLUSIVE_ACCESS) == CONFLICT, (
        "it is not registered any more"
    )


async def stream(mine: Host, other: Host) -> None:
    """Preempt the other host in a loop, registering again when preempted, until the session fails."""
    try:
        while True:
            status = await mine.out(PrOutAction.PREEMPT, other.key, ReservationType.EXCLUSIVE_ACCESS)
            if status == CONFLICT:  # not registered, or there is no key to preempt
                await mine.out(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, mine.key)
                await mine.out(PrOutAction.RESERVE, kind=ReservationType.EXCLUSIVE_ACCESS)
    except SessionError:
        return


@pytest.mark.slow
@pytest.mark.parametrize("victims", ["a", "b", "ab"])
async def test_sigkill_during_preempts_leaves_equal_reservation_state(arrays: HandWrittenSites, victims: str) -> None:
    """PRGENERATION must count every command that returned GOOD, and no command twice."""
    a, b = await two_hosts(arrays)
    for name in victims:
        goal = a.good + b.good + 60
        streams = [asyncio.create_task(stream(a, b)), asyncio.create_task(stream(b, a))]
        await wait_until(lambda: a.good + b.good >= goal, within=30, what="a stream of preempts")  # noqa: B023
        victim, host = (arrays.a, a) if name == "a" else (arrays.b, b)
        await victim.kill()
        await victim.start()
        await arrays.linked()
        for task in streams:
            task.cancel()
        await asyncio.gather(*streams, return_exceptions=True)
        # A cancelled command may still be in flight at the array. Closing its session ends it.
        for each in (a, b):
            assert each.session is not None
            each.session.close()
        await wait_until(lambda: settled(arrays), what="equal tables")
        await a.connect()
        await b.connect()
        generation, holders = await equal_tables(arrays.a, arrays.b)
        assert a.good + b.good <= generation <= a.attempts + b.attempts
        assert sum(holder for _, holder in holders) <= 1
        assert await host.out(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, host.key) == GOOD
        assert (await equal_tables(arrays.a, arrays.b))[0] == generation + 1


async def settled(arrays: HandWrittenSites) -> bool:
    """Return True if two consecutive polls of both arrays give the same reservation state."""
    before = [await full_status(array) for array in (arrays.a, arrays.b)]
    return before == [await full_status(array) for array in (arrays.a, arrays.b)]


@pytest.mark.slow
async def test_libiscsi_suites(arrays: HandWrittenSites, require_tool: Callable[[str], str]) -> None:
    """The suites get one URL per array and write through both, so the pair is split with a writable S-VOL.

    The reservation state is still replicated.
    """
    tool = require_tool("iscsi-test-cu")
    await arrays.a.control(0, PairOut.SPLIT, PairOption.S_VOL_WRITABLE)
    await arrays.b.until(0, PairState.PSUS)
    a, b = (f"iscsi://127.0.0.1:{array.port}/iqn.2026-11.org.pairvol:{array.site}/0" for array in (arrays.a, arrays.b))
    for suite in SUITES:
        await run_suite(tool, suite, a, b)
        await run_suite(tool, suite, b, a)
    for array in (arrays.a, arrays.b):
        assert "Traceback" not in array.log and "internal error" not in array.log
    assert (await equal_tables(arrays.a, arrays.b))[1] == set()
