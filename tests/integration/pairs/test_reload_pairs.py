"""SIGHUP at both arrays: pairs come, go and grow while hosts write to the others, and to the volumes themselves."""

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
"""What hosts know the disk by."""
CAPACITY = b"\x25" + bytes(9)


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[PairOfArrays]:
    """With a pair that mirrors, and a volume at array A that has none yet."""
    async with pair_of_arrays(tmp_path, PairSpec("first")) as arrays:
        await arrays.create()
        assert "configuration reloaded" in await reload(arrays.a, VOLUME.format(2))
        assert (await arrays.a.write(7, 5, b"k" * BLOCK)).status == 0
        yield arrays


@pytest.mark.parametrize("a_first", [True, False])
async def test_a_volume_that_is_served_gets_a_pair(arrays: PairOfArrays, *, a_first: bool) -> None:
    a, b = arrays.a, arrays.b
    disk = (await a.execute(7, SERIAL_NUMBER, b"", 255)).data_in
    stop = asyncio.Event()

    async def write_on() -> int:
        """To the pair that stays, and to the volume that gets one."""
        count = 0
        while not stop.is_set():
            for lun, lba in ((0, count % 64), (7, 64 + count % 64)):
                await write(a, lun, lba, b"%08d" % count * 64)
            count += 1
        return count

    writing = asyncio.create_task(write_on())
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


async def test_a_pair_goes_once_it_is_deleted(arrays: PairOfArrays) -> None:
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
    """No write fails, and what was written between the two reloads is copied, with what is new."""
    a, b = arrays.a, arrays.b
    pair = f'{PAIR}fence = "{fence}"\n'
    for array in (a, b):
        await reload(array, VOLUME.format(2), pair)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)
    stop = asyncio.Event()

    async def write_on() -> None:
        count = 0
        while not stop.is_set():
            await write(a, 7, 8 * (count % 256), b"%08d" % count * 64)
            count += 1

    writing = asyncio.create_task(write_on())
    first, second = (a, b) if a_first else (b, a)
    assert "configuration reloaded" in await reload(first, VOLUME.format(4), pair)
    await a.until(7, PairState.PSUE)  # hosts write on with halves of two sizes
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
    with pytest.raises(PairRefused, match="differ in size"):  # it had grown already
        await a.control(7, PairOut.CREATE)
    assert "configuration reloaded" in await reload(b, VOLUME.format(4), PAIR)
    await wait_until(lambda: linked(b), what="the pair met anew")
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)


async def linked(array: ArrayUnderTest) -> bool:
    return StatusFlag.LINK_UP in (await array.status(7)).flags


async def test_an_array_that_dies_behind_its_growth(arrays: PairOfArrays) -> None:
    """Its half is the larger one then, and still knows what differs."""
    a, b = arrays.a, arrays.b
    for array in (a, b):
        await reload(array, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)
    await reload(a, VOLUME.format(4), PAIR)
    assert (await a.write(7, 5000, b"n" * BLOCK)).status == 0
    with pytest.raises(PairRefused, match="peer is reachable"):  # though the halves are apart for now
        await b.control(7, PairOut.TAKEOVER)
    await a.kill()
    await a.start()
    assert (await a.read(7, 5000)).data_in == b"n" * BLOCK
    await reload(b, VOLUME.format(4), PAIR)
    for array in (a, b):
        await array.until(7, PairState.PAIR)
    assert a.file("later") == b.file("later")


async def test_one_volume_of_a_group_grows(tmp_path: Path) -> None:
    """The group stands still as one, and mirrors again as one."""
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
