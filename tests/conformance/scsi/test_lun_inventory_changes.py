"""Unit attentions for online changes of the capacity or the LUN inventory (SPC-4, SBC-3)."""

import asyncio

import pytest

from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.lun_mask import LunMask
from target.volumes.memory_volume import MemoryVolume

pytestmark = pytest.mark.sample("one case")


def add_unit(bench, lun=1):
    unit = LogicalUnit(lun, MemoryVolume(1 << 20), UnitIdentity("new"))
    bench.server.logical_units[lun] = unit
    bench.server.on_inventory_changed(lun)
    return unit


async def test_resize_raises_capacity_data_has_changed(bench):
    """SBC-3 4.7: every nexus gets 2Ah/09h. Blocks are readable up to the new capacity."""
    await bench.volume.grow(2 * bench.blocks * bench.block)
    bench.lu.on_capacity_changed()
    for nexus in (bench.nexus_a, bench.nexus_b):
        sense = await bench.refused("00", nexus=nexus)
        assert (sense.sense_key, sense.asc_ascq) == (0x6, 0x2A09)
        await bench.good("00", nexus=nexus)
    assert int.from_bytes((await bench.good("25"))[:4]) == 2 * bench.blocks - 1
    last = (2 * bench.blocks - 1).to_bytes(4)
    assert await bench.good(b"\x28\0" + last + b"\0\0\1\0") == bytes(bench.block)
    assert (await bench.refused(b"\x28\0" + (2 * bench.blocks).to_bytes(4) + b"\0\0\1\0")).asc_ascq == 0x2100


async def test_added_lu_raises_reported_luns_data_has_changed(bench):
    """SPC-4 6.35: existing LUs report 3Fh/0Eh, and the new LU reports 29h/00h."""
    add_unit(bench)
    for nexus in (bench.nexus_a, bench.nexus_b):
        assert (await bench.refused("00", nexus=nexus)).asc_ascq == 0x3F0E
        await bench.good("00", nexus=nexus)
    outcome = await bench.run("00", lun=1)
    assert int.from_bytes(outcome.sense[12:14]) == 0x2900
    assert (await bench.run("00", lun=1)).status == 0


async def test_removed_lu_raises_reported_luns_data_has_changed(bench):
    add_unit(bench)
    bench.lu.unit_attentions.pending.clear()
    del bench.server.logical_units[1]
    bench.server.on_inventory_changed(1)
    assert (await bench.refused("00")).asc_ascq == 0x3F0E
    assert int.from_bytes((await bench.run("00", lun=1)).sense[12:14]) == 0x2500


async def test_report_luns_lists_the_new_lu_and_clears_the_unit_attention(bench):
    add_unit(bench)
    assert int.from_bytes((await bench.good("a0 00 00 000000 00000100"))[:4]) == 16
    await bench.good("00")


@pytest.mark.parametrize(("luns", "is_notified"), [({0, 1}, True), ({0}, False), ({1}, False)])
async def test_masked_lu_raises_no_unit_attention(bench, luns, is_notified):
    """No unit attention is raised about a masked LU or on a masked LU."""
    await bench.server.nexus_lost(bench.nexus_b)
    bench.server.nexus_established(bench.nexus_b, LunMask(frozenset(luns)))
    bench.lu.unit_attentions.pending.clear()
    unit = add_unit(bench)
    assert (bench.lu.unit_attentions.peek(bench.nexus_b) == 0x3F0E) is is_notified
    assert (bench.nexus_b in unit.unit_attentions.nexuses) is (1 in luns)


async def test_drain_waits_for_commands_in_flight(slow_bench, slow_volume):
    write = asyncio.create_task(slow_bench.run("2a 00 00000000 00 0001 00", bytes(512)))
    await slow_volume.until_held("write")
    drained = asyncio.create_task(slow_bench.server.task_management.drain(slow_bench.lu))
    await asyncio.sleep(0)
    assert not drained.done()
    slow_volume.release()
    await drained
    assert (await write).status == 0


async def test_nexus_being_torn_down_is_not_added_to_a_new_lu(slow_bench, slow_volume):
    """The LU is added during the last write of the nexus. A unit attention for that nexus would never be cleared."""
    write = asyncio.create_task(slow_bench.run("2a 00 00000000 00 0001 00", bytes(512)))
    await slow_volume.until_held("write")
    losing = asyncio.create_task(slow_bench.server.nexus_lost(slow_bench.nexus_a))
    await asyncio.sleep(0)
    unit = add_unit(slow_bench)
    slow_volume.release()
    await asyncio.gather(write, losing)
    assert unit.unit_attentions.nexuses == {slow_bench.nexus_b}
