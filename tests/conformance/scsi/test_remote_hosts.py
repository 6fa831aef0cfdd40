"""A host on another machine outlives the array's cache, so an unreplicated volume writes through for it."""

import pytest

from storage_model.standards.scsi_sense import SenseKey
from target.emulator.faults.write_cache import WriteCache
from target.scsi.unit.lun_mask import LunMask
from target.volumes.memory_volume import MemoryVolume
from tests.conformance.scsi.bench import BLOCK, BLOCKS, make_bench

OLD = b"o" * BLOCK
NEW = b"n" * BLOCK
WRITE = "2a 00 00000000 00 0001"
CHANGES = {
    "WRITE(6)": ("0a 000000 01", NEW),
    "WRITE(10)": (WRITE, NEW),
    "WRITE of part of a block": (WRITE, NEW[:100]),
    "ORWRITE": ("8b 00 0000000000000000 00000001", b"\xff" * BLOCK),
    "COMPARE AND WRITE": ("89 00 0000000000000000 000000 01", OLD + NEW),
    "WRITE SAME": ("93 00 0000000000000000 00000002", NEW),
    "WRITE SAME of zeros": ("93 00 0000000000000000 00000002", bytes(BLOCK)),
    "UNMAP": ("42 00 00000000 00 0018", bytes.fromhex("0016 0010 00000000 0000000000000000 00000001 00000000")),
}


async def log_in_again(bench, *, is_remote):
    await bench.server.nexus_lost(bench.nexus_a)
    bench.server.nexus_established(bench.nexus_a, is_remote=is_remote)
    bench.lu.unit_attentions.take(bench.nexus_a)


@pytest.fixture
async def bench():
    """A bench whose nexus A is on another machine, and whose nexus B is on this one."""
    bench = make_bench()
    await bench.volume.write(0, OLD, fua=True)
    await log_in_again(bench, is_remote=True)
    return bench


def is_fast_path_durable(bench, nexus):
    return bench.server.fast_path_unit(nexus, 0).is_write_through


@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("is_remote", [True, False])
async def test_change_survives_a_power_cut_only_if_its_host_does(bench, name, is_remote):
    await bench.good(*CHANGES[name], nexus=bench.nexus_a if is_remote else bench.nexus_b)
    bench.volume.power_cut()
    assert (bench.volume.contents(0, BLOCK) != OLD) == is_remote


async def test_unmap_fails_if_its_flush_fails(bench):
    bench.volume.fail("flush")
    assert (await bench.refused(*CHANGES["UNMAP"])).sense_key == SenseKey.MEDIUM_ERROR


async def test_fast_path_writes_through_only_for_the_remote_host(bench):
    bench.volume.enable_fast_path()
    bench.lu.volume = bench.volume
    assert is_fast_path_durable(bench, bench.nexus_a) and not is_fast_path_durable(bench, bench.nexus_b)

    await log_in_again(bench, is_remote=False)
    assert not is_fast_path_durable(bench, bench.nexus_a)


async def test_lun_that_becomes_visible_after_the_login_writes_through(bench):
    await bench.server.nexus_lost(bench.nexus_a)
    bench.server.nexus_established(bench.nexus_a, LunMask(luns=frozenset()), is_remote=True)
    bench.server.set_lun_mask(bench.nexus_a, None)
    await bench.refused("00")  # POWER ON
    await bench.good(WRITE, NEW)
    assert bench.volume.calls_of("write")[-1].fua


async def test_remote_host_still_sees_a_write_cache(bench):
    """Otherwise its multipath map would send no flush after the volume has become replicated."""
    assert (await bench.good("1a 08 08 00 ff 00"))[6] & 0x04


async def test_memory_volume_and_emulated_cache_do_not_write_through(bench):
    for volume in (MemoryVolume(BLOCKS * BLOCK, BLOCK), WriteCache(bench.volume)):
        bench.lu.volume = volume
        assert not bench.lu.must_write_through(bench.nexus_a)
