"""The pair state transitions of Figure 3, driven by CDBs between two array processes."""

from pathlib import Path

import pytest

from initiator_shim.pair_client import PairCommandFailed
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.pair.timeouts import RECONNECT_GRACE_SECONDS
from storage_model.protocol.pair_cdb import PairOption, PairOut
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.operated_array import BLOCK, sense_of

pytestmark = pytest.mark.sample("none")

IN_TRANSITION = (0x2, 0x040A)
WRITE_PROTECTED = (0x7, 0x2700)


def block(text: str) -> bytes:
    return text.encode().ljust(BLOCK, b".")


@pytest.mark.sample("all")
async def test_writes_before_and_after_creation_reach_the_s_vol(arrays: HandWrittenSites) -> None:
    await arrays.a.write(0, 3, block("before"))
    await arrays.create()
    assert (await arrays.a.write(0, 9, block("after"))).status == 0
    assert arrays.b.file("data")[3 * BLOCK : 4 * BLOCK] == block("before")
    assert arrays.b.file("data")[9 * BLOCK : 10 * BLOCK] == block("after")
    assert arrays.equal()
    assert (await arrays.b.read(0, 9)).data_in == block("after")


async def test_s_vol_refuses_writes(arrays: HandWrittenSites) -> None:
    await arrays.create()
    assert sense_of(await arrays.b.write(0, 0, block("no"))) == WRITE_PROTECTED
    await arrays.a.control(0, PairOut.SPLIT)
    assert sense_of(await arrays.b.write(0, 0, block("no"))) == WRITE_PROTECTED


async def test_resync_copies_only_the_regions_written_during_the_split(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await arrays.b.control(0, PairOut.SPLIT)  # either array accepts the command (¶31)
    await arrays.a.write(0, 1000, block("while suspended"))
    status = await arrays.a.status(0)
    assert (status.state, status.differing_bytes) == (PairState.PSUS, 65536)
    assert not arrays.equal()
    await arrays.a.control(0, PairOut.RESYNC)
    await arrays.a.until(0, PairState.PAIR)
    await arrays.b.until(0, PairState.PAIR)
    assert arrays.equal()


async def test_swap_resync_keeps_what_the_old_p_vol_acknowledged(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await arrays.a.control(0, PairOut.SPLIT)
    await arrays.a.write(0, 77, block("acknowledged by A"))
    await arrays.b.control(0, PairOut.SWAP_RESYNC)
    # The read is never stale, whether or not the region has been copied yet.
    assert (await arrays.b.read(0, 77)).data_in == block("acknowledged by A")
    status = await arrays.b.until(0, PairState.PAIR)
    assert status.role is PairRole.P_VOL
    assert (await arrays.a.status(0)).role is PairRole.S_VOL
    assert (await arrays.b.write(0, 78, block("by B"))).status == 0
    assert sense_of(await arrays.a.write(0, 78, block("no"))) == WRITE_PROTECTED
    assert arrays.equal()


async def test_swap_refused_when_both_sides_were_written(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await arrays.a.control(0, PairOut.SPLIT, PairOption.S_VOL_WRITABLE)
    assert (await arrays.a.write(0, 1, block("A's"))).status == 0
    assert (await arrays.b.write(0, 2000, block("B's"))).status == 0
    with pytest.raises(PairCommandFailed) as refused:
        await arrays.b.control(0, PairOut.SWAP_RESYNC)
    assert refused.value.refusal is Refusal.BOTH_WRITTEN
    await arrays.b.control(0, PairOut.SWAP_RESYNC, PairOption.GOOD_S_VOL)
    await arrays.b.until(0, PairState.PAIR)
    await arrays.a.until(0, PairState.PAIR)
    assert arrays.equal()
    assert sense_of(await arrays.a.read(0, 2000)) == (0x5, 0x2500), "the host knows the discarded write"
    await arrays.a.reattach()
    assert (await arrays.a.read(0, 2000)).data_in == block("B's")
    assert (await arrays.a.read(0, 1)).data_in == bytes(BLOCK)


async def test_delete_leaves_two_independent_volumes(arrays: HandWrittenSites) -> None:
    await arrays.create()
    before = (await arrays.a.status(0)).epoch
    await arrays.b.control(0, PairOut.DELETE)
    for array in (arrays.a, arrays.b):
        status = await array.status(0)
        assert (status.role, status.state, status.epoch) == (PairRole.SMPL, PairState.SMPL, before + 1)
    assert (await arrays.b.write(0, 5, block("own"))).status == 0
    assert not arrays.equal()


async def test_expected_epoch_makes_a_verb_conditional(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await arrays.a.control(0, PairOut.SPLIT)
    read = (await arrays.a.status(0)).epoch
    await arrays.a.control(0, PairOut.RESYNC, epoch=read)
    await arrays.a.until(0, PairState.PAIR)
    await arrays.a.control(0, PairOut.SPLIT)
    with pytest.raises(PairCommandFailed) as refused:
        await arrays.a.control(0, PairOut.RESYNC, epoch=read)
    assert refused.value.refusal is Refusal.EPOCH_CHANGED
    assert (await arrays.a.status(0)).state is PairState.PSUS


async def test_link_loss_gives_psue_and_reconnection_resyncs(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await arrays.cut()
    await arrays.a.until(0, PairState.PSUE)
    await arrays.b.until(0, PairState.PSUE)
    assert (await arrays.a.write(0, 50, block("alone"))).status == 0  # fence level never
    with pytest.raises(PairCommandFailed) as refused:
        await arrays.a.control(0, PairOut.RESYNC)
    assert refused.value.refusal is Refusal.SUSPENDED_BY_ERROR
    await arrays.restore_link()
    await arrays.mirroring()
    assert arrays.equal()
    assert (await arrays.b.read(0, 50)).data_in == block("alone")


@pytest.mark.parametrize("fence", ["data", "status"])
async def test_fence_level_stops_a_write_that_cannot_be_mirrored(tmp_path: Path, fence: str) -> None:
    """The write fails with a retryable status, and succeeds once the link is back."""
    async with HandWrittenSites(tmp_path, [PairSpec("data", fence=fence)]) as arrays:
        await arrays.create()
        await arrays.cut()
        assert sense_of(await arrays.a.write(0, 0, block("early"))) == IN_TRANSITION
        await arrays.restore_link()
        await arrays.mirroring()
        assert (await arrays.a.write(0, 0, block("later"))).status == 0
        assert (await arrays.b.read(0, 0)).data_in == block("later")


@pytest.mark.slow
async def test_fence_level_fails_the_write_when_the_link_stays_down(tmp_path: Path) -> None:
    pairs = PairSpec("data", fence="data"), PairSpec("status", fence="status")
    async with HandWrittenSites(tmp_path, pairs) as arrays:
        for lun in range(2):
            await arrays.create(lun)
        await arrays.cut()

        async def failed() -> bool:
            senses = [sense_of(await arrays.a.write(lun, 0, block("lost"))) for lun in range(2)]
            assert set(senses) <= {IN_TRANSITION, WRITE_PROTECTED}
            return senses == [WRITE_PROTECTED] * 2

        assert not await failed()
        await wait_until(failed, within=RECONNECT_GRACE_SECONDS + 10, what="an error that hosts do not retry")


async def test_pair_state_survives_a_restart(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("kept"), PairSpec("mirrored")]) as arrays:
        await arrays.create(0)
        await arrays.create(1)
        await arrays.a.control(0, PairOut.SPLIT)
        epoch = (await arrays.a.status(0)).epoch
        await arrays.b.stop()
        await arrays.a.until(1, PairState.PSUE)
        await arrays.b.start()
        await arrays.linked()
        await arrays.mirroring(1)
        for array in (arrays.a, arrays.b):
            status = await array.status(0)
            assert (status.state, status.epoch) == (PairState.PSUS, epoch), "a deliberate split is not resynced"
