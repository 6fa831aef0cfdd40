"""A site that serves alone acknowledges only durable writes, and flushes its earlier ones in the background."""

import asyncio

import pytest

from initiator_shim.named_commands import build_command
from storage_model.options.write_cache import CacheSetting
from storage_model.pair.states import FenceLevel, PairState, PairVerb
from storage_model.standards.scsi_pages import unmap_parameter_list
from storage_model.standards.scsi_task import ScsiStatus
from target.catalog.tuning import Tuning
from target.replication.failover import monitor
from target.replication.replica import failover_state
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import block
from tests.support.two_sites.hosts import execute, write, write_with_retry
from tests.support.two_sites.pairs import ActiveActive, Pair

LBA = 5
CHANGES = {
    "WRITE": (write_cdb(LBA), block("new")),
    "UNMAP": (build_command("UNMAP", parameter_list_length=24).cdb, unmap_parameter_list([(LBA, 1)])),
}


@pytest.fixture(autouse=True)
def no_idle_flush(monkeypatch):
    monkeypatch.setattr(monitor, "IDLE_FLUSH_SECONDS", 1e6)


@pytest.fixture
async def pair():
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        assert await write(pair.a, LBA, "old")
        await pair.a.volume.flush()
        yield pair


def read_after_power_cut(site, lba=LBA):
    site.disk.volume.power_cut()
    return site.stored(lba)


async def lose_link(pair):
    await pair.disconnect()
    return pair.a


async def split(pair):
    await pair.split()
    return pair.a


async def force_takeover(pair):
    await pair.disconnect()
    await pair.b.do(PairVerb.TAKEOVER)
    return pair.b


async def split_with_writable_secondary(pair):
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    await pair.until(PairState.PSUS)
    return pair.b


async def start_resync(pair):
    await pair.split()
    assert await write(pair.a, 300, "to copy")
    pair.a.disk.volume.hold("read")
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.COPY)
    return pair.a


async def reject_next_change_at_secondary(pair):
    for operation in ("write", "unmap"):
        pair.b.disk.volume.fail(operation)
    return pair.a


@pytest.mark.parametrize("has_cache", [False, True])
@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize(
    "step",
    [lose_link, split, force_takeover, split_with_writable_secondary, start_resync, reject_next_change_at_secondary],
)
async def test_change_at_a_lone_site_is_durable_unless_its_cache_is_on(pair, step, name, has_cache):
    site = await step(pair)
    await pair.quiet()
    site.lu.tuning = Tuning(write_cache=CacheSetting.ON if has_cache else None)

    assert (await execute(site, *CHANGES[name])).status is ScsiStatus.GOOD
    assert site.control.status().is_writing_through != has_cache
    if name == "WRITE":  # the flush of the earlier writes may cover this one too, but no write waits for that
        assert site.disk.volume.calls_of("write")[-1].fua != has_cache
    assert has_cache or read_after_power_cut(site) != "old"
    site.disk.volume.release()


@pytest.mark.parametrize("step", [lose_link, split_with_writable_secondary])
async def test_fast_path_of_a_lone_site_writes_through(pair, step):
    site = await step(pair)
    assert await write(site, 1, "first")
    assert await submit_write(site.volume, LBA * site.lu.block_length, block("new"))
    assert read_after_power_cut(site) == "new"


@pytest.mark.parametrize("setting", [None, CacheSetting.OFF])
async def test_pair_in_sync_caches_the_writes_of_a_remote_host(pair, setting):
    pair.a.lu.tuning = Tuning(write_cache=setting)
    pair.a.lu.remote_nexuses.add(pair.a.nexus())
    assert await write(pair.a, LBA, "new")
    assert not any(site.disk.volume.calls_of("write")[-1].fua for site in (pair.a, pair.b))
    assert not pair.a.control.status().is_writing_through


async def test_deleted_pair_writes_through_for_a_remote_host(pair):
    pair.a.lu.remote_nexuses.add(pair.a.nexus())
    await pair.a.do(PairVerb.DELETE)
    assert await write(pair.a, LBA, "new")
    assert read_after_power_cut(pair.a) == "new"


@pytest.mark.parametrize("fence", FenceLevel)
async def test_primary_that_loses_its_peer_flushes_the_earlier_writes(fence):
    async with Pair(fence, quorum=False) as pair:
        await pair.mirror()
        assert await write(pair.a, LBA, "mirrored")
        await pair.disconnect()
        await pair.quiet()
        assert read_after_power_cut(pair.a) == "mirrored"


@pytest.mark.parametrize("name", ["a", "b"])
async def test_survivor_writes_while_it_flushes_the_earlier_writes(name):
    async with ActiveActive() as pair:
        await pair.mirror()
        assert await write(pair.a, LBA, "mirrored")
        survivor = pair.site(name)
        survivor.disk.volume.hold("flush")

        pair.witness.set_reachable_from(survivor)
        pair.wire.cut()
        await wait_until(lambda: failover_state.is_standalone(survivor.replica), what="the takeover")
        await asyncio.wait_for(write_with_retry(pair, survivor, 9, "alone"), 1)
        assert survivor.disk.volume.held("flush") and survivor.disk.volume.calls_of("write")[-1].fua

        survivor.disk.volume.release()
        await pair.quiet()
        assert read_after_power_cut(survivor) == "mirrored"
