"""Consistency groups of up to 16 pairs: create, takeover, delete and suspend are atomic, also under SIGKILL."""

import asyncio
import random
import time
from dataclasses import replace
from pathlib import Path

import pytest

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pair_client import PairCommandFailed
from storage_model.nexus import ITNexus
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.emulator.faults.proxy import CutMode
from target.management.pair_control.takeover import TakeoverResult
from target.testing.harness.waiting import wait_until
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK

PAIRS = 16
GROUP = PairOption.GROUP


def sixteen() -> list[PairSpec]:
    return [PairSpec(f"data{number:02}", "1MiB", group="db") for number in range(PAIRS)]


async def statuses(array: ArrayUnderTest) -> list[PairStatus]:
    return [await array.status(lun) for lun in range(PAIRS)]


async def create(arrays: HandWrittenSites) -> None:
    await arrays.a.control(0, PairOut.CREATE, GROUP)
    await mirroring(arrays)


async def mirroring(arrays: HandWrittenSites) -> None:
    for lun in range(PAIRS):
        for array in (arrays.a, arrays.b):
            await array.until(lun, PairState.PAIR)


async def settled(arrays: HandWrittenSites) -> PairRole:
    """Wait until the arrays agree and no change is in doubt, then return the common role of array A's volumes."""

    async def agreed_snapshot() -> list[list[PairStatus]] | None:
        # The pairs are queried one by one, so an automatic resync may commit in between. Epochs only grow: if the
        # second pass over array A repeats the first, no commit has happened meanwhile.
        passes = [await statuses(array) for array in (arrays.a, arrays.b, arrays.a)]
        flags = [status.flags for side in passes for status in side]
        linked = all(StatusFlag.LINK_UP in each and StatusFlag.IN_DOUBT not in each for each in flags)
        return passes[:2] if linked and len({tuple(status.epoch for status in side) for side in passes}) == 1 else None

    snapshot = await wait_until(agreed_snapshot, within=20, what="the arrays agree")
    assert snapshot is not None
    mine, theirs = snapshot
    assert len({status.role for status in mine}) == len({status.role for status in theirs}) == 1, "I9: one side"
    assert {mine[0].role, theirs[0].role} in ({PairRole.P_VOL, PairRole.S_VOL}, {PairRole.SMPL})
    assert len({status.epoch for status in mine}) == 1
    return mine[0].role


@pytest.mark.slow
@pytest.mark.parametrize("killed", ["a", "b"])
async def test_sigkill_during_takeover_leaves_all_p_vols_on_one_array(tmp_path: Path, killed: str) -> None:
    rng = random.Random(int(killed, 16))
    ends = []
    async with HandWrittenSites(tmp_path, sixteen()) as arrays:
        await create(arrays)
        duration = 0.1  # seconds; updated with each measured takeover
        for _ in range(5):
            s_vol = arrays.b if (await arrays.b.status(0)).role is PairRole.S_VOL else arrays.a
            victim = {"a": arrays.a, "b": arrays.b}[killed]
            before = await settled(arrays)
            began = time.monotonic()
            takeover = asyncio.create_task(s_vol.control(0, PairOut.SWAP_RESYNC, GROUP))
            await asyncio.wait([takeover], timeout=rng.uniform(0, 1.2 * duration))
            if takeover.done():
                duration = time.monotonic() - began
            await victim.kill()
            try:
                await takeover
                good = True
            except SessionError:
                good = False
            await victim.start()
            moved = await settled(arrays) is not before
            assert moved or not good, "GOOD implies that the change is committed"
            ends.append((good, moved))
            await mirroring(arrays)
        assert all(arrays.equal(lun) for lun in range(PAIRS))
    print(f"\nkilled {killed}: (GOOD, moved) {ends}")


@pytest.mark.slow
@pytest.mark.parametrize("killed", ["a", "b"])
async def test_sigkill_during_create_or_delete_leaves_all_pairs_or_none(tmp_path: Path, killed: str) -> None:
    rng = random.Random(int(killed, 16))
    ends = []
    async with HandWrittenSites(tmp_path, sixteen()) as arrays:
        duration = 0.1  # seconds; updated with each measured change
        for turn in range(8):
            paired = await settled(arrays) is not PairRole.SMPL
            requester = (arrays.a, arrays.b)[turn % 2]
            began = time.monotonic()
            change = asyncio.create_task(requester.control(0, PairOut.DELETE if paired else PairOut.CREATE, GROUP))
            await asyncio.wait([change], timeout=rng.uniform(0, 1.2 * duration))
            if change.done():
                duration = time.monotonic() - began
            victim = {"a": arrays.a, "b": arrays.b}[killed]
            await victim.kill()
            try:
                await change
                good = True
            except SessionError:
                good = False
            await victim.start()
            changed = (await settled(arrays) is not PairRole.SMPL) is not paired
            assert changed or not good, "GOOD implies that the change is committed"
            ends.append((good, changed))
        if await settled(arrays) is PairRole.SMPL:
            await create(arrays)
        await mirroring(arrays)
        assert all(arrays.equal(lun) for lun in range(PAIRS))
    print(f"\nkilled {killed}: (GOOD, changed) {ends}")


@pytest.mark.slow
async def test_group_is_created_and_deleted_atomically(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, sixteen()) as arrays:
        await arrays.b.control(3, PairOut.CREATE)
        with pytest.raises(PairCommandFailed) as refused:
            await arrays.a.control(0, PairOut.CREATE, GROUP)
        assert refused.value.refusal is Refusal.ALREADY_PAIRED
        assert [status.epoch for status in await statuses(arrays.a)] == [0, 0, 0, 1, *[0] * 12]
        await arrays.a.control(3, PairOut.DELETE, GROUP)
        await arrays.cut()
        with pytest.raises(PairCommandFailed) as refused:
            await arrays.b.control(0, PairOut.CREATE, GROUP)
        assert refused.value.refusal is Refusal.PEER_UNREACHABLE
        await arrays.restore_link()
        await arrays.b.control(0, PairOut.CREATE, GROUP | PairOption.REMOTE_P_VOL)
        assert {status.role for status in await statuses(arrays.a)} == {PairRole.P_VOL}
        await mirroring(arrays)
        await arrays.cut()
        await arrays.b.control(5, PairOut.DELETE, GROUP | PairOption.FORCE)
        assert {status.role for status in await statuses(arrays.b)} == {PairRole.SMPL}
        await arrays.restore_link()
        for lun in range(PAIRS):
            await arrays.a.until(lun, PairState.SMPL)


@pytest.mark.slow
async def test_size_mismatch_of_one_volume_prevents_creating_the_group(tmp_path: Path) -> None:
    pairs = sixteen()[:3]
    async with HandWrittenSites(tmp_path, pairs) as arrays:
        await arrays.b.stop()
        before, _, after = arrays.b.config.read_text().partition("lun = 1\n")
        arrays.b.config.write_text(f"{before}lun = 1\n{after.replace('1MiB', '2MiB', 1)}")
        (arrays.b.state / "data01.vol").write_bytes(b"")
        await arrays.b.start()
        await arrays.linked()
        for array in (arrays.a, arrays.b):
            with pytest.raises(PairCommandFailed) as refused:
                await array.control(0, PairOut.CREATE, GROUP)
            assert refused.value.refusal is Refusal.VOLUMES_DIFFER
        assert "pair data01 refused, so no pair of group db was changed" in arrays.a.log
        for array in (arrays.a, arrays.b):
            assert {(await array.status(lun)).role for lun in range(3)} == {PairRole.SMPL}


@pytest.mark.slow
async def test_s_vols_are_crash_consistent_after_link_loss(tmp_path: Path) -> None:
    """Dependent writes go to the volumes in turn, so the S-VOLs must hold a prefix of the sequence."""
    async with HandWrittenSites(tmp_path, sixteen()) as arrays:
        await create(arrays)
        for turn, seconds in enumerate((0.05, 0.1, 0.2)):
            number = 0
            states = {PairState.PAIR}
            while PairState.PAIR in states or number % PAIRS:
                block = f"{turn}/{number}".encode().ljust(BLOCK, b"\0")
                outcome = await arrays.a.write(number % PAIRS, number // PAIRS % 2048, block)
                assert outcome.status == 0
                if number == 0:  # only now, so that one write has been mirrored even on a slow machine
                    asyncio.get_running_loop().call_later(seconds, arrays.cable.cut, CutMode.RESET)
                if number % PAIRS == PAIRS - 1:
                    reported = [status.state for status in await statuses(arrays.a)]  # queried sequentially
                    assert reported == sorted(reported), "suspension is atomic: no PAIR after a PSUE"
                    states = set(reported)
                number += 1
            files = [arrays.b.file(f"data{lun:02}") for lun in range(PAIRS)]
            arrived = []
            for each in range(number):
                at = each // PAIRS % 2048 * BLOCK
                arrived.append(files[each % PAIRS][at : at + BLOCK] == f"{turn}/{each}".encode().ljust(BLOCK, b"\0"))
            assert arrived == sorted(arrived, reverse=True) and any(arrived)
            await arrays.restore_link()
            await mirroring(arrays)


@pytest.mark.slow
async def test_reserve_of_the_quorum_volume_takes_the_group_over(tmp_path: Path) -> None:
    """Figure 12 with a group: the shim's swap resync after RESERVE (115 in Figure 5) also swaps the data pairs."""
    quorum = PairSpec("quorum0", "1MiB", quorum=True, group="db")
    async with HandWrittenSites(tmp_path, [quorum, *(replace(pair, group="db") for pair in sixteen()[1:4])]) as arrays:
        for lun in range(4):
            await arrays.create(lun)
        await arrays.a.write(2, 5, b"data".ljust(BLOCK, b"\0"))
        await arrays.a.control(0, PairOut.SPLIT)
        await arrays.b.until(0, PairState.PSUS)
        host = ITNexus("iqn.2026-11.org.pairvol:host-b", bytes.fromhex("00023d00000b"), 1)
        await arrays.b.control(0, PairOut.SWAP_RESYNC, claim=host)
        for lun in range(4):
            assert (await arrays.b.status(lun)).role is PairRole.P_VOL
        assert (await arrays.b.status(0)).owner == host
        for lun in range(4):
            await arrays.a.until(lun, PairState.PAIR)
        assert (await arrays.b.read(2, 5)).data_in == b"data".ljust(BLOCK, b"\0")


@pytest.mark.slow
async def test_takeover_of_16_pairs_is_one_commit(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, sixteen()) as arrays:
        await create(arrays)
        seconds = []
        for turn in range(10):
            array = arrays.a if turn % 2 else arrays.b
            began = time.monotonic()
            await array.control(0, PairOut.SWAP_RESYNC, GROUP)
            seconds.append(time.monotonic() - began)
            assert {status.role for status in await statuses(array)} == {PairRole.P_VOL}, "GOOD implies all pairs"
            await mirroring(arrays)
        assert arrays.a.log.count("group db: committed atomically") == 11
        milliseconds = sorted(1000 * each for each in seconds)
        print(f"\ntakeover of 16 pairs: {milliseconds[5]:.1f} ms (median), {milliseconds[-1]:.1f} ms (longest)")


@pytest.mark.slow
async def test_forced_delete_of_a_group_with_one_split_brain_reports_each_pair(tmp_path: Path) -> None:
    """Each pair is deleted as it would be outside a group."""
    pairs = [PairSpec(name, fence="data", group="g") for name in ("data0", "data1")]
    async with HandWrittenSites(tmp_path, pairs) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create(0)
        await arrays.create(1)
        await arrays.cut()
        for array, result in ((b, TakeoverResult.SVOL), (a, TakeoverResult.PVOL_PSUE)):
            await array.until(1, PairState.PSUE)
            status, _, error = await cli(array.port, "cci", "horctakeover", "data1", "--force", "--yes-i-know", "data1")
            assert status == result
            assert ("any later writes on that array are missing here" in error) == (array is b)
        await a.write(1, 0, bytes(512))
        await b.write(1, 1, bytes(512))
        arrays.cable.restore()
        for array in (a, b):
            await array.until_linked(0)
        assert not (await a.status(1)).flags & StatusFlag.LINK_UP
        assert await cli(a.port, "cci", "pairsplit", "-S", "-g", "g", "--force") == (
            0,
            "data0: not paired\ndata1: not paired\n",
            "pairvol: delete data0: deleted on both arrays\n"
            "pairvol: delete data1: deleted on this array only, because the pair is disconnected; the peer deletes it"
            " after reconnecting\n",
        )
        for array in (a, b):
            for lun in (0, 1):
                await array.until(lun, PairState.SMPL)
