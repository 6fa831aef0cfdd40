"""Detection of restored backups, replaced or truncated volume files, and edited pair configuration."""

import asyncio
import os
import shutil
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from initiator_shim.pair_client import PairCommandFailed
from storage_model.pair.states import FenceLevel, PairState, Refusal
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import StatusFlag
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import SYNCHRONIZE_CACHE
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.management import manage
from tests.support.operated_array import BLOCK, sense_of

pytestmark = pytest.mark.sample("none")

OLD = b"O" * BLOCK
NEW = b"N" * BLOCK
MANUAL_INTERVENTION_REQUIRED = (0x2, 0x0403)
LOGICAL_UNIT_NOT_SUPPORTED = (0x5, 0x2500)


def stored_generation(state: Path, whose: str) -> int:
    """Return the stored generation number of the array itself (``whose`` is "array") or of its peer ("peer")."""
    with closing(sqlite3.connect(state / "metadata.sqlite")) as metadata:
        return int(metadata.execute(f"SELECT generation FROM {whose}").fetchone()[0])  # noqa: S608 (a constant)


async def restore_backup(arrays: HandWrittenSites, array: ArrayUnderTest, *, missing: str = "") -> None:
    """Kill the array, and restore its state directory from a backup that lacks one replicated write with no dirty bit.

    The file of the volume ``missing`` is not restored.
    """
    backup = array.directory / "backup"
    shutil.copytree(
        array.state, backup, ignore=shutil.ignore_patterns("*.sock")
    )  # copied while the array runs, like a VM snapshot
    assert (await arrays.a.write(0, 8, NEW)).status == 0
    assert (await arrays.a.execute(0, SYNCHRONIZE_CACHE)).status == 0
    await arrays.a.control(0, PairOut.SPLIT)
    await arrays.a.control(0, PairOut.RESYNC)
    await arrays.mirroring()
    other = arrays.b if array is arrays.a else arrays.a
    backup_generation = stored_generation(backup, "array")
    await wait_until(
        lambda: stored_generation(other.state, "peer") > backup_generation, what="a later generation at the peer"
    )
    await array.kill()
    shutil.rmtree(array.state)
    shutil.copytree(backup, array.state, ignore=shutil.ignore_patterns(f"{missing}.vol", f"{missing}.img"))


async def roll_back(arrays: HandWrittenSites, array: ArrayUnderTest, *, missing: str = "") -> None:
    """Call :func:`restore_backup`, start the array, and wait for the link."""
    await restore_backup(arrays, array, missing=missing)
    await array.start()
    if missing != "data":
        await arrays.linked()


async def test_s_vol_restored_from_a_backup_gets_a_full_resync(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await roll_back(arrays, arrays.b)
    status = await arrays.a.status(0)
    assert StatusFlag.PEER_QUARANTINED in status.flags and status.differing_bytes == status.size_bytes
    assert not arrays.equal() and "rollback detected: its state is older" in arrays.a.log
    await arrays.a.control(0, PairOut.RESYNC, PairOption.GOOD_P_VOL)
    await arrays.mirroring()
    assert arrays.equal() and arrays.b.file("data")[8 * BLOCK : 9 * BLOCK] == NEW


@pytest.mark.slow
async def test_rollback_invalidates_the_snapshots_of_an_unpaired_volume(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await manage(arrays.b.state, "volume add", name="scratch", size="1MiB", mode="local")
    await manage(arrays.b.state, "snapshot create", name="scratch", snapshot="s")
    await roll_back(arrays, arrays.b)
    await wait_until(
        lambda: "snapshot s of volume scratch: valid -> invalid: the state" in arrays.b.log, what="the log"
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["scratch", "data"])
async def test_rollback_invalidates_the_snapshots_of_an_offline_volume(tmp_path: Path, name: str) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data")]) as arrays:
        await arrays.create()
        await manage(arrays.b.state, "volume add", name="scratch", size="1MiB", mode="local")
        await manage(arrays.b.state, "snapshot create", name=name, snapshot="s")
        await roll_back(arrays, arrays.b, missing=name)
        assert f"volume {name} (LUN" in arrays.b.log
        await wait_until(
            lambda: f"snapshot s of volume {name}: valid -> invalid: the state" in arrays.b.log, what="log"
        )


async def test_restored_p_vol_does_not_serve_a_host_that_is_faster_than_the_peer(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await restore_backup(arrays, arrays.a)
    os.kill(arrays.b.process.pid, signal.SIGSTOP)
    try:
        await arrays.a.start()
        reading = asyncio.create_task(arrays.a.read(0, 8))
        await asyncio.wait([reading], timeout=0.2)  # time for a wrong answer
    finally:
        os.kill(arrays.b.process.pid, signal.SIGCONT)
    outcome = await reading
    assert outcome.status != 0
    assert sense_of(outcome) == MANUAL_INTERVENTION_REQUIRED


async def test_p_vol_restored_from_a_backup_rejects_io_until_resynced_from_the_s_vol(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await roll_back(arrays, arrays.a)
    assert sense_of(await arrays.a.read(0, 8)) == MANUAL_INTERVENTION_REQUIRED
    assert sense_of(await arrays.a.write(0, 8, OLD)) == MANUAL_INTERVENTION_REQUIRED
    with pytest.raises(PairCommandFailed) as refused:
        await arrays.a.control(0, PairOut.RESYNC, PairOption.GOOD_P_VOL)
    assert refused.value.refusal is Refusal.ROLLED_BACK
    await arrays.a.control(0, PairOut.RESYNC, PairOption.GOOD_S_VOL)
    await arrays.mirroring()
    assert (await arrays.a.read(0, 8)).data_in == NEW and arrays.equal()


@pytest.mark.slow
@pytest.mark.parametrize("is_state_restored", [False, True])
async def test_resync_of_a_rolled_back_p_vol_from_a_stale_s_vol_stops_the_hosts(
    arrays: HandWrittenSites, is_state_restored: bool
) -> None:
    """If the state directory is restored too, only the S-VOL's array still knows of the unreplicated write."""
    await arrays.create()
    assert (await arrays.b.read(0, 8)).status == 0
    a = arrays.a
    backup = arrays.a.directory / "backup"
    shutil.copytree(a.state, backup, ignore=shutil.ignore_patterns("*.sock"))
    await a.control(0, PairOut.SPLIT)
    assert (await a.write(0, 8, NEW)).status == 0
    generation = stored_generation(backup, "array")
    await wait_until(lambda: stored_generation(arrays.b.state, "peer") > generation, what="a later generation")
    await a.stop()
    if is_state_restored:
        shutil.rmtree(a.state)
        shutil.copytree(backup, a.state)
    else:
        shutil.copy2(backup / "data.vol", a.state)
    await a.start()
    await arrays.linked()
    await a.control(0, PairOut.RESYNC, PairOption.GOOD_S_VOL)
    await arrays.mirroring()
    assert sense_of(await arrays.b.read(0, 8)) == LOGICAL_UNIT_NOT_SUPPORTED


async def start_offline(array: ArrayUnderTest) -> str:
    """Start the array, whose LUN 0 must be offline, stop it again, and return the log lines with the cause."""
    before = len(array.log)
    await array.start()
    assert sense_of(await array.read(0, 0)) == MANUAL_INTERVENTION_REQUIRED
    await array.stop()
    return "\n".join(line for line in array.log[before:].splitlines() if "is offline" in line)


@pytest.mark.slow
async def test_edited_configuration_takes_the_volume_offline(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("q", quorum=True), PairSpec("data")]) as arrays:
        for lun in (0, 1):
            await arrays.create(lun)
        array = arrays.b
        await array.stop()
        text = array.config.read_text()
        exchanged = text.replace("q.vol", "x").replace("data.vol", "q.vol").replace('"x"', '"data.vol"')
        for edited, message in (
            (text.replace("quorum = true", "quorum = false"), "volumes[0].quorum = false, but pair q"),
            (text[: text.index("[[pairs]]")] + text[text.rindex("[[volumes]]") :], "[[pairs]] has no q"),
            (exchanged, 'volumes[0].file = "data.vol" is the replica of pair data, not of q'),
        ):
            array.config.write_text(edited)
            assert message in await start_offline(array)
        array.config.write_text(text)
        await array.start()
        await arrays.linked()


async def test_blank_replacement_file_is_marked_quarantined(arrays: HandWrittenSites) -> None:
    await arrays.create()
    assert (await arrays.a.write(0, 8, NEW)).status == 0
    await arrays.b.stop()
    volume = arrays.b.state / "data.vol"
    volume.unlink()
    volume.touch()
    os.truncate(volume, 4 << 20)
    os.utime(volume, (0, 0))  # or the test's speed could give it the recorded mtime
    await arrays.b.start()
    await arrays.linked()
    assert StatusFlag.QUARANTINED in (await arrays.b.status(0)).flags
    status = await arrays.a.status(0)
    assert StatusFlag.PEER_QUARANTINED in status.flags and status.differing_bytes == status.size_bytes


@pytest.mark.slow
@pytest.mark.parametrize(("in_place", "killed"), [(False, False), (True, False), (False, True)])
async def test_restored_volume_file_with_the_same_identity_is_marked_quarantined(
    arrays: HandWrittenSites, tmp_path: Path, in_place: bool, killed: bool
) -> None:
    """The state directory is current, so no dirty bit covers the write that the backup lacks."""
    await arrays.create()
    volume = arrays.b.state / "data.vol"
    backup = tmp_path / "backup"
    await arrays.b.stop()
    shutil.copy2(volume, backup)  # also copies the identity attribute
    await arrays.b.start()
    await arrays.linked()
    assert StatusFlag.QUARANTINED not in (await arrays.b.status(0)).flags, "the file is unmodified"
    await arrays.mirroring()
    assert (await arrays.a.write(0, 8, NEW)).status == 0
    await (arrays.b.kill() if killed else arrays.b.stop())
    if in_place:
        volume.write_bytes(backup.read_bytes())
    else:
        volume.unlink()
        shutil.copy2(backup, volume)
    await arrays.b.start()
    await arrays.linked()
    assert StatusFlag.QUARANTINED in (await arrays.b.status(0)).flags
    status = await arrays.a.status(0)
    assert StatusFlag.PEER_QUARANTINED in status.flags and status.differing_bytes == status.size_bytes
    assert "data.vol was modified or restored from a backup" in arrays.b.log


@pytest.mark.slow
@pytest.mark.parametrize("killed", [False, True])
async def test_truncated_and_extended_volume_is_marked_quarantined(arrays: HandWrittenSites, killed: bool) -> None:
    """Otherwise it would serve zeros, and a resync would copy them over the good replica."""
    await arrays.create()
    assert (await arrays.a.write(0, 8000, NEW)).status == 0
    await (arrays.a.kill() if killed else arrays.a.stop())
    volume = arrays.a.state / "data.vol"
    os.truncate(volume, 1 << 20)
    line = await start_offline(arrays.a)
    assert "it has 1048576 bytes, but pair data was created with 4194304 bytes: the rest of its data is lost" in line
    assert "rebuild it from the peer with pairvol volume move data --site " in line
    os.truncate(volume, 4 << 20)
    await arrays.a.start()
    await arrays.linked()
    assert sense_of(await arrays.a.read(0, 8000)) == MANUAL_INTERVENTION_REQUIRED
    with pytest.raises(PairCommandFailed) as refused:
        await arrays.a.control(0, PairOut.RESYNC, PairOption.GOOD_P_VOL)
    assert refused.value.refusal is Refusal.ROLLED_BACK
    await arrays.a.control(0, PairOut.RESYNC, PairOption.GOOD_S_VOL)
    await arrays.mirroring()
    assert (await arrays.a.read(0, 8000)).data_in == NEW and arrays.equal()


@pytest.mark.slow
async def test_volume_is_trusted_again_when_the_original_file_is_back(tmp_path: Path) -> None:
    """The array was started while the file was only partly copied to a new location."""
    async with HandWrittenSites(tmp_path, [PairSpec("data"), PairSpec("more")]) as arrays:
        for lun in (0, 1):
            await arrays.create(lun)
        await arrays.b.stop()
        volume = arrays.b.state / "data.vol"
        whole = volume.rename(tmp_path / "whole")
        shutil.copy2(whole, volume)
        os.truncate(volume, 1 << 20)
        assert "the rest of its data is lost" in await start_offline(arrays.b)
        whole.rename(volume)
        (arrays.b.state / "more.vol").write_bytes(b"x" * (4 << 20))
        await arrays.b.start()
        await arrays.linked()
        assert StatusFlag.QUARANTINED not in (await arrays.b.status(0)).flags
        assert StatusFlag.QUARANTINED in (await arrays.b.status(1)).flags


async def test_create_with_a_fence_level_is_rejected_with_automatic_failover(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data", fence="data")]) as arrays:
        for array in (arrays.a, arrays.b):
            array.config.write_text(array.config.read_text().replace('fence = "data"', "auto_failover = true"))
            await array.stop()
            await array.start()
        await arrays.linked()
        with pytest.raises(PairCommandFailed) as refused:
            await arrays.a.control(0, PairOut.CREATE, fence=FenceLevel.DATA)
        assert refused.value.refusal is Refusal.FENCES_DIFFER


async def test_create_is_rejected_at_both_arrays_if_fence_levels_differ(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data", fence="data")]) as arrays:
        await arrays.b.stop()
        arrays.b.config.write_text(arrays.b.config.read_text().replace('fence = "data"', 'fence = "never"'))
        await arrays.b.start()
        await arrays.linked()
        for array in (arrays.a, arrays.b):
            with pytest.raises(PairCommandFailed) as refused:
                await array.control(0, PairOut.CREATE)
            assert refused.value.refusal is Refusal.FENCES_DIFFER
        assert (await arrays.a.status(0)).state is PairState.SMPL
