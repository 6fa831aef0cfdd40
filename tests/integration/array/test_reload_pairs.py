"""Adding, removing and growing pairs by SIGHUP, while hosts write to the affected volumes and to others."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from initiator_shim.pair_client import PairCommandFailed
from storage_model.pair.protection import Protection
from storage_model.pair.states import FenceLevel, PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.standards.scsi_pages import VpdPage
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import READ_CAPACITY_10, TEST_UNIT_READY
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK
from tests.support.pair_reload import PAIR, VOLUME, both_linked, reload, write

pytestmark = pytest.mark.sample("none")

SERIAL_NUMBER = build_command("INQUIRY", page_code=VpdPage.UNIT_SERIAL_NUMBER, read=255).cdb
"""INQUIRY for the Unit Serial Number VPD page, by which hosts identify the disk."""


async def capacity(array: ArrayUnderTest, lun: int = 7) -> int:
    return (int.from_bytes((await array.execute(lun, READ_CAPACITY_10, b"", 8)).data_in[:4]) + 1) * BLOCK


async def until_capacity(arrays: HandWrittenSites, size_bytes: int, lun: int = 7) -> None:
    async def has_grown() -> bool:
        return await capacity(arrays.a, lun) == await capacity(arrays.b, lun) == size_bytes

    await wait_until(has_grown, what="the pair to grow")


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    """Two arrays with one pair in PAIR, and an unpaired volume at array A."""
    async with HandWrittenSites(tmp_path, [PairSpec("first")]) as arrays:
        await arrays.create()
        assert "configuration reloaded" in await reload(arrays.a, VOLUME.format(2))
        assert (await arrays.a.write(7, 5, b"k" * BLOCK)).status == 0
        yield arrays


@pytest.mark.parametrize("a_first", [True, False])
async def test_reload_adds_a_pair_to_a_volume_in_use(arrays: HandWrittenSites, *, a_first: bool) -> None:
    a = arrays.a
    b = arrays.b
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


async def test_reload_removes_a_pair_only_after_it_is_deleted(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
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
        ((VOLUME.format(2), PAIR, "active_active = true\n"), "active_active = true, but pair later (PAIR) was created"),
    ):
        assert why in await reload(a, *sections)
    assert (await a.write(7, 6, b"m" * BLOCK)).status == 0 and (await a.status(7)).state is PairState.PAIR

    await a.control(7, PairOut.DELETE)
    assert "configuration reloaded" in await reload(a, VOLUME.format(2))
    assert (await a.read(7, 6)).data_in == b"m" * BLOCK
    assert (await a.execute(7, SERIAL_NUMBER, b"", 255)).data_in == disk
    with pytest.raises(PairCommandFailed, match="pair is not configured"):
        await b.control(7, PairOut.CREATE)
    assert "configuration reloaded" in await reload(b)
    assert (await a.status(0)).state is PairState.PAIR


async def test_reload_of_both_arrays_changes_the_group_and_the_fence_level(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    await reload(a, VOLUME.format(2), PAIR)
    await reload(b, VOLUME.format(2), PAIR, 'group = "other"\n')
    await reload(b, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)
    for array in (b, a):
        assert (await a.status(7)).group_name == "later"
        assert "configuration reloaded" in await reload(
            array, VOLUME.format(2), PAIR, 'group = "first"\nfence = "data"\n'
        )

    async def has_changed() -> bool:
        statuses = [await array.status(7) for array in (a, b)]
        return {(each.group_name, each.fence) for each in statuses} == {("first", FenceLevel.DATA)}

    await wait_until(has_changed, what="the new settings")


async def test_new_pair_does_not_share_a_group_that_the_other_mode_is_leaving(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    for array in (a, b):
        await reload(array, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    await a.until(7, PairState.PAIR)
    volume = VOLUME.format(2).replace("later", "third").replace("7", "8")
    pair = PAIR.replace("later", "third") + 'group = "later"\nactive_active = true\n'
    assert "configuration reloaded" in await reload(a, VOLUME.format(2), PAIR, 'group = "other"\n', volume, pair)
    status = await a.status(7)
    assert (status.group_name, status.protection) == ("later", Protection.NONE)


@pytest.mark.slow
@pytest.mark.parametrize("fence", ["never", "data"])
@pytest.mark.parametrize("a_first", [True, False])
async def test_a_mirrored_volume_grows_while_it_is_written(
    arrays: HandWrittenSites, *, a_first: bool, fence: str
) -> None:
    """No write fails. The pair keeps its state, and has the old size until the second reload."""
    a = arrays.a
    b = arrays.b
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
    assert await capacity(a) == await capacity(b) == 2 << 20
    assert "configuration reloaded" in await reload(second, VOLUME.format(4), pair)
    await until_capacity(arrays, 4 << 20)
    await write(a, 7, (4 << 20) // BLOCK - 1, b"l" * BLOCK)
    stop.set()
    await writing
    assert a.file("later") == b.file("later") and a.file("later").endswith(b"l" * BLOCK)
    assert "-> suspended" not in a.log + b.log


async def test_a_reload_that_fails_leaves_the_pairs_as_they_were(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    for array in (a, b):
        await reload(array, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    (a.state / "new.bitmap").mkdir()
    new = VOLUME.format(2).replace("later", "new").replace("7", "8") + PAIR.replace("later", "new")
    assert "new.bitmap: Is a directory" in await reload(a, VOLUME.format(4), PAIR, new)
    assert (await a.execute(8, TEST_UNIT_READY)).status == 2
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)  # the sizes still match, because no volume has grown
    await b.until(7, PairState.PAIR)


async def test_pair_grows_after_a_reload_at_one_array_and_a_restart_of_the_other(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    for array in (a, b):
        await reload(array, VOLUME.format(2), PAIR)
    await both_linked(arrays)
    await a.control(7, PairOut.CREATE)
    await b.until(7, PairState.PAIR)
    await reload(a, VOLUME.format(4), PAIR)
    await a.kill()
    await a.start()
    assert await capacity(a) == 2 << 20
    await b.kill()
    b.config.write_text(b.config.read_text().replace(VOLUME.format(2), VOLUME.format(4)))
    await b.start()
    await until_capacity(arrays, 4 << 20)
    await write(a, 7, 5000, b"n" * BLOCK)
    assert a.file("later") == b.file("later")
    for array in (b, a):
        await array.kill()
    await a.start()
    assert await capacity(a) == 4 << 20
    await a.control(7, PairOut.TAKEOVER)
    assert (await a.read(7, 5000)).data_in == b"n" * BLOCK


async def test_group_stays_in_pair_when_one_volume_grows(tmp_path: Path) -> None:
    specs = [PairSpec(name, group="db") for name in ("log", "data")]
    async with HandWrittenSites(tmp_path, specs) as arrays:
        await arrays.a.control(0, PairOut.CREATE, PairOption.GROUP)
        for lun in (0, 1):
            await arrays.mirroring(lun)
        for array in (arrays.a, arrays.b):
            array.config.write_text(array.config.read_text().replace('"4MiB"', '"8MiB"', 1))
            assert "configuration reloaded" in await reload(array)
            assert (await arrays.a.write(1, 9, array.site.encode() * BLOCK)).status == 0
        await until_capacity(arrays, 8 << 20, lun=0)
        assert arrays.equal(0) and arrays.equal(1) and "-> suspended" not in arrays.a.log + arrays.b.log
        assert len(arrays.b.file("log")) == 8 << 20 and len(arrays.b.file("data")) == 4 << 20
