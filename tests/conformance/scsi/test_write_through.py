"""A host outlives a power loss of the array, so each change is durable before GOOD, unless the write cache is on."""

import pytest

from storage_model.options.write_cache import CacheSetting
from storage_model.standards.scsi_sense import SenseKey
from target.catalog.tuning import Tuning
from target.emulator.faults.write_cache import WriteCache
from tests.conformance.scsi.bench import BLOCK, make_bench

pytestmark = pytest.mark.sample("one case")

OLD = b"o" * BLOCK
NEW = b"n" * BLOCK
WRITE = "2a 00 00000000 00 0001"
CHANGES = {
    "WRITE(6)": ("0a 000000 01", NEW),
    "WRITE(10)": (WRITE, NEW),
    "WRITE(12)": ("aa 00 00000000 00000001", NEW),
    "WRITE(16)": ("8a 00 0000000000000000 00000001", NEW),
    "WRITE of part of a block": (WRITE, NEW[:100]),
    "ORWRITE": ("8b 00 0000000000000000 00000001", b"\xff" * BLOCK),
    "COMPARE AND WRITE": ("89 00 0000000000000000 000000 01", OLD + NEW),
    "WRITE SAME": ("93 00 0000000000000000 00000002", NEW),
    "WRITE SAME of zeros": ("93 00 0000000000000000 00000002", bytes(BLOCK)),
    "WRITE SAME with UNMAP": ("93 08 0000000000000000 00000002", bytes(BLOCK)),
    "UNMAP": ("42 00 00000000 00 0018", bytes.fromhex("0016 0010 00000000 0000000000000000 00000001 00000000")),
}


@pytest.fixture
async def bench():
    bench = make_bench()
    await bench.volume.write(0, OLD, fua=True)
    return bench


def survives_power_cut(bench):
    bench.volume.power_cut()
    return bench.volume.contents(0, BLOCK) != OLD


@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("setting", [CacheSetting.ON, None, CacheSetting.OFF])
async def test_change_survives_a_power_cut_unless_the_cache_is_on(bench, name, setting):
    bench.lu.set_tuning(Tuning(write_cache=setting))
    await bench.good(*CHANGES[name])
    assert survives_power_cut(bench) == (setting is not CacheSetting.ON)


@pytest.mark.parametrize("commands", [[("2a 08 00000000 00 0001", NEW)], [(WRITE, NEW), ("35", b"")]])
async def test_cache_honours_fua_and_flushes(bench, commands):
    bench.lu.set_tuning(Tuning(write_cache=CacheSetting.ON))
    for command in commands:
        await bench.good(*command)
    assert survives_power_cut(bench)


async def test_unmap_fails_if_its_flush_fails(bench):
    bench.volume.fail("flush")
    assert (await bench.refused(*CHANGES["UNMAP"])).sense_key == SenseKey.MEDIUM_ERROR


async def test_fast_path_caches_only_while_the_cache_is_on(bench):
    bench.volume.enable_fast_path()
    for setting in None, CacheSetting.ON, CacheSetting.OFF:
        bench.lu.set_tuning(Tuning(write_cache=setting))
        volume = bench.server.fast_path_unit(bench.nexus_a, 0).volume
        assert volume.write_now([(0, NEW)]) == (setting is CacheSetting.ON)


async def test_host_still_sees_a_write_cache(bench):
    """Otherwise its multipath map would send no flush after the cache has been turned on."""
    assert (await bench.good("1a 08 08 00 ff 00"))[6] & 0x04


async def test_emulated_cache_still_loses_an_unflushed_write(bench):
    bench.lu.set_volume(cache := WriteCache(bench.volume))
    await bench.good(WRITE, NEW)
    assert await cache.discard(None, 0) == 1
    assert bench.volume.contents(0, BLOCK) == OLD
