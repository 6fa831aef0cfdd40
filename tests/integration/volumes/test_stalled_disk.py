"""A frozen file system under one volume does not delay I/O to other volumes."""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from initiator_shim.initiator.session_errors import SessionLost
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from initiator_shim.pair_client import PairCommandFailed
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from target.testing.harness.waiting import wait_until
from tests.support.array_process import running_array
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.loop_device import PAGE, freezable_disk, frozen  # noqa: F401 - a fixture

PORTAL = "--portal", "127.0.0.1:0"
SLOWEST_SECONDS = 0.25
"""Latency limit, with a wide margin for a busy CPU. An idle machine gives 0.01 s."""
HUNG = {
    "batched writes": [(write_cdb(lba, 8), PAGE) for lba in range(0, 64, 8)],
    "a long write": [(write_cdb(0, 512), bytes(256 << 10))],
    "a write into a page": [(write_cdb(1, 1), bytes(512))],
    "a durable write": [(write_cdb(0, 8, fua=True), PAGE)],
    "UNMAP": [build_command("UNMAP", lba=0, blocks=8)[:2]],
}
"""Commands for the stalled volume, each with its data."""


async def slowest(session: IscsiSession, lun: int, seconds: float) -> float:
    """Write and read for ``seconds``, and return the longest time that one write plus one read took."""
    longest = 0.0
    end = time.monotonic() + seconds
    while (begun := time.monotonic()) < end:
        assert (await session.execute(lun, write_cdb(0, 8), PAGE)).status == 0
        assert (await session.execute(lun, read_cdb(0, 8), data_in_length=len(PAGE))).status == 0
        longest = max(longest, time.monotonic() - begun)
    return longest


@pytest.mark.parametrize("kind", HUNG)
async def test_stalled_disk_delays_only_its_own_volume(
    kind: str, disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    volumes = [f"4MiB,file={disk / 'hung.img'}", f"4MiB,file={tmp_path / 'good.img'}", "4MiB"]
    async with running_array(
        tmp_path, *PORTAL, *(argument for volume in volumes for argument in ("--volume", volume))
    ) as array:
        session = await array.connect()
        other = await array.connect(isid=bytes.fromhex("00023d0000bb"))
        for each in (session, other):
            for lun in range(3):
                await each.execute(lun, TEST_UNIT_READY)  # unit attentions
                assert (await each.execute(lun, write_cdb(0, 8), PAGE)).status == 0
        with frozen(require_tool("fsfreeze"), disk):
            hung = [asyncio.create_task(session.execute(0, *command)) for command in HUNG[kind]]
            waits = await asyncio.gather(
                slowest(session, 1, 0.5), slowest(session, 2, 0.5), slowest(other, 1, 0.5), slowest(other, 2, 0.5)
            )
            assert max(waits) < SLOWEST_SECONDS
            assert not any(task.done() for task in hung)
            await array.assert_serving()
        assert {answer.status for answer in await asyncio.gather(*hung)} == {0}
        assert await slowest(session, 0, 0.1) < SLOWEST_SECONDS
        for each in (session, other):
            await each.logout()


@asynccontextmanager
async def pairs_with_an_s_vol_on(disk: Path, directory: Path) -> AsyncIterator[tuple[HandWrittenSites, IscsiSession]]:
    """Yield two arrays and a session with the P-VOLs' array. Only the S-VOL of LUN 0 is on ``disk``."""
    state = directory / "state-b"
    state.mkdir()
    (disk / "hung.img").write_bytes(bytes(4 << 20))
    (state / "hung.vol").symlink_to(disk / "hung.img")
    async with HandWrittenSites(directory, [PairSpec("hung"), PairSpec("good")]) as arrays:
        for lun in range(2):
            await arrays.create(lun)
            assert (await arrays.a.write(lun, 0, PAGE)).status == 0
        assert arrays.a.session is not None
        yield arrays, arrays.a.session


async def test_stalled_s_vol_disk_suspends_only_its_own_pair(
    disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    async with pairs_with_an_s_vol_on(disk, tmp_path) as (arrays, session):
        with frozen(require_tool("fsfreeze"), disk):
            late = asyncio.create_task(session.execute(0, write_cdb(8, 8), b"late" * 1024))
            while not late.done():
                assert await slowest(session, 1, 0.2) < SLOWEST_SECONDS
            assert (await late).status == 0
            assert (await arrays.a.status(0)).state is PairState.PSUE
            assert (await arrays.a.status(1)).state is PairState.PAIR
            with pytest.raises(PairCommandFailed):
                await arrays.a.control(0, PairOut.RESYNC, PairOption.GOOD_P_VOL)
            assert (await session.execute(0, write_cdb(16, 8), b"more" * 1024)).status == 0
            assert (await arrays.a.status(1)).state is PairState.PAIR
        await arrays.mirroring(0)  # automatic resync
        assert arrays.equal(0) and "link to array" not in arrays.a.log.rpartition("is up")[2]


async def test_link_flap_does_not_resync_a_pair_with_a_stalled_s_vol_disk(
    disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    """That resync would block the peer, and with it all other pairs."""
    async with pairs_with_an_s_vol_on(disk, tmp_path) as (arrays, session):
        with frozen(require_tool("fsfreeze"), disk):
            late = asyncio.create_task(session.execute(0, write_cdb(8, 8), b"late" * 1024))
            assert await slowest(session, 1, 0.2) < SLOWEST_SECONDS  # gives the write time to reach the S-VOL
            await arrays.cut()
            await arrays.restore_link()
            assert (await late).status == 0
            await arrays.mirroring(1)
            begun = time.monotonic()
            with pytest.raises(PairCommandFailed):
                await arrays.a.control(0, PairOut.RESYNC, PairOption.GOOD_P_VOL)
            assert time.monotonic() - begun < 1.0
        await arrays.mirroring(0)
        assert arrays.equal(0) and arrays.equal(1)


async def test_sigterm_closes_sessions_and_waits_for_the_stalled_disk(
    disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    volumes = "--volume", f"4MiB,file={disk / 'hung.img'}", "--volume", "4MiB"
    async with running_array(tmp_path, *PORTAL, *volumes) as array:
        session = await array.connect()
        await session.execute(1, TEST_UNIT_READY)  # unit attention
        with frozen(require_tool("fsfreeze"), disk):
            hung = asyncio.create_task(session.execute(0, write_cdb(0, 8), PAGE))
            assert await slowest(session, 1, 0.1) < SLOWEST_SECONDS
            os.kill(array.process.pid, signal.SIGTERM)
            await wait_until(lambda: "waiting for the disk of volume volume0" in array.log, what="the shutdown message")
            with pytest.raises(SessionLost):
                await hung
            with pytest.raises(SessionLost):
                await array.connect()
        await wait_until(lambda: not array.process.running, what="the array's end")
        assert array.process.exit_status == 0


async def test_stalled_state_directory_affects_neither_io_nor_the_link(
    disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    (tmp_path / "state-a").symlink_to(disk)
    (tmp_path / "good.img").write_bytes(bytes(4 << 20))
    (disk / "good.vol").symlink_to(tmp_path / "good.img")
    async with HandWrittenSites(tmp_path, [PairSpec("good")]) as arrays:
        await arrays.create()
        assert (await arrays.a.write(0, 0, PAGE)).status == 0  # persists the region's dirty bit
        session = arrays.a.session
        assert session is not None
        with frozen(require_tool("fsfreeze"), disk):
            assert await slowest(session, 0, 4.0) < SLOWEST_SECONDS  # longer than the link timeout
            assert (await arrays.b.status(0)).state is PairState.PAIR
        assert arrays.equal()
