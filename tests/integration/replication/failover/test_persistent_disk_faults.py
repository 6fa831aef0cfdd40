"""A file system at one site is full, failing or frozen, and stays so: hosts at the other site can write and fence.

Run with ``-rP`` to see the measured times.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path

import pytest

from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import Arbiter
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from target.state.metadata_store import MetadataStore
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import pr_out_cdb, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.loop_device import PAGE, freezable_disk, frozen, shut_down_file_system  # noqa: F401 - a fixture
from tests.support.operated_array import BLOCK, sense_of
from tests.support.witness_process import WitnessProcess

LIMIT_SECONDS = {"full": 5.0, "failing": 5.0, "frozen": 15.0}
_REGION_BLOCKS = 128
_OWN_KEY = 1
_VICTIM_KEY = 2


@contextmanager
def full(directory: Path) -> Iterator[None]:
    with (directory / "filler").open("wb", buffering=0) as filler:
        for size in (1 << 20, 1024):
            with pytest.raises(OSError, match="No space left"):  # noqa: PT012 (loops until the error)
                while True:
                    filler.write(bytes(size))
            os.fsync(filler.fileno())
    yield


@contextmanager
def failing(directory: Path) -> Iterator[None]:
    """Shut the file system down, as the kernel does after a fatal error: all I/O then fails with EIO."""
    shut_down_file_system(directory)
    yield


def reserve_out(action: int, key: int, action_key: int) -> tuple[bytes, bytes]:
    """Return the CDB and parameter list of a PERSISTENT RESERVE OUT command."""
    cdb = pr_out_cdb(action, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
    return cdb, key.to_bytes(8) + action_key.to_bytes(8) + bytes(8)


async def retry(array: ArrayUnderTest, cdb: bytes, data: bytes) -> None:
    """Execute a command until it succeeds. It may fail only with BUSY or NOT READY, which hosts retry."""

    async def succeeds() -> bool:
        outcome = await array.execute(0, cdb, data)
        assert outcome.status in (ScsiStatus.GOOD, ScsiStatus.BUSY) or sense_of(outcome)[0] == 2
        return outcome.status == ScsiStatus.GOOD

    await wait_until(succeeds, within=60, what=f"command {cdb[0]:02X}h at array {array.site}")


def page_of(region: int) -> bytes:
    return bytes([region + 1]) * len(PAGE)


async def write_regions(array: ArrayUnderTest, regions: range) -> None:
    """Write one page in each region. Each needs new space in the volume."""
    for region in regions:
        await retry(array, write_cdb(region * _REGION_BLOCKS, len(PAGE) // BLOCK), page_of(region))


async def register_two_hosts(good: ArrayUnderTest) -> Callable[[], Awaitable[int]]:
    """Let the operator's session reserve the volume. Return a function that writes as a second registered host."""
    await retry(good, *reserve_out(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, 0, _OWN_KEY))
    await retry(good, *reserve_out(PrOutAction.RESERVE, _OWN_KEY, 0))
    victim = await good.connect("iqn.2026-11.org.pairvol:victim")

    async def send(cdb: bytes, data: bytes) -> int:
        while (outcome := await victim.execute(0, cdb, data, 0)).status == 2 and sense_of(outcome)[0] == 6:
            pass
        return outcome.status

    assert await send(*reserve_out(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, 0, _VICTIM_KEY)) == ScsiStatus.GOOD
    return partial(send, write_cdb(8, 1), bytes(BLOCK))


def place_on_disk(disk: Path, state: Path, content: str) -> None:
    """Put the volume file, the state directory or both on ``disk``. The volume's path is in the state directory."""
    if content == "volume":
        state.mkdir()
    else:
        state.symlink_to(disk)
    if content != "both":
        file = (disk if content == "volume" else state.parent) / "data.img"
        file.touch()
        os.truncate(file, 4 << 20)
        (state / "data0.vol").symlink_to(file)


@pytest.mark.parametrize("site", ["a", "b"])
@pytest.mark.parametrize(
    ("content", "fault"),
    [*((content, fault) for content in ("volume", "both") for fault in LIMIT_SECONDS), ("state", "frozen")],
)
async def test_hosts_at_the_healthy_site_write_and_fence(
    content: str, fault: str, site: str, disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    faults: dict[str, Callable[[Path], AbstractContextManager[None]]]
    faults = {"full": full, "failing": failing, "frozen": partial(frozen, require_tool("fsfreeze"))}
    place_on_disk(disk, tmp_path / f"state-{site}", content)
    async with WitnessProcess(tmp_path) as witness:
        address = f"http://127.0.0.1:{witness.port}"
        arrays = HandWrittenSites(tmp_path, (PairSpec("data0", active_active=True),), witnesses=(address, address))
        good = arrays.b if site == "a" else arrays.a

        async def is_failover_ready() -> bool:
            return all([(await each.status(0)).arbiter is Arbiter.WITNESS for each in (arrays.a, arrays.b)])

        async with arrays:
            await arrays.create()
            await wait_until(is_failover_ready, what="the witness as the arbiter")
            write_as_victim = await register_two_hosts(good)
            await write_regions(good, range(0, 16, 2))
            with faults[fault](disk):
                started = time.monotonic()
                await write_regions(good, range(16, 64, 2))
                wrote = time.monotonic() - started
                await retry(good, *reserve_out(PrOutAction.PREEMPT_AND_ABORT, _OWN_KEY, _VICTIM_KEY))
                fenced = time.monotonic() - started
                print(f"{content} {fault} at site {site}: wrote after {wrote:.1f} s, fenced after {fenced:.1f} s")
                assert await write_as_victim() == ScsiStatus.RESERVATION_CONFLICT
                for region in range(0, 64, 2):
                    assert (await good.read(0, region * _REGION_BLOCKS, 8)).data_in == page_of(region)
            assert fenced < LIMIT_SECONDS[fault]
            if fault != "failing":  # a file system that was shut down needs a remount
                (disk / "filler").unlink(missing_ok=True)
                await wait_until(is_failover_ready, within=60, what="the resync")
                assert await asyncio.to_thread(arrays.equal)


async def test_metadata_is_saved_on_a_full_file_system(disk: Path) -> None:
    """Each save changes 256 pairs, and together they are many times larger than the reserved space."""
    names = [f"pair{number}" for number in range(256)]
    with MetadataStore(disk / "metadata.sqlite", "30095") as store, full(disk):
        for epoch in range(1, 40):
            await store.save_pairs(dict.fromkeys(names, PairRecord(PairEpoch(epoch, arbiter="r" * 1000))))
