"""WRITE ATOMIC on a pair: each replica applies it atomically, and no read at either array sees a part of it."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer
from target.replication.replica import failover_state
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import read_cdb
from tests.support.two_sites.array import BLOCK, Site
from tests.support.two_sites.hosts import execute
from tests.support.two_sites.pairs import ActiveActive

pytestmark = pytest.mark.sample("one case")

WRITE_ATOMIC = build_command("WRITE ATOMIC(16)", lba=8, blocks=2).cdb
DATA = b"n" * 2 * BLOCK


@pytest.fixture
async def pair() -> AsyncIterator[ActiveActive]:
    pair = ActiveActive()
    for site in (pair.a, pair.b):
        site.identity = replace(site.identity, has_atomic_writes=True)
    async with pair:
        await pair.mirror()
        yield pair


def pause_in_atomic_write(site: Site) -> tuple[asyncio.Event, asyncio.Event]:
    """Make the site's atomic writes set the first event after one block, and wait for the second."""
    volume = site.disk.volume
    paused = asyncio.Event()
    resume = asyncio.Event()

    async def write_atomic(offset_bytes: int, data: Buffer) -> None:
        await volume.write(offset_bytes, data[:BLOCK])
        paused.set()
        await resume.wait()
        await volume.write(offset_bytes, data)

    volume.write_atomic = write_atomic  # type: ignore[method-assign]  # a test double
    return paused, resume


@pytest.mark.parametrize("slow", ["a", "b"])
@pytest.mark.parametrize("writer", ["a", "b"])
async def test_read_at_either_array_never_sees_part_of_an_atomic_write(
    pair: ActiveActive, writer: str, slow: str
) -> None:
    paused, resume = pause_in_atomic_write(getattr(pair, slow))
    writing = asyncio.create_task(execute(getattr(pair, writer), WRITE_ATOMIC, DATA))
    await asyncio.wait_for(paused.wait(), 10)
    reads = [asyncio.create_task(execute(site, read_cdb(8, 2))) for site in (pair.a, pair.b)]
    await pair.quiet()
    resume.set()
    assert (await writing).status is ScsiStatus.GOOD
    is_s_vol_read_first = (writer, slow) == ("b", "a")  # a forwarded write goes to the P-VOL before the S-VOL
    assert [bytes((await each).data_in) for each in reads] == [DATA, bytes(len(DATA)) if is_s_vol_read_first else DATA]
    assert pair.a.replica.is_failover_ready


async def test_atomic_write_of_a_standalone_array_is_resynced(pair: ActiveActive) -> None:
    await pair.a.crash()
    await wait_until(lambda: failover_state.is_standalone(pair.b.replica), what="the takeover")
    assert (await execute(pair.b, WRITE_ATOMIC, DATA)).status is ScsiStatus.GOOD
    await pair.a.start()
    await pair.connect()
    await pair.until_failover_ready()
    assert await pair.a.disk.volume.read(8 * BLOCK, len(DATA)) == DATA


async def test_secondary_without_atomic_writes_counts_as_failed_if_one_may_be_torn() -> None:
    pair = ActiveActive()
    pair.a.identity = replace(pair.a.identity, has_atomic_writes=True)
    async with pair:
        await pair.mirror()
        pair.b.disk.volume.fail("write")
        assert (await execute(pair.a, WRITE_ATOMIC, DATA)).status is ScsiStatus.GOOD
        await pair.quiet()
        assert [each.record.disk_failed for each in pair.replicas] == [(pair.b.serial,)] * 2
        pair.b.disk.volume.repair()
        await pair.recover()
        assert pair.b.disk.volume.contents(8 * BLOCK, len(DATA)) == DATA
        assert not pair.b.replica.record.disk_failed
