"""A change that gets GOOD is durable at each replica that is in sync, unless both arrays have the write cache on."""

import asyncio
from dataclasses import replace

import pytest

from initiator_shim.named_commands import build_command
from storage_model.options.write_cache import CacheSetting
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_pages import unmap_parameter_list
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition
from target.replication.failover import monitor
from target.replication.replica import failover_state
from target.scsi.commands import block as block_commands
from target.testing.harness.waiting import wait_until
from target.volumes.durability.unflushed_writes import UnflushedWrites
from tests.support.cdbs import write_cdb
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import BLOCK, block
from tests.support.two_sites.hosts import execute, write, write_with_retry
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import ActiveActive, Pair

pytestmark = pytest.mark.sample("one case")

LBA = 5
CHANGES = {
    "WRITE": (write_cdb(LBA), block("new")),
    "UNMAP": (build_command("UNMAP", parameter_list_length=24).cdb, unmap_parameter_list([(LBA, 1)])),
    "WRITE SAME": (build_command("WRITE SAME(16)", lba=LBA, blocks=2).cdb, block("new")),
    "WRITE SAME of zeros": (build_command("WRITE SAME(16)", lba=LBA, blocks=2).cdb, bytes(BLOCK)),
    "COMPARE AND WRITE": (build_command("COMPARE AND WRITE", lba=LBA, blocks=1).cdb, block("old") + block("new")),
}
FLUSH = build_command("SYNCHRONIZE CACHE(10)").cdb
LONG_DATA = block("long") * 1024
LONG_WRITE = build_command("WRITE(16)", lba=0, write=LONG_DATA).cdb, LONG_DATA


@pytest.fixture(autouse=True)
def no_idle_flush(monkeypatch):
    monkeypatch.setattr(monitor, "IDLE_FLUSH_SECONDS", 1e6)


async def prepare(pair):
    await pair.mirror()
    assert await write(pair.a, LBA, "old")
    await pair.a.volume.flush()
    await pair.quiet()
    forget_io(pair)
    return pair


@pytest.fixture
async def pair():
    async with Pair(quorum=False) as pair:
        yield await prepare(pair)


@pytest.fixture
async def active():
    async with ActiveActive() as pair:
        yield await prepare(pair)


def forget_io(pair):
    pair.wire.delivered.clear()
    for site in pair.members:
        site.disk.volume.calls.clear()


def read_after_power_cut(site, lba=LBA):
    site.disk.volume.power_cut()
    return site.stored(lba)


def count_flushes(site):
    return sum(call.fua or call.operation == "flush" for call in site.disk.volume.calls)


def list_frames(pair):
    return [frame.type for frame in pair.wire.delivered]


async def succeeds(site, *command):
    return (await execute(site, *command)).status is ScsiStatus.GOOD


async def fail_over(pair, survivor):
    pair.witness.set_reachable_from(survivor)
    pair.wire.cut()
    await wait_until(lambda: failover_state.is_standalone(survivor.replica), what="the takeover")


# In sync


@pytest.mark.parametrize("host", ["a", "b"])
@pytest.mark.parametrize("name", CHANGES)
async def test_change_in_sync_is_durable_at_both_sites(active, name, host):
    assert await succeeds(active.site(host), *CHANGES[name])
    assert read_after_power_cut(active.a) == read_after_power_cut(active.b) != "old"


@pytest.mark.parametrize("name", CHANGES)
async def test_forwarded_change_reaches_the_secondary_during_the_flush_of_the_primary(active, name):
    active.a.disk.volume.hold("flush")
    changing = asyncio.create_task(succeeds(active.b, *CHANGES[name]))
    await active.quiet()
    assert read_after_power_cut(active.b) != "old" and not changing.done()

    with active.wire.delay_frames_from("b"):  # the notification suffices, without a further round trip
        active.a.disk.volume.release()
        assert await changing


@pytest.mark.parametrize("name", CHANGES)
async def test_forwarded_change_waits_for_the_secondary_after_the_primary_has_flushed(active, name):
    for operation in "write", "unmap":
        active.b.disk.volume.hold(operation)
    changing = asyncio.create_task(succeeds(active.b, *CHANGES[name]))
    await active.quiet()
    assert FrameType.FLUSHED in list_frames(active) and not changing.done()

    active.b.disk.volume.release()
    assert await changing


async def test_forwarded_compare_and_write_succeeds_if_its_site_takes_over_before_the_primary_has_flushed(active):
    active.a.disk.volume.hold("flush")
    changing = asyncio.create_task(succeeds(active.b, *CHANGES["COMPARE AND WRITE"]))
    await active.quiet()
    await fail_over(active, active.b)
    assert await changing and read_after_power_cut(active.b) == "new"
    active.a.disk.volume.release()


@pytest.mark.parametrize("host", ["a", "b"])
async def test_flush_in_sync_needs_no_disk_and_no_frame(active, host):
    assert await write(active.a, LBA, "new")
    await active.quiet()
    forget_io(active)

    assert await succeeds(active.site(host), FLUSH)
    assert not (active.wire.delivered or active.a.disk.volume.calls or active.b.disk.volume.calls)


# At a lone site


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
    pair.a.disk.volume.hold("read", times=1)
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.COPY)
    return pair.a


async def reject_next_change_at_secondary(pair):
    for operation in ("write", "unmap"):
        pair.b.disk.volume.fail(operation)
    return pair.a


async def delete(pair):
    await pair.a.do(PairVerb.DELETE)
    return pair.a


STEPS = (
    lose_link,
    split,
    force_takeover,
    split_with_writable_secondary,
    start_resync,
    reject_next_change_at_secondary,
    delete,
)


@pytest.mark.parametrize("has_cache", [True, False])
@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("step", STEPS)
async def test_change_at_a_lone_site_is_durable_unless_its_cache_is_on(pair, step, name, has_cache):
    await pair.set_write_cache(CacheSetting.ON if has_cache else None)
    site = await step(pair)
    await pair.quiet()

    assert await succeeds(site, *CHANGES[name])
    assert site.control.status().is_writing_through != has_cache
    assert (read_after_power_cut(site) == "old") == has_cache
    site.disk.volume.release()


@pytest.mark.parametrize("step", [lose_link, split_with_writable_secondary])
async def test_fast_path_of_a_lone_site_writes_through(pair, step):
    site = await step(pair)
    assert await write(site, 1, "first")
    assert await submit_write(site.volume, LBA * BLOCK, block("new"))
    assert read_after_power_cut(site) == "new"


# The setting


@pytest.mark.parametrize("host", ["a", "b"])
async def test_cache_keeps_a_write_until_a_flush_at_either_site(active, host):
    await active.set_write_cache(CacheSetting.ON)
    assert await write(active.a, LBA, "flushed") and await succeeds(active.site(host), FLUSH)
    assert await write(active.a, LBA, "cached")
    assert read_after_power_cut(active.a) == read_after_power_cut(active.b) == "flushed"


@pytest.mark.parametrize("name", ["a", "b"])
async def test_cache_stays_off_while_only_one_site_has_it_on(active, name):
    active.site(name).array.set_write_cache(CacheSetting.ON)
    await active.quiet()
    assert await write(active.site(name), LBA, "new")
    assert read_after_power_cut(active.a) == read_after_power_cut(active.b) == "new"


@pytest.mark.parametrize("name", ["a", "b"])
async def test_turning_the_cache_off_at_one_site_flushes_both(active, name):
    await active.set_write_cache(CacheSetting.ON)
    assert await write(active.a, LBA, "cached")

    active.site(name).array.set_write_cache(CacheSetting.OFF)
    assert active.site(name).control.settings.is_pending
    await active.quiet()
    assert not active.site(name).control.settings.is_pending
    assert read_after_power_cut(active.a) == read_after_power_cut(active.b) == "cached"


async def test_lone_site_stops_caching_at_once_but_starts_only_in_sync(pair):
    await pair.set_write_cache(CacheSetting.ON)
    await pair.split()
    await pair.set_write_cache(None)
    assert await write(pair.a, LBA, "first") and read_after_power_cut(pair.a) == "first"

    await pair.a.do(PairVerb.RESYNC)
    await wait_until(lambda: pair.a.replica.record.write_cache is CacheSetting.OFF, what="the new epoch")
    await pair.split()
    await pair.set_write_cache(CacheSetting.ON)
    assert not pair.a.control.settings.is_pending  # a command does not wait for the resync
    assert await write(pair.a, LBA, "second") and read_after_power_cut(pair.a) == "second"


async def test_survivor_writes_through_if_its_peer_has_missed_the_epoch_that_turns_the_cache_on(active):
    """That peer still answers a host's flush at once."""
    active.witness.set_reachable_from(active.a)
    active.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    await active.set_write_cache(CacheSetting.ON)
    await wait_until(lambda: failover_state.is_standalone(active.a.replica), what="the takeover")

    await write_with_retry(active, active.a, LBA, "new")
    assert read_after_power_cut(active.a) == "new"


async def test_pair_with_the_previous_release_writes_through_and_forwards_flushes(monkeypatch):
    pair = ActiveActive().enable_write_cache()
    advertise = pair.b.array.advertised_pairs
    monkeypatch.setattr(
        pair.b.array,
        "advertised_pairs",
        lambda: {name: replace(each, write_cache=None) for name, each in advertise().items()},
    )
    async with pair:
        await prepare(pair)
        assert pair.a.replica.record.committed.write_cache is None and not pair.a.control.settings.is_pending

        assert await write(pair.b, LBA, "new") and await succeeds(pair.a, FLUSH)
        assert FrameType.FLUSH in list_frames(pair) and FrameType.FLUSHED not in list_frames(pair)

        await fail_over(pair, pair.b)
        await write_with_retry(pair, pair.b, LBA, "alone")
        assert read_after_power_cut(pair.b) == "alone"


async def test_write_of_the_previous_release_is_durable_because_its_flush_may_overtake_it(pair):
    pair.b.array.link.version = 11
    frame = pair.a.replica.make_frame(FrameType.WRITE, LBA * BLOCK, BLOCK, payload=block("new"))
    assert await pair.b.control.pair.s_vol.receive(frame) == Frame(FrameType.ANSWER)
    assert read_after_power_cut(pair.b) == "new"


# A long write that yields


def start_long_write(site):
    site.control.long_writes.must_yield = lambda: True
    return asyncio.create_task(succeeds(site, *LONG_WRITE))


def has_long_write(site):
    site.disk.volume.power_cut()
    return site.disk.volume.contents(0, len(LONG_DATA)) == LONG_DATA


@pytest.mark.parametrize("host", ["a", "b"])
async def test_long_write_that_yields_is_flushed_once(active, host):
    assert await start_long_write(active.site(host))
    for site in active.a, active.b:
        assert len(site.disk.volume.calls_of("write")) > 1 and count_flushes(site) == 1
        assert has_long_write(site)


async def test_long_write_succeeds_at_the_primary_alone_if_the_secondary_fails_its_flush(pair):
    pair.b.disk.volume.fail("flush")
    assert await start_long_write(pair.a)
    assert has_long_write(pair.a) and pair.a.replica.record.is_stale(pair.b.serial)
    assert pair.a.replica.dirty.is_out_of_sync(0)


async def test_forwarded_long_write_fails_if_the_primary_is_lost_before_its_flush(active):
    active.a.disk.volume.hold("flush")
    writing = start_long_write(active.b)
    await active.a.disk.volume.until_held("flush")
    await fail_over(active, active.b)
    assert not await writing
    active.a.disk.volume.release()


async def test_forwarded_write_is_not_cached_as_a_piece_of_a_later_long_write(active, monkeypatch):
    wait_for_link = block_commands.wait_for_link
    is_admitted = asyncio.Event()

    async def admit_short_write_late(task, *args, **kwargs):
        if len(task.data_out) == BLOCK:
            await is_admitted.wait()
        return await wait_for_link(task, *args, **kwargs)

    monkeypatch.setattr(block_commands, "wait_for_link", admit_short_write_late)
    monkeypatch.setattr(active.b.lu, "batch_volume", None)  # as if the link were full
    short_write = asyncio.create_task(write(active.b, LBA, "short"))
    await active.quiet()
    active.a.disk.volume.hold("write", times=1)
    long_write = start_long_write(active.b)
    await active.a.disk.volume.until_held("write")

    is_admitted.set()
    await active.quiet()
    active.a.disk.volume.release()
    assert await short_write and await long_write
    assert [call.fua for call in active.b.disk.volume.calls_of("write") if call.offset_bytes == LBA * BLOCK] == [True]


async def test_long_write_suspends_the_pair_if_another_flush_has_found_its_pieces_dropped(pair, monkeypatch):
    unflushed = UnflushedWrites()
    monkeypatch.setattr(pair.a.replica.volume, "unacknowledged", unflushed.unacknowledged)
    pair.a.disk.volume.hold("flush")
    writing = start_long_write(pair.a)
    await pair.a.disk.volume.until_held("flush")

    unflushed.mark_all_lost(pair.a.replica.size_bytes)
    pair.a.disk.volume.release()
    assert not await writing
    assert pair.a.replica.state is PairState.PSUE and pair.a.replica.dirty.is_out_of_sync(0)


async def test_flush_of_a_long_write_does_not_count_during_a_tiebreak(active, monkeypatch):
    """The peer that answers the flush may have restarted, and lost its pieces."""
    replica = active.a.replica

    async def write_long():
        async with active.a.control.flushing_once(0, len(LONG_DATA)):
            await active.a.volume.write(0, LONG_DATA)
            monkeypatch.setattr(replica.group, "is_partitioned", True)

    with pytest.raises(InTransition, match="tiebreak"):
        await write_long()
    assert replica.dirty.is_out_of_sync(0)
