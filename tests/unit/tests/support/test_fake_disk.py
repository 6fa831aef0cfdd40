"""The fake disk's write cache and faults, without which the tests of power loss and disk errors could not fail."""

import asyncio

import pytest

from storage_model.volume import MediumFailure
from tests.support.fake_disk import FakeDisk

ZEROS, OLD, NEW = (bytes([number]) * 512 for number in range(3))


async def test_power_cut_keeps_only_fua_writes_and_changes_that_preceded_a_flush() -> None:
    disk = FakeDisk(2048)
    await disk.write(0, OLD + OLD)
    disk.hold("flush")
    flush = asyncio.create_task(disk.flush())
    await disk.until_held("flush")
    await disk.unmap(0, 512)
    await disk.write(512, NEW, fua=True)
    await disk.write(1024, NEW)
    disk.release()
    await flush
    assert disk.contents() == ZEROS + NEW + NEW + ZEROS
    disk.power_cut()
    assert disk.contents() == OLD + NEW + ZEROS + ZEROS


async def test_fault_counts_only_calls_at_its_offset() -> None:
    disk = FakeDisk(1024)
    disk.fail("write", at=512, after=1, times=1)
    await disk.write(0, OLD)
    await disk.write(512, OLD)
    with pytest.raises(MediumFailure):
        await disk.write(0, NEW + NEW)
    await disk.write(512, NEW)
    assert disk.contents() == OLD + NEW and len(disk.calls) == 4
