"""A volume that has failed, or that contradicts its stored pair, is offline while the array serves the others."""

from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from initiator_shim.pair_client import PairCommandFailed
from storage_model.pair.states import PairState, Refusal
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import HostService, StatusFlag
from storage_model.standards.scsi_pages import VpdPage
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK, sense_of
from tests.support.pair_reload import reload

NEEDS_OPERATOR = (2, 0x0403)
RECORD = b"precious".ljust(BLOCK, b".")


async def describe(array: ArrayUnderTest, lun: int) -> tuple[bytes, ...]:
    """Return the serial number page and the capacity of a LUN."""
    cdbs = (
        build_command("INQUIRY", page_code=VpdPage.UNIT_SERIAL_NUMBER, read=255).cdb,
        build_command("READ CAPACITY(16)", read=32).cdb,
    )
    return tuple([bytes((await array.execute(lun, cdb, b"", 255)).data_in) for cdb in cdbs])


@pytest.mark.slow
async def test_array_starts_without_lost_volumes_and_a_reload_adds_their_replacements(tmp_path: Path) -> None:
    specs = PairSpec("lost"), PairSpec("plain", is_paired=False), PairSpec("kept")
    async with HandWrittenSites(tmp_path, specs) as arrays:
        a = arrays.a
        b = arrays.b
        for lun in (0, 2):
            await arrays.create(lun)
        await a.write(0, 7, RECORD)
        before = [await describe(b, lun) for lun in (0, 1)]
        await b.stop()
        files = [b.state / "lost.vol", b.state / "plain.vol"]
        for file in files:
            file.unlink()
        await b.start()
        await arrays.mirroring(2)
        assert "not reloaded" not in await reload(b)
        for lun, file in enumerate(files):
            assert sense_of(await b.read(lun, 7)) == sense_of(await b.execute(lun, TEST_UNIT_READY)) == NEEDS_OPERATOR
            assert await describe(b, lun) == before[lun] and not file.exists()
        assert (await b.status(0)).host_service is HostService.OFFLINE
        with pytest.raises(PairCommandFailed) as refused:
            await b.control(0, PairOut.DELETE, PairOption.FORCE)
        assert refused.value.refusal is Refusal.OFFLINE
        for file in files:
            file.touch()
        assert "not reloaded" not in await reload(b)

        async def is_replaced() -> bool:
            return StatusFlag.PEER_QUARANTINED in (await a.status(0)).flags

        await wait_until(is_replaced, what="the new file known at the peer")
        await a.control(0, PairOut.RESYNC, PairOption.GOOD_P_VOL)
        await arrays.mirroring(0)
        assert (await b.read(0, 7)).data_in == RECORD


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["active_active", "unmounted", "restored"])
async def test_whole_group_is_offline_until_a_reload_finds_it_usable(tmp_path: Path, fault: str) -> None:
    specs = [PairSpec(name, group="db", active_active=True) for name in ("data", "log")]
    async with HandWrittenSites(tmp_path, specs) as arrays:
        b = arrays.b
        file = arrays.b.state / "data.vol"
        text = arrays.b.config.read_text()
        await arrays.a.control(0, PairOut.CREATE, PairOption.GROUP)
        for lun in (0, 1):
            await arrays.mirroring(lun)
        await b.stop()
        if fault == "active_active":
            b.config.write_text(text.replace("active_active = true", ""))
        else:
            file.rename(tmp_path / "away")
        await b.start()
        for lun in (0, 1):
            assert sense_of(await b.write(lun, 7, RECORD)) == NEEDS_OPERATOR
            assert (await arrays.a.write(lun, 7, RECORD)).status == 0
        b.config.write_text(text)
        if fault != "active_active":
            (tmp_path / "away").rename(file)
        if fault == "restored":
            file.write_bytes(b"x" * file.stat().st_size)
        assert "not reloaded" not in await reload(b)
        assert (StatusFlag.QUARANTINED in (await b.status(0)).flags) is (fault == "restored")
        if fault != "restored":
            await b.until(1, PairState.PAIR)
            assert (await b.read(1, 7)).data_in == RECORD
