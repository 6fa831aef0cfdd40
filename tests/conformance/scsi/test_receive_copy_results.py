"""RECEIVE COPY RESULTS (SPC-4 6.3): the result of a copy, available only to the nexus that started it."""

import asyncio
import struct

import pytest

from storage_model.standards.scsi_copy import MAXIMUM_CONCURRENT_COPIES, ListIdUsage
from storage_model.standards.scsi_sense import AscAscq, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.unit.copy_operations import MAX_RETAINED_COPIES
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B, stalled_disk
from tests.conformance.scsi.copy_bench import SIZE, CopyBench, segment, segment_error, sense

pytestmark = pytest.mark.sample("one case")

STATUS = 0x00
DATA = 0x01
PARAMETERS = 0x03
FAILURE = 0x04


def cdb(action, list_id=7, length=0xFFFF):
    return (bytes((0x84, action, list_id)) + bytes(7) + length.to_bytes(4, "big")).hex()


async def receive_results(bench, action, list_id=7, nexus=NEXUS_A):
    return await bench.run(cdb(action, list_id), nexus=nexus)


async def good(bench, action, list_id=7):
    outcome = await receive_results(bench, action, list_id)
    assert outcome.status == 0, outcome
    return bytes(outcome.data_in)


async def is_unknown(bench, action, list_id=7, nexus=NEXUS_A):
    sense_data = sense(await receive_results(bench, action, list_id, nexus))
    return (str(sense_data), sense_data.field_pointer) == ("5h 24h/00h", 2)


async def test_status_of_completed_copy_reports_segments_and_bytes():
    bench = await CopyBench().fill()
    await bench.good(segment(0, 1, 4), segment(0, 1, 4))
    assert await good(bench, STATUS) == struct.pack(">IBHBI", 8, 0x01, 2, 0, 4096)
    assert await good(bench, STATUS) == struct.pack(">IBHBI", 8, 0x01, 2, 0, 4096), "the status can be read repeatedly"


async def test_status_of_running_copy_reports_progress():
    volume = stalled_disk(SIZE)
    bench = await CopyBench(volume).fill()
    running = asyncio.create_task(bench.copy(bench.request(segment(0, 2, 8), segment(0, 1, 8))))
    await volume.until_held("write")
    assert await good(bench, STATUS) == struct.pack(">IBHBI", 8, 0x00, 1, 0, 4096)
    assert await is_unknown(bench, FAILURE) and await is_unknown(bench, DATA)
    again = sense(await bench.copy(bench.request(segment(0, 2, 8))))
    assert str(again) == "5h 00h/16h", "OPERATION IN PROGRESS: duplicate list identifier"
    assert (await bench.copy(bench.request(segment(0, 2, 8)), NEXUS_B)).status == 0, "list identifiers are per nexus"
    volume.release()
    assert (await running).status == 0


async def test_failure_details_are_returned_once():
    bench = await CopyBench().fill()
    outcome = await bench.copy(bench.request(segment(0, 1, 4), segment(9, 1, 4)))
    assert await good(bench, STATUS) == struct.pack(">IBHBI", 8, 0x02, 1, 0, 2048)
    details = await good(bench, FAILURE)
    available, status, length = struct.unpack(">I52xBxH", details[:60])
    assert (available, status, length) == (len(details) - 4, 0x02, len(details) - 60)
    assert details[60:] == outcome.sense
    assert await is_unknown(bench, FAILURE) and await is_unknown(bench, STATUS), (
        "results are discarded once the details are read"
    )


async def test_successful_copy_has_no_failure_details():
    bench = await CopyBench().fill()
    await bench.good(segment(0, 1, 4))
    assert (await good(bench, FAILURE))[:4] == bytes(4)


async def test_no_data_are_held():
    bench = await CopyBench().fill()
    await bench.good(segment(0, 1, 4))
    assert await good(bench, DATA) == bytes(4)


@pytest.mark.parametrize("action", [STATUS, DATA, FAILURE])
async def test_unknown_list_identifier_is_rejected(action):
    bench = await CopyBench().fill()
    assert await is_unknown(bench, action)
    await bench.good(segment(0, 1, 4))
    assert await is_unknown(bench, action, list_id=8)
    assert await is_unknown(bench, action, nexus=NEXUS_B), "another nexus's copy"


@pytest.mark.parametrize(("usage", "list_id"), [(ListIdUsage.DISCARD, 7), (ListIdUsage.NO_LIST_ID, 0)])
async def test_results_are_not_held_unless_requested(usage, list_id):
    bench = await CopyBench().fill()
    assert (await bench.copy(bench.request(segment(0, 1, 4), usage=usage, list_id=list_id))).status == 0
    assert await is_unknown(bench, STATUS, list_id)


@pytest.mark.parametrize("how", ["lost", "reset"])
async def test_nexus_loss_and_reset_discard_the_results(how):
    bench = await CopyBench().fill()
    await bench.good(segment(0, 1, 4))
    if how == "lost":
        await bench.server.nexus_lost(NEXUS_A)
    else:
        bench.units[0].reset(AscAscq.BUS_DEVICE_RESET_FUNCTION_OCCURRED)
    bench.units[0].unit_attentions.pending.clear()
    assert await is_unknown(bench, STATUS)


async def test_operating_parameters_report_the_limits():
    data = await good(await CopyBench().fill(), PARAMETERS)
    fields = struct.unpack(">IB3xHHIIIII2xHBBBB3xB", data[:44])
    assert fields == (42, 1, 64, 64, 64 * 60, 256 << 20, 0, 0, 0, 16, 16, 9, 0, 0, 2)
    assert data[44:] == b"\x02\xe4"
    assert (await CopyBench().run(cdb(PARAMETERS, list_id=9))).status == 0, "the list identifier is ignored"
    assert len((await CopyBench().run(cdb(PARAMETERS, length=7))).data_in) == 7


async def test_copy_over_the_concurrency_limit_returns_busy():
    volume = stalled_disk(SIZE)
    bench = await CopyBench(volume).fill()
    lists = [bench.request(segment(0, 1, 8), list_id=number) for number in range(MAXIMUM_CONCURRENT_COPIES + 1)]
    running = [asyncio.create_task(bench.copy(one)) for one in lists[:-1]]
    await volume.until_held("write")
    assert (await bench.copy(lists[-1])).status is ScsiStatus.BUSY
    volume.release()
    assert {(await one).status for one in running} == {ScsiStatus.GOOD}
    assert (await bench.copy(lists[-1])).status == 0


async def test_oldest_results_are_evicted_at_the_retention_limit():
    bench = await CopyBench().fill()
    nexuses = [NEXUS_A, NEXUS_B]
    for number in range(MAX_RETAINED_COPIES + 10):
        request = bench.request(segment(0, 1, 1), list_id=number % 256)
        assert (await bench.copy(request, nexuses[number // 256])).status == 0
    assert len(bench.units[0].copies._by_list_id) == MAX_RETAINED_COPIES
    assert await is_unknown(bench, STATUS, list_id=0), "the oldest result is evicted"
    assert (await receive_results(bench, STATUS, 5, NEXUS_B)).status == 0


async def test_failure_details_follow_d_sense():
    """The sense format is the one that the Control mode page selected when the copy ended."""
    bench = await CopyBench().fill()
    bench.units[0].uses_descriptor_sense = True
    await bench.copy(bench.request(segment(0, 9, 4)))
    raw = (await good(bench, FAILURE))[60:]
    assert raw[0] == 0x72 and segment_error(decode_sense(raw)).number == 0
