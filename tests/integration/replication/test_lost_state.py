"""An array that has lost its state directory, a volume file or a bitmap must not be trusted as a replica."""

import asyncio
import shutil
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from initiator_shim.pair_client import PairCommandFailed
from storage_model.pair.states import PairState, Refusal
from storage_model.protocol.pair_cdb import PairOption, PairOut
from target.emulator.faults.proxy import CutMode
from target.testing.harness.waiting import wait_until
from tests.support.cli import cli
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.health_waits import wait_for_output
from tests.support.operated_array import BLOCK, sense_of
from tests.support.pair_reload import PAIR, VOLUME, both_linked, reload
from tests.support.pair_reservations import equal_tables, read_wwid, register_and_reserve
from tests.support.witness_process import WitnessProcess

DATA = PairSpec("data", size="2MiB")
NEEDS_OPERATOR = (2, 0x0403)
NO_LUN = (5, 0x2500)
RECORD = b"precious".ljust(BLOCK, b".")


@pytest.mark.slow
async def test_array_without_its_state_directory_is_rejected_until_the_pair_is_deleted(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [DATA]) as arrays:
        await arrays.create()
        await arrays.a.write(0, 7, RECORD)
        await arrays.a.control(0, PairOut.SPLIT)
        await arrays.a.stop()
        shutil.rmtree(arrays.a.state)
        await arrays.a.start()
        reason = "is not the one that array 30096 shares pairs with"
        await wait_until(lambda: reason in arrays.a.log, what="the reason in the log of array A")
        await wait_until(lambda: reason in arrays.b.log, what="the reason in the log of array B")
        with pytest.raises(PairCommandFailed) as refused:
            await arrays.b.control(0, PairOut.SWAP_RESYNC)
        assert refused.value.refusal is Refusal.PEER_UNREACHABLE
        await arrays.b.control(0, PairOut.DELETE, PairOption.FORCE)
        await arrays.linked()
        await arrays.b.control(0, PairOut.CREATE)  # from the side that has the data
        await arrays.a.until(0, PairState.PAIR)
        assert arrays.a.file("data")[7 * BLOCK : 8 * BLOCK] == RECORD
        assert arrays.equal()


@pytest.mark.slow
@pytest.mark.parametrize("lost_site", ["a", "b"])
async def test_resync_rebuilds_a_lost_site_and_keeps_the_reservation(tmp_path: Path, lost_site: str) -> None:
    async with HandWrittenSites(tmp_path, [DATA]) as arrays:
        lost, survivor, source = (arrays.a, arrays.b, "30096") if lost_site == "a" else (arrays.b, arrays.a, "30095")
        resync = "pair", "resync", "data", "--from", source, "--accept", "data:data"
        await arrays.create()
        await arrays.a.write(0, 7, RECORD)
        await register_and_reserve(survivor)
        before = await equal_tables(arrays.a, arrays.b), await read_wwid(survivor)
        await lost.kill()
        assert (await cli(survivor.port, *resync))[0] != 0
        shutil.rmtree(lost.state)
        await lost.start()
        assert sense_of(await lost.read(0, 7)) == NO_LUN
        await wait_for_output(partial(cli, survivor.port, "status"), " ".join(("pairvol", *resync)))
        assert (await cli(survivor.port, *resync, "--wait"))[0] == 0
        await arrays.mirroring()
        assert (await lost.read(0, 7)).data_in == RECORD, "a session from before the handshake continues"
        assert (await equal_tables(arrays.a, arrays.b), await read_wwid(lost)) == before


@pytest.mark.slow
async def test_rebuilt_array_delays_its_wwid_for_the_first_contact_and_then_hides_the_lun(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [DATA]) as arrays:
        await arrays.create()
        await arrays.b.kill()
        shutil.rmtree(arrays.b.state)
        arrays.cable.cut(CutMode.RESET)
        await arrays.b.start()
        await arrays.b.session.execute(0, *build_command("INQUIRY", page_code=0x83, read=255))
        assert "the state directory is new" in arrays.b.log

        arrays.cable.restore()
        await wait_until(lambda: "has no record of the pair" in arrays.b.log, what="the peer's answer")

        async def is_hidden() -> bool:
            luns = await arrays.b.session.execute(0, *build_command("REPORT LUNS", read=256))
            return bytes(luns.data_in) == bytes(8)

        await wait_until(is_hidden, what="an empty list of LUNs")


@pytest.mark.slow
async def test_superseded_survivor_needs_incomplete_and_does_not_retire_the_peer_without_it(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [DATA]) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        await arrays.cut()
        await a.write(0, 7, bytes(BLOCK))
        await cli(b.port, "cci", "horctakeover", "data", "--force", "--yes-i-know", "data")
        await b.write(0, 7, RECORD)
        await arrays.restore_link()

        run_status = partial(cli, a.port, "status")
        await wait_for_output(run_status, "pairvol pair resync data --from 30096 --accept data:data")
        await b.stop()
        unmounted = b.state.rename(tmp_path / "unmounted")
        await b.start()
        await wait_for_output(run_status, "pairvol pair resync data --from 30095 --incomplete --accept data:data")
        status, _, error = await cli(a.port, "pair", "resync", "data", "--from", "30095", "--force")
        assert status == 2 and "--incomplete" in error
        await b.stop()
        shutil.rmtree(b.state)
        unmounted.rename(b.state)
        await b.start()
        await arrays.linked()
        assert (await b.read(0, 7)).data_in == RECORD


@pytest.mark.slow
async def test_wait_fails_if_the_link_is_lost_and_forced_delete_names_what_it_drops(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data", copy_rate="64KiB")]) as arrays:
        await arrays.a.write(0, 0, b"x" * (1 << 20))
        await arrays.a.write(0, 2048, b"x" * (1 << 20))
        create = asyncio.create_task(cli(arrays.a.port, "cci", "paircreate", "data", "--wait"))
        await arrays.a.until(0, PairState.COPY)
        await arrays.cut()
        assert (await create)[0] == 234
        await register_and_reserve(arrays.a)
        status, _, error = await cli(arrays.a.port, "cci", "pairsplit", "-S", "data", "--force")
        assert status == 0 and "dropped the reservation state" in error


@pytest.mark.slow
@pytest.mark.parametrize("evidence", ["peer", "file"])
async def test_rebuilt_array_serves_nothing_until_it_is_paired_again(tmp_path: Path, evidence: str) -> None:
    async with HandWrittenSites(tmp_path, [DATA]) as arrays:
        await arrays.create()
        await arrays.a.write(0, 7, RECORD)
        await arrays.a.stop()
        for file in arrays.a.state.glob("*" if evidence == "peer" else "metadata.sqlite*"):
            file.unlink()
        if evidence == "file":
            arrays.cable.cut(CutMode.RESET)
        await arrays.a.start()
        assert sense_of(await arrays.a.write(0, 7, RECORD)) == NO_LUN
        await wait_until(lambda: "has no record of the pair" in arrays.a.log, what="the reason in the log")
        arrays.cable.cut(CutMode.RESET)
        await arrays.a.stop()
        await arrays.a.start()
        assert sense_of(await arrays.a.read(0, 7)) == NO_LUN
        await arrays.b.control(0, PairOut.DELETE, PairOption.FORCE)
        await arrays.restore_link()
        assert arrays.a.session is not None
        arrays.a.session.close()  # the delete can change the WWID, after which the old nexus is rejected for that
        arrays.a.session = await arrays.a.connect("iqn.2026-11.org.pairvol:new-host")
        for array, options in ((arrays.a, PairOption.NONE), (arrays.b, PairOption.REMOTE_P_VOL)):
            assert await create_refusal(array, options | PairOption.OVERWRITE) is Refusal.RECORD_LOST
        assert sense_of(await arrays.a.read(0, 7)) == NEEDS_OPERATOR
        await arrays.b.control(0, PairOut.CREATE, PairOption.OVERWRITE)
        await arrays.mirroring()
        assert arrays.a.file("data")[7 * BLOCK : 8 * BLOCK] == RECORD


@pytest.mark.slow
async def test_rebuilt_array_without_a_witness_serves_no_empty_volume_while_its_peer_is_down(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [DATA]) as arrays:
        await arrays.create()
        await arrays.a.write(0, 7, RECORD)
        await arrays.b.kill()
        await arrays.a.kill()
        shutil.rmtree(arrays.a.state)
        await arrays.a.start()
        assert sense_of(await arrays.a.read(0, 7)) == NEEDS_OPERATOR


@pytest.mark.slow
async def test_witness_reveals_a_rebuilt_array_whose_pairs_are_added_by_reloads(tmp_path: Path) -> None:
    sections = VOLUME.format(2), PAIR, "active_active = true\n"
    async with WitnessProcess(tmp_path) as witness:
        await witness.until_serving()
        async with HandWrittenSites(tmp_path, (DATA,), witnesses=witness.urls) as arrays:
            a = arrays.a
            for array in (a, arrays.b):
                await reload(array, *sections)
            await both_linked(arrays)
            await arrays.create(7)
            await reload(a)  # refused, but restores the original file
            await arrays.b.kill()
            await a.kill()
            shutil.rmtree(a.state)
            await a.start()
            await reload(a, *sections)
            await wait_until(lambda: "the witness knows an earlier array" in a.log, what="the reason in the log")
            assert sense_of(await a.write(7, 0, RECORD)) == NO_LUN
            assert "not reloaded" not in await reload(a, VOLUME.format(4), *sections[1:])
            assert sense_of(await a.write(7, 0, RECORD)) == NO_LUN


async def create_refusal(array: ArrayUnderTest, options: PairOption) -> Refusal | None:
    """Return the refusal of a create, once the arrays have caught up with each other."""

    async def attempt() -> Refusal | None:
        with pytest.raises(PairCommandFailed) as refused:
            await array.control(0, PairOut.CREATE, options)
        return refused.value.refusal if refused.value.refusal is not Refusal.PEER_UNREACHABLE else None

    return await wait_until(attempt, what="a refusal")


@pytest.mark.slow
async def test_missing_bitmap_marks_every_region_dirty(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [DATA]) as arrays:
        await arrays.create()
        await arrays.a.control(0, PairOut.SPLIT)
        await arrays.a.write(0, 7, RECORD)
        await arrays.a.stop()
        (arrays.a.state / "data.bitmap").unlink()
        await arrays.a.start()
        await arrays.linked()
        assert (await arrays.a.status(0)).differing_bytes == 2 << 20
        await arrays.a.control(0, PairOut.RESYNC)
        await arrays.b.until(0, PairState.PAIR)
        assert arrays.equal()
