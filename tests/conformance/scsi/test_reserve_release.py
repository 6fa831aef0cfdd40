"""RESERVE and RELEASE, 6 and 10 (SPC-2 7.21, 7.18)."""

import asyncio
from types import SimpleNamespace

import pytest

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction

pytestmark = pytest.mark.sample("one case")

RESERVE = ("16", "56")
RELEASE = ("17", "57")


@pytest.mark.parametrize("reserve", RESERVE)
@pytest.mark.parametrize("release", RELEASE)
async def test_reserve_excludes_the_other_nexus_until_release(bench, reserve, release):
    await bench.good(reserve)
    await bench.good(reserve)  # by the holder again
    assert (await bench.run(reserve, nexus=bench.nexus_b)).status is ScsiStatus.RESERVATION_CONFLICT
    await bench.good(release, nexus=bench.nexus_b)  # no effect, no error
    assert (await bench.run(reserve, nexus=bench.nexus_b)).status is ScsiStatus.RESERVATION_CONFLICT
    await bench.good(release)
    await bench.good(reserve, nexus=bench.nexus_b)


@pytest.mark.parametrize("byte_1", [0x01, 0x02, 0x10, 0x12, 0x1E])
@pytest.mark.parametrize("code", [0x16, 0x17, 0x56, 0x57])
async def test_third_party_and_extents_are_refused(bench, code, byte_1):
    sense = await bench.refused(bytes((code, byte_1)))
    assert (sense.asc_ascq, sense.field_pointer) == (0x2400, 1)
    assert bench.lu.reservation.holder is None


@pytest.mark.parametrize(
    "function", [TaskFunction.LOGICAL_UNIT_RESET, TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET]
)
async def test_reset_from_any_nexus_releases_the_reservation(bench, function):
    await bench.good("16")
    await bench.server.manage_tasks(bench.nexus_b, function, 0, 0)
    assert bench.lu.reservation.holder is None


@pytest.mark.parametrize(
    "function", [TaskFunction.ABORT_TASK_SET, TaskFunction.CLEAR_TASK_SET, TaskFunction.ABORT_TASK]
)
async def test_abort_and_clear_functions_keep_the_reservation(bench, function):
    await bench.good("16")
    await bench.server.manage_tasks(bench.nexus_b, function, 0, 0)
    assert bench.lu.reservation.holder == bench.nexus_a


async def test_only_loss_of_the_holder_nexus_releases_the_reservation(bench):
    await bench.good("16")
    await bench.server.nexus_lost(bench.nexus_b)
    assert bench.lu.reservation.holder == bench.nexus_a
    await bench.server.nexus_lost(bench.nexus_a)
    assert bench.lu.reservation.holder is None


async def test_a_second_session_of_the_same_port_is_the_holder(bench):
    await bench.good("16")
    again = type(bench.nexus_a)(bench.nexus_a.initiator_name, bytes(bench.nexus_a.isid), bench.nexus_a.target_port)
    assert again is not bench.nexus_a
    await bench.good("00", nexus=again)


async def test_new_session_gets_busy_while_the_old_holder_session_drains(slow_bench):
    """The old session has a write in flight. Initiators retry BUSY but report RESERVATION CONFLICT as an error."""
    again = ITNexus(slow_bench.nexus_a.initiator_name, b"\x80\0\0\0\0\x07")
    slow_bench.server.nexus_established(again)
    slow_bench.lu.unit_attentions.take(again)
    await slow_bench.good("16")
    writing = asyncio.create_task(slow_bench.run("2a 00 00000000 00 0001", bytes(512)))
    await slow_bench.volume.until_held("write")
    losing = asyncio.create_task(slow_bench.server.nexus_lost(slow_bench.nexus_a))
    await asyncio.sleep(0)
    for cdb in ("16", "00"):
        assert (await slow_bench.run(cdb, nexus=again)).status is ScsiStatus.BUSY
    assert (await slow_bench.run("16", nexus=slow_bench.nexus_b)).status is ScsiStatus.RESERVATION_CONFLICT
    slow_bench.volume.release()
    await asyncio.gather(writing, losing)
    await slow_bench.good("16", nexus=again)


async def test_holder_is_probed_when_it_conflicts_with_its_own_host(bench):
    """The host may have rebooted after a power loss, and only the probe would end its old session."""
    probed: list[ITNexus] = []
    bench.server.transports.add(SimpleNamespace(probe_nexus=probed.append))
    again = ITNexus(bench.nexus_a.initiator_name, b"\x80\0\0\0\0\x07")
    bench.server.nexus_established(again)
    bench.lu.unit_attentions.take(again)
    await bench.good("16")
    assert (await bench.run("16", nexus=bench.nexus_b)).status is ScsiStatus.RESERVATION_CONFLICT
    assert probed == []
    assert (await bench.run("16", nexus=again)).status is ScsiStatus.RESERVATION_CONFLICT
    assert probed == [bench.nexus_a]
