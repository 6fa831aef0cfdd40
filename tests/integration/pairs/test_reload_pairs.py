"""Adding, removing and growing pairs by SIGHUP, while hosts write to the affected volumes and to others."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from initiator_shim.pair_client import PairRefused
from scripts.harness.configuration import PairSpec
from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import StatusFlag
from tests.support.pair_of_arrays import BLOCK, ArrayUnderTest, PairOfArrays, pair_of_arrays
from tests.support.pair_reload import PAIR, VOLUME, both_linked, reload, write

SERIAL_NUMBER = bytes.fromhex("1201 80 00ff 00")
"""INQUIRY for the Unit Serial Number VPD page, by which hosts identify the disk."""
CAPACITY = b"\x25" + bytes(9)


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[PairOfArrays]:
    """Two arrays with one pair in PAIR, and an unpaired volume at array A."""
    async with pair_of_arrays(tmp_path, PairSpec("first")) as arrays:
        await arrays.create()
        assert "configuration reloaded" in await reload(arrays.a, VOLUME.format(2))
        assert (await arrays.a.write(7, 5, b"k" * BLOCK)).status == 0
        yield arrays


@pytest.mark.parametrize("a_first", [True, False])
async def test_reload_adds_a_pair_to_a_volume_in_use(arrays: PairOfArrays, *, a_first: bool) -> None:
    a, b = arrays.a, arrays.b
    disk = (await a.execute(7, SERIAL_NUMBER, b"", 255)).data_in
    stop = asyncio.Event()

    async def keep_writing() -> int:
        """Write to the existing pair and to the volume that is being paired. Return the number of rounds."""
        count = 0
        while not stop.is_set():
            for lun, lba in ((0, count % 64), (7, 64 + count % 64)):
                await write(a, lun, lba, b"%08d" % count * 64)
            count += 1
        return count

    writing = asyncio.create_task(keep_writing())
    for array in (a, b) if a_first else (b, a):
        assert "configuration reloaded" in await reload(array, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    for array in (a, b):
        await array.until(7, PairState.PAIR)
    stop.set()
    assert await writing > 0
    assert a.file("later") == b.file("later") and a.file("later")[5 * BLOCK : 6 * BLOCK] == b"k" * BLOCK
    for array in (a, b):
        assert (await array.execute(7, SERIAL_NUMBER, b"", 255)).data_in == disk
    assert (await a.status(0)).state is PairState.PAIR and "is suspended" not in a.log + b.log


async def test_reload_removes_a_pair_only_after_it_is_deleted(arrays: PairOfArrays) -> None:
    a, b = arrays.a, arrays.b
    for array in (a, b):
        await reload(array, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)
    disk = (await a.execute(7, SERIAL_NUMBER, b"", 255)).data_in
    for sections, why in (
        ((), "[[pairs]] has no later, but this array holds a replica of that pair in state PAIR"),
        ((VOLUME.format(2),), "[[pairs]] has no later, but this array holds a replica of that pair in state PAIR"),
        ((VOLUME.format(1), PAIR), "size = 1048576, but pair later (PAIR) was created with 2097152"),
        (
            (VOLUME.format(2), PAIR, 'fence = "data"\n'),
            "pair later is in state PAIR, so its settings, its group and the size",
        ),
    ):
        assert why in await reload(a, *sections)
    assert (await a.write(7, 6, b"m" * BLOCK)).status == 0 and (await a.status(7)).state is PairState.PAIR

    await a.control(7, PairOut.DELETE)
    assert "configuration reloaded" in await reload(a, VOLUME.format(2))
    assert (await a.read(7, 6)).data_in == b"m" * BLOCK
    assert (await a.execute(7, SERIAL_NUMBER, b"", 255)).data_in == disk
    with pytest.raises(PairRefused, match="pair is not configured"):
        await b.control(7, PairOut.CREATE)
    assert "configuration reloaded" in await reload(b)
    assert (await a.status(0)).state is PairState.PAIR


@pytest.mark.slow
@pytest.mark.parametrize("fence", ["never", "data"])
@pytest.mark.parametrize("a_first", [True, False])
async def test_a_mirrored_volume_grows_while_it_is_written(arrays: PairOfArrays, *, a_first: bool, fence: str) -> None:
    """No write fails. The resync copies the added space and the writes made between the two reloads."""
    a, b = arrays.a, arrays.b
    pair = f'{PAIR}fence = "{fence}"\n'
    for array in (a, b):
        await reload(array, VOLUME.format(2), pair)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)
    stop = asyncio.Event()

    async def keep_writing() -> None:
        count = 0
        while not stop.is_set():
            await write(a, 7, 8 * (count % 256), b"%08d" % count * 64)
            count += 1

    writing = asyncio.create_task(keep_writing())
    first, second = (a, b) if a_first else (b, a)
    assert "configuration reloaded" in await reload(first, VOLUME.format(4), pair)
    await a.until(7, PairState.PSUE)  # writes continue while the replicas differ in size
    assert "configuration reloaded" in await reload(second, VOLUME.format(4), pair)
    for array in (a, b):
        await array.until(7, PairState.PAIR)
    last = int.from_bytes((await a.execute(7, CAPACITY, b"", 8)).data_in[:4])
    assert last == (4 << 20) // BLOCK - 1 and (await a.write(7, last, b"l" * BLOCK)).status == 0
    stop.set()
    await writing
    assert a.file("later") == b.file("later") and a.file("later").endswith(b"l" * BLOCK)
    assert "split brain" not in a.log + b.log


async def test_a_reload_that_fails_leaves_the_pairs_as_they_were(arrays: PairOfArrays) -> None:
    a, b = arrays.a, arrays.b
    for array in (a, b):
        await reload(array, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    (a.state / "new.bitmap").mkdir()
    new = VOLUME.format(2).replace("later", "new").replace("7", "8") + PAIR.replace("later", "new")
    assert "new.bitmap: Is a directory" in await reload(a, VOLUME.format(4), PAIR, new)
    assert (await a.execute(8, bytes(6))).status == 2
    await both_linked(arrays)
    with pytest.raises(PairRefused, match="differ in size"):  # array A's volume has already grown
        await a.control(7, PairOut.CREATE)
    assert "configuration reloaded" in await reload(b, VOLUME.format(4), PAIR)
    await wait_until(lambda: linked(b), what="the pair to reconnect")
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)


async def linked(array: ArrayUnderTest) -> bool:
    return StatusFlag.LINK_UP in (await array.status(7)).flags


async def test_dirty_regions_survive_a_crash_after_one_replica_has_grown(arrays: PairOfArrays) -> None:
    a, b = arrays.a, arrays.b
    for array in (a, b):
        await reload(array, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)
    await reload(a, VOLUME.format(4), PAIR)
    assert (await a.write(7, 5000, b"n" * BLOCK)).status == 0
    with pytest.raises(PairRefused, match="peer is reachable"):  # although the pair is disconnected
        await b.control(7, PairOut.TAKEOVER)
    await a.kill()
    await a.start()
    assert (await a.read(7, 5000)).data_in == b"n" * BLOCK
    await reload(b, VOLUME.format(4), PAIR)
    for array in (a, b):
        await array.until(7, PairState.PAIR)
    assert a.file("later") == b.file("later")


async def test_group_suspends_and_resyncs_when_one_volume_grows(tmp_path: Path) -> None:
    specs = [PairSpec(name, group="db") for name in ("log", "data")]
    async with pair_of_arrays(tmp_path, *specs) as arrays:
        await arrays.a.control(0, PairOut.CREATE, PairOption.GROUP)
        for lun in (0, 1):
            await arrays.mirroring(lun)
        for array in (arrays.a, arrays.b):
            array.config.write_text(array.config.read_text().replace('"4MiB"', '"8MiB"', 1))
            assert "configuration reloaded" in await reload(array)
            assert (await arrays.a.write(1, 9, array.site.encode() * BLOCK)).status == 0
        for lun in (0, 1):
            await arrays.mirroring(lun)
            assert arrays.equal(lun)
        assert len(arrays.b.file("log")) == 8 << 20 and len(arrays.b.file("data")) == 4 << 20
