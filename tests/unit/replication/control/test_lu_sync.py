"""Mode pages, START STOP UNIT and resets at one array of a pair take effect at both."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import RemoteProtocolError
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_mode import CONTROL_SWP, ModePage
from storage_model.standards.scsi_sense import SenseKey
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.two_sites.array import BLOCK, Site
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Pair, active_active_pair
from tests.support.two_sites.reserving_hosts import Host, host

pytestmark = pytest.mark.sample("one case")

PARAMETERS_CHANGED = 0x2A01
RESET = 0x2903
BUS_RESET = 0x2902
PROTECTED = (7, 0x2702)
STOPPED = (2, 0x0402)
GOOD = ScsiStatus.GOOD
ORWRITE = build_command("ORWRITE(16)", lba=0, blocks=1).cdb
START = build_command("START STOP UNIT", start=True).cdb
STOP = build_command("START STOP UNIT", start=False).cdb


async def started(*, quorum: bool) -> AsyncIterator[Pair]:
    async with Pair(quorum=quorum) as pair:
        yield pair


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async for each in started(quorum=False):
        await each.mirror()
        yield each


@pytest.fixture
async def quorum() -> AsyncIterator[Pair]:
    async for each in started(quorum=True):
        yield each


async def protect(requester: Host, *, protected: bool = True) -> None:
    """Set or clear SWP in the control mode page with MODE SELECT, retrying on unit attentions."""
    page = bytearray(requester.site.lu.mode_pages[ModePage.CONTROL])
    byte, bit = CONTROL_SWP
    page[byte] = page[byte] & ~bit | (bit if protected else 0)
    select = build_command("MODE SELECT(6)", parameter_list_length=4 + len(page)).cdb
    while (answer := await requester.answer(select, bytes(4) + bytes(page))) is not GOOD:
        assert isinstance(answer, tuple) and answer[0] == SenseKey.UNIT_ATTENTION


def protected(pair: Pair) -> tuple[bool, bool]:
    return pair.a.lu.is_software_write_protected, pair.b.lu.is_software_write_protected


async def reset(site: Site, function: TaskFunction = TaskFunction.LOGICAL_UNIT_RESET) -> None:
    nexus = host(site, "resetting", 0).nexus
    assert await site.server.manage_tasks(nexus, function, 0, 0) is TaskFunctionResponse.COMPLETE


# Mode pages


@pytest.mark.parametrize("where", ["a", "b"])
async def test_write_protection_holds_at_both_arrays(pair: Pair, where: str) -> None:
    sites = (pair.a, pair.b) if where == "a" else (pair.b, pair.a)
    setter = host(sites[0], "setter", 0)
    beside = host(sites[0], "beside", 0)
    there = host(sites[1], "there", 0)
    await protect(setter)
    assert protected(pair) == (True, True), "before the answer"
    assert [await each.take_unit_attentions() for each in (setter, beside, there)] == [
        [],
        [PARAMETERS_CHANGED],
        [PARAMETERS_CHANGED],
    ]
    assert await host(pair.a, "writer", 0).answer(write_cdb(0), bytes(BLOCK)) == PROTECTED
    await pair.a.do(PairVerb.SPLIT)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PAIR)
    assert await host(pair.b, "writer", 0).answer(write_cdb(0), bytes(BLOCK)) == PROTECTED, "after a takeover, too"
    await protect(setter, protected=False)
    assert protected(pair) == (False, False)


async def test_mode_pages_of_p_vol_are_shared_only_while_pair_exists() -> None:
    async with Pair(quorum=False) as pair:
        await protect(host(pair.a, "setter", 0))
        assert protected(pair) == (True, False), "two units"
        await pair.mirror()
        assert protected(pair) == (True, True)
        await pair.a.do(PairVerb.DELETE)
        await protect(host(pair.a, "setter", 0), protected=False)
        assert protected(pair) == (False, True), "two units"
        await pair.mirror()
        assert protected(pair) == (False, False)


async def test_mode_pages_of_p_vol_prevail_on_reconnect(pair: Pair) -> None:
    await pair.a.do(PairVerb.SPLIT)  # a disconnected S-VOL in PSUE would reject MODE SELECT
    await pair.disconnect()
    await protect(host(pair.b, "setter", 0))
    assert protected(pair) == (False, True)
    await pair.connect()
    assert protected(pair) == (False, False)
    await pair.disconnect()
    await protect(host(pair.a, "setter", 0))
    await pair.connect()
    assert protected(pair) == (True, True)


async def test_change_during_a_slow_handshake_is_not_undone_by_the_older_state(pair: Pair) -> None:
    await pair.a.do(PairVerb.SPLIT)
    await pair.disconnect()
    async with pair.b.replica.change_lock:  # as during a slow save
        await pair.connect()
        await protect(host(pair.a, "setter", 0))
    await pair.quiet()
    assert protected(pair) == (True, True)


async def test_change_during_a_slow_handshake_keeps_the_state_that_preceded_it(pair: Pair) -> None:
    await pair.a.do(PairVerb.SPLIT)
    await protect(host(pair.a, "setter", 0))
    await pair.a.crash()
    await pair.a.start()
    async with pair.a.replica.change_lock:
        await pair.connect()
        assert await host(pair.b, "stopper", 0).answer(STOP) is GOOD
    await pair.quiet()
    assert protected(pair) == (True, True)


async def test_mode_pages_of_new_p_vol_prevail_after_forced_takeover(pair: Pair) -> None:
    await pair.disconnect()
    await pair.b.do(PairVerb.TAKEOVER)
    await protect(host(pair.b, "setter", 0))
    await pair.connect()
    assert protected(pair) == (True, True)


@pytest.mark.parametrize("where", ["a", "b"])
async def test_mode_pages_survive_restart_of_one_array(pair: Pair, where: str) -> None:
    await protect(host(pair.a, "setter", 0))
    site = pair.a if where == "a" else pair.b
    await site.crash()
    await site.start()
    assert protected(pair) != (True, True)
    await pair.connect()
    assert protected(pair) == (True, True)


async def test_concurrent_changes_at_both_arrays_converge(pair: Pair) -> None:
    """The change that reaches the P-VOL's array last wins."""
    at_a = host(pair.a, "x", 0)
    at_b = host(pair.b, "y", 0)
    for _ in range(3):
        await asyncio.gather(protect(at_a), protect(at_b, protected=protected(pair) != (True, True)), reset(pair.b))
        await pair.quiet()
        assert len(set(protected(pair))) == 1


# START STOP UNIT and resets


@pytest.mark.parametrize("where", ["a", "b"])
async def test_a_stopped_unit_is_stopped_at_both_arrays(pair: Pair, where: str) -> None:
    requester = host(pair.a if where == "a" else pair.b, "requester", 0)
    hosts = host(pair.a, "x", 0), host(pair.b, "y", 0)
    assert await requester.answer(STOP) is GOOD
    assert [await each.answer(TEST_UNIT_READY) for each in hosts] == [STOPPED, STOPPED]
    assert await requester.answer(START) is GOOD
    assert [await each.answer(TEST_UNIT_READY) for each in hosts] == [GOOD, GOOD]


@pytest.mark.parametrize(
    ("function", "condition"),
    [(TaskFunction.LOGICAL_UNIT_RESET, RESET), (TaskFunction.TARGET_WARM_RESET, BUS_RESET)],
    ids=["LUN", "target"],
)
@pytest.mark.parametrize("where", ["a", "b"])
async def test_reset_takes_effect_at_both_arrays(
    pair: Pair, where: str, function: TaskFunction, condition: int
) -> None:
    """A reset releases SCSI-2 reservations and restores the defaults at both arrays, but does not move the P-VOL."""
    sites = (pair.a, pair.b) if where == "a" else (pair.b, pair.a)
    there = host(sites[1], "there", 0)
    await protect(there)
    await there.answer(STOP)
    assert await there.answer(RESERVE_6) is GOOD
    pair.b.disk.volume.hold("read")
    epoch = pair.a.replica.record.committed.epoch
    await reset(sites[0], function)
    assert sites[1].lu.reservation.holder is None
    assert await there.take_unit_attentions() == [condition]
    assert protected(pair) == (False, False) and pair.a.lu.is_started and pair.b.lu.is_started
    assert pair.a.replica.record.committed.epoch == epoch


async def test_reset_at_the_p_vol_lets_a_forwarded_write_complete() -> None:
    """An abort there would look like a failure of replication, which hosts retry only after a delay."""
    async with active_active_pair() as pair:
        writer = host(pair.b, "writer", 0)
        await writer.take_unit_attentions()
        pair.a.disk.volume.hold("read")
        writing = asyncio.create_task(pair.b.server.execute(writer.task(ORWRITE, b"w" * BLOCK)))
        await pair.quiet()
        resetting = asyncio.create_task(reset(pair.a))
        await pair.quiet()
        assert not resetting.done()
        pair.a.disk.volume.release()
        await resetting
        assert (await writing).status is GOOD


async def test_reset_aborts_commands_at_peer_and_waits_for_them(pair: Pair) -> None:
    reader = host(pair.b, "reader", 0)
    pair.b.disk.volume.hold("read")
    task = reader.task(read_cdb(0, 256))
    pair.b.lu.direct_volume = None  # disable synchronous reads, so that the read stalls
    reading = asyncio.create_task(pair.b.server.execute(task))
    await pair.quiet()
    resetting = asyncio.create_task(reset(pair.a))
    await pair.quiet()
    assert task.is_aborted and not resetting.done(), "it has not ended yet"
    pair.b.disk.volume.release("read")
    await resetting
    await reading


async def test_reset_completes_if_peer_does_not_reply(pair: Pair) -> None:
    """The link fails, or the wait for the peer times out, while the reset is in flight."""
    pair.wire.cut_at(is_type(FrameType.UNIT_CHANGE), delivered=False)
    await asyncio.wait_for(reset(pair.a), 5)
    await pair.connect()
    pair.b.lu.direct_volume = None
    pair.b.disk.volume.hold("read")
    await pair.a.do(PairVerb.DELETE, force=True)
    await pair.mirror()
    reading = asyncio.create_task(host(pair.b, "reader", 0).answer(read_cdb(0, 256)))
    await pair.quiet()
    pair.a.times_out.set()
    await asyncio.wait_for(reset(pair.a), 5)
    pair.b.disk.volume.release("read")
    await reading


async def test_reset_of_quorum_volume_does_not_affect_reserve_at_peer(quorum: Pair) -> None:
    """Each host resets the unit and then reserves it (patent Figure 12). Its rival must get no unit attention."""
    await quorum.arm()
    there = host(quorum.b, "there", 0)
    assert await there.answer(RESERVE_6) is GOOD
    await reset(quorum.a)
    await quorum.quiet()
    assert quorum.b.lu.reservation.holder == there.nexus
    assert await there.answer(RESERVE_6) is GOOD
    await protect(host(quorum.a, "setter", 0))
    await quorum.quiet()
    assert protected(quorum) == (True, True)
    assert await there.answer(RESERVE_6) is GOOD


@pytest.mark.parametrize("kind", [FrameType.UNIT_CHANGE, FrameType.UNIT_STATE])
@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"[]",
        b'{"reset": 1}',
        *(
            b'{"is_current": true, "parameters": {"pages": %s}}' % pages
            for pages in (b"1", b'{"x": ""}', b'{"8": "z"}')
        ),
    ],
)
async def test_malformed_payload_raises_protocol_error(pair: Pair, kind: FrameType, payload: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        await pair.a.control.receive(Frame(kind, payload=payload))
