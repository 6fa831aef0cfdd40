"""What a host does to the logical unit at one array of a pair holds at both: mode pages, START STOP UNIT, resets."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from storage_model.errors import RemoteProtocolError
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_mode import CONTROL_SWP, ModePage
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from tests.support.pair_in_memory import BLOCK, Pair, Site, is_type
from tests.support.reserving_hosts import UNIT_ATTENTION, WRITE, Host, host

PARAMETERS_CHANGED, RESET, BUS_RESET = 0x2A01, 0x2903, 0x2902
PROTECTED, STOPPED = (7, 0x2702), (2, 0x0402)
GOOD = ScsiStatus.GOOD
START, STOP, RESERVE = bytes.fromhex("1b0000000100"), bytes.fromhex("1b0000000000"), b"\x16"


async def started(*, quorum: bool) -> AsyncIterator[Pair]:
    pair = Pair(quorum=quorum)
    await pair.start()
    yield pair
    await pair.stop()


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async for each in started(quorum=False):
        await each.mirror()
        yield each


@pytest.fixture
async def quorum() -> AsyncIterator[Pair]:
    async for each in started(quorum=True):
        yield each


async def protect(asker: Host, *, protected: bool = True) -> None:
    """MODE SELECT of the control page, with everything else as it is."""
    page = bytearray(asker.site.lu.mode_pages[ModePage.CONTROL])
    byte, bit = CONTROL_SWP
    page[byte] = page[byte] & ~bit | (bit if protected else 0)
    select = bytes((0x15, 0x10, 0, 0, 4 + len(page), 0))
    while (answer := await asker.answer(select, bytes(4) + bytes(page))) is not GOOD:
        assert isinstance(answer, tuple) and answer[0] == UNIT_ATTENTION


def protected(pair: Pair) -> tuple[bool, bool]:
    return pair.a.lu.is_software_write_protected, pair.b.lu.is_software_write_protected


async def reset(site: Site, function: TaskFunction = TaskFunction.LOGICAL_UNIT_RESET) -> None:
    nexus = host(site, "resetting", 0).nexus
    assert await site.server.manage_tasks(nexus, function, 0, 0) is TaskFunctionResponse.COMPLETE


# ------------------------------------------------------------------------------------------------------ mode pages


@pytest.mark.parametrize("where", ["a", "b"])
async def test_write_protection_holds_at_both_arrays(pair: Pair, where: str) -> None:
    sites = (pair.a, pair.b) if where == "a" else (pair.b, pair.a)
    setter, beside, there = host(sites[0], "setter", 0), host(sites[0], "beside", 0), host(sites[1], "there", 0)
    await protect(setter)
    assert protected(pair) == (True, True), "before the answer"
    assert [await each.hears() for each in (setter, beside, there)] == [[], [PARAMETERS_CHANGED], [PARAMETERS_CHANGED]]
    assert await host(pair.a, "writer", 0).answer(WRITE, bytes(BLOCK)) == PROTECTED
    await pair.a.do(PairVerb.SPLIT)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PAIR)
    assert await host(pair.b, "writer", 0).answer(WRITE, bytes(BLOCK)) == PROTECTED, "after a takeover, too"
    await protect(setter, protected=False)
    assert protected(pair) == (False, False)


async def test_parameters_of_the_p_vol_hold_from_the_creation_until_the_end_of_the_pair() -> None:
    pair = Pair(quorum=False)
    await pair.start()
    await protect(host(pair.a, "setter", 0))
    assert protected(pair) == (True, False), "two units"
    await pair.mirror()
    assert protected(pair) == (True, True)
    await pair.a.do(PairVerb.DELETE)
    await protect(host(pair.a, "setter", 0), protected=False)
    assert protected(pair) == (False, True), "two units"
    await pair.mirror()
    assert protected(pair) == (False, False)
    await pair.stop()


async def test_without_the_link_the_p_vol_decides(pair: Pair) -> None:
    pair.wire.cut()
    await pair.quiet()
    await protect(host(pair.b, "setter", 0))
    assert protected(pair) == (False, True)
    await pair.connect()
    assert protected(pair) == (False, False)
    pair.wire.cut()
    await pair.quiet()
    await protect(host(pair.a, "setter", 0))
    await pair.connect()
    assert protected(pair) == (True, True)


async def test_after_a_takeover_by_force_the_new_p_vol_decides(pair: Pair) -> None:
    pair.wire.cut()
    await pair.quiet()
    await pair.b.do(PairVerb.TAKEOVER)
    await protect(host(pair.b, "setter", 0))
    await pair.connect()
    assert protected(pair) == (True, True)


@pytest.mark.parametrize("where", ["a", "b"])
async def test_restart_of_one_array_changes_nothing(pair: Pair, where: str) -> None:
    await protect(host(pair.a, "setter", 0))
    site = pair.a if where == "a" else pair.b
    await site.crash()
    await site.start()
    assert protected(pair) != (True, True)
    await pair.connect()
    assert protected(pair) == (True, True)


async def test_changes_that_cross_end_alike(pair: Pair) -> None:
    """Whichever comes last at the P-VOL's array."""
    at_a, at_b = host(pair.a, "x", 0), host(pair.b, "y", 0)
    for _ in range(3):
        await asyncio.gather(protect(at_a), protect(at_b, protected=protected(pair) != (True, True)), reset(pair.b))
        await pair.quiet()
        assert len(set(protected(pair))) == 1


# ------------------------------------------------------------------------------------------------- stopped, and reset


@pytest.mark.parametrize("where", ["a", "b"])
async def test_a_stopped_unit_is_stopped_at_both_arrays(pair: Pair, where: str) -> None:
    asker = host(pair.a if where == "a" else pair.b, "asker", 0)
    hosts = host(pair.a, "x", 0), host(pair.b, "y", 0)
    assert await asker.answer(STOP) is GOOD
    assert [await each.answer(bytes(6)) for each in hosts] == [STOPPED, STOPPED]
    assert await asker.answer(START) is GOOD
    assert [await each.answer(bytes(6)) for each in hosts] == [GOOD, GOOD]


@pytest.mark.parametrize(
    ("function", "condition"),
    [(TaskFunction.LOGICAL_UNIT_RESET, RESET), (TaskFunction.TARGET_WARM_RESET, BUS_RESET)],
    ids=["LUN", "target"],
)
@pytest.mark.parametrize("where", ["a", "b"])
async def test_a_reset_is_the_units(pair: Pair, where: str, function: TaskFunction, condition: int) -> None:
    """It ends commands and SCSI-2 reservations at both arrays, and leaves the defaults; the P-VOL stays."""
    sites = (pair.a, pair.b) if where == "a" else (pair.b, pair.a)
    there = host(sites[1], "there", 0)
    await protect(there)
    await there.answer(STOP)
    assert await there.answer(RESERVE) is GOOD
    pair.b.disk.volume.hold_reads.clear()
    epoch = pair.a.replica.record.committed.epoch
    await reset(sites[0], function)
    assert sites[1].lu.reservation.holder is None
    assert await there.hears() == [condition]
    assert protected(pair) == (False, False) and pair.a.lu.is_started and pair.b.lu.is_started
    assert pair.a.replica.record.committed.epoch == epoch


async def test_a_reset_ends_the_commands_at_the_other_array(pair: Pair) -> None:
    reader = host(pair.b, "reader", 0)
    pair.b.disk.volume.hold_reads.clear()
    task = reader.task(bytes.fromhex("28000000000000010000"))
    pair.b.lu.direct_volume = None  # so that it waits for the medium
    reading = asyncio.create_task(pair.b.server.execute(task))
    await pair.quiet()
    resetting = asyncio.create_task(reset(pair.a))
    await pair.quiet()
    assert task.is_aborted and not resetting.done(), "it has not ended yet"
    pair.b.disk.volume.hold_reads.set()
    await resetting
    await reading


async def test_no_answer_hangs_on_the_other_array(pair: Pair) -> None:
    """The link goes down, or takes too long, while the reset is on its way."""
    pair.wire.cut_at(is_type(FrameType.UNIT_CHANGE), delivered=False)
    await asyncio.wait_for(reset(pair.a), 5)
    await pair.connect()
    pair.b.lu.direct_volume = None
    pair.b.disk.volume.hold_reads.clear()
    await pair.a.do(PairVerb.DELETE, force=True)
    await pair.mirror()
    reading = asyncio.create_task(host(pair.b, "reader", 0).answer(bytes.fromhex("28000000000000010000")))
    await pair.quiet()
    pair.a.impatient.set()
    await asyncio.wait_for(reset(pair.a), 5)
    pair.b.disk.volume.hold_reads.set()
    await reading


async def test_a_race_for_a_quorum_volume_is_not_disturbed_by_the_other_site(quorum: Pair) -> None:
    """Each host resets the unit, then reserves it (Figure 12): the other one's RESERVE stands, and hears nothing."""
    await quorum.arm()
    there = host(quorum.b, "there", 0)
    assert await there.answer(RESERVE) is GOOD
    await reset(quorum.a)
    await quorum.quiet()
    assert quorum.b.lu.reservation.holder == there.nexus
    assert await there.answer(RESERVE) is GOOD
    await protect(host(quorum.a, "setter", 0))
    await quorum.quiet()
    assert protected(quorum) == (True, True)
    assert await there.answer(RESERVE) is GOOD


@pytest.mark.parametrize("kind", [FrameType.UNIT_CHANGE, FrameType.UNIT_STATE])
@pytest.mark.parametrize(
    "payload", [b"", b"[]", b'{"pages": 1}', b'{"pages": {"x": ""}}', b'{"pages": {"8": "z"}}', b'{"reset": 1}']
)
async def test_frames_that_cannot_be_read(pair: Pair, kind: FrameType, payload: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        await pair.a.control.receive(Frame(kind, payload=payload))
