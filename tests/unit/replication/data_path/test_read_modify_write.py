"""COMPARE AND WRITE, ORWRITE and partial-block writes are atomic at the P-VOL and ordered alike at both replicas.

Only the P-VOL's array executes them, so the range lock of one logical unit makes them atomic. The write is mirrored
like any other, and the replica's range lock serializes overlapping writes. The remaining risk is a change of role or
owner between the read and the write.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import FrameType
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.two_sites.array import block
from tests.support.two_sites.pairs import Pair
from tests.support.two_sites.reserving_hosts import GOOD, Host, host

pytestmark = pytest.mark.sample("one case")

MISCOMPARE = (0xE, 0x1D00)
PROTECTED = (7, 0x2700)
ABORTED = (0xB, 0x0000)
NOT_READY = (2, 0x0400)
COMPARE_AND_WRITE = build_command("COMPARE AND WRITE", blocks=1).cdb
ORWRITE = build_command("ORWRITE(16)", blocks=1).cdb

WRITE_SAME = build_command("WRITE SAME(16)", blocks=1).cdb
PART_OF_A_BLOCK = b"part"
"""Data-Out of a WRITE that ends inside a block, which needs a read-modify-write (RFC 7143 §11.4.5.1)."""
WRITE_SAME_UNMAP = build_command("WRITE SAME(16)", blocks=1, unmap=True).cdb


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        yield pair


def swap(text_before: str, text_after: str) -> bytes:
    return block(text_before) + block(text_after)


async def hosts(pair: Pair) -> tuple[Host, Host, Host]:
    made = host(pair.a, "first", 1), host(pair.a, "second", 2), host(pair.b, "other-site", 3)
    assert await made[0].answer(write_cdb(0), block("0")) is GOOD
    return made


async def test_concurrent_compare_and_writes_have_one_winner_and_equal_replicas(pair: Pair) -> None:
    first, second, _ = await hosts(pair)
    value = 0
    for _ in range(10):
        data = swap(str(value), str(value + 1))
        answers = await asyncio.gather(*(each.answer(COMPARE_AND_WRITE, data) for each in (first, second) * 3))
        assert sorted(answers, key=str) == sorted([GOOD] + [MISCOMPARE] * 5, key=str)
        value += 1
    assert pair.a.stored(0) == pair.b.stored(0) == str(value)


async def test_chained_compare_and_writes_are_mirrored_in_order(pair: Pair) -> None:
    """Each command waits for the previous command's mirrored write, so the frames follow the comparison order."""
    first, second, _ = await hosts(pair)
    chain = [first.answer(COMPARE_AND_WRITE, swap(str(n), str(n + 1))) for n in range(5)]
    answers = await asyncio.gather(*chain, second.answer(write_cdb(0), block("last")))
    written = [bytes(frame.payload)[:1] for frame in pair.wire.delivered if frame.type is FrameType.WRITE]
    assert [answer for answer in answers if answer is not GOOD] in ([], [MISCOMPARE] * answers.count(MISCOMPARE))
    numbers = [text for text in written if text.isdigit()]
    assert numbers == sorted(numbers)
    assert pair.a.stored(0) == pair.b.stored(0)


async def test_concurrent_orwrites_set_all_bits_at_both_replicas(pair: Pair) -> None:
    first, second, _ = await hosts(pair)
    bits = [bytes([1 << n]).ljust(512, b"\0") for n in range(8)]
    answers = await asyncio.gather(*((first, second)[n % 2].answer(ORWRITE, bits[n]) for n in range(8)))
    assert set(answers) == {GOOD}
    for site in (pair.a, pair.b):
        assert bytes(await site.disk.volume.read(0, 1)) == b"\xff"


async def test_partial_block_write_is_equal_at_both_replicas(pair: Pair) -> None:
    first, second, _ = await hosts(pair)
    answers = await asyncio.gather(
        first.answer(write_cdb(0), PART_OF_A_BLOCK), second.answer(ORWRITE, b"\0" * 8 + b"more")
    )
    assert set(answers) == {GOOD}
    for site in (pair.a, pair.b):
        assert bytes(await site.disk.volume.read(0, 16)) == b"part\0\0\0\0more\0\0\0\0"


async def test_s_vol_rejects_compare_and_write_and_orwrite(pair: Pair) -> None:
    _, _, other_site = await hosts(pair)
    assert await other_site.answer(COMPARE_AND_WRITE, swap("0", "1")) == PROTECTED
    assert await other_site.answer(ORWRITE, block("1")) == PROTECTED


@pytest.mark.parametrize(
    ("cdb", "data"), [(COMPARE_AND_WRITE, swap("0", "1")), (ORWRITE, block("1")), (write_cdb(0), PART_OF_A_BLOCK)]
)
async def test_read_modify_write_is_aborted_if_p_vol_swaps_away_and_back(pair: Pair, cdb: bytes, data: bytes) -> None:
    """The data that the command read is stale, because the other site has written since."""
    first, _, other_site = await hosts(pair)
    pair.a.disk.volume.hold("read")
    slow = asyncio.create_task(first.answer(cdb, data))
    await pair.quiet()
    for site, text in ((pair.b, "b"), (pair.a, "")):
        await site.do(PairVerb.SPLIT)
        await pair.until(PairState.PSUS)
        await site.do(PairVerb.SWAP_RESYNC)
        await pair.until(PairState.PAIR)
        if text:
            assert await other_site.answer(write_cdb(0), block(text)) is GOOD
    pair.a.disk.volume.release("read")
    assert await slow == ABORTED
    assert pair.a.stored(0) == pair.b.stored(0) == "b"
    assert await first.answer(read_cdb(0)) is GOOD


@pytest.mark.parametrize(
    ("cdb", "data"),
    [
        (write_cdb(0), block("late")),
        (write_cdb(0), PART_OF_A_BLOCK),
        (COMPARE_AND_WRITE, swap("0", "late")),
        (ORWRITE, block("late")),
        (WRITE_SAME, block("late")),
        (WRITE_SAME_UNMAP, bytes(512)),
    ],
    ids=["write", "part-of-a-block", "compare-and-write", "orwrite", "write-same", "write-same-unmap"],
)
async def test_queued_command_of_former_owner_is_aborted(cdb: bytes, data: bytes) -> None:
    """The command has passed the access check and waits for the range lock while the owner changes."""
    async with Pair(quorum=True) as pair:
        await pair.mirror()
        former = host(pair.a, "former", 1)
        latter = host(pair.a, "latter", 2)
        await pair.split()
        await pair.a.do(PairVerb.RESYNC, claim=former.nexus)
        await pair.until(PairState.PAIR)
        assert await former.answer(write_cdb(0), block("0")) is GOOD
        pair.a.disk.volume.hold("read")
        tasks = [former.task(COMPARE_AND_WRITE, swap("0", "1")), former.task(cdb, data)]
        running = asyncio.gather(*map(pair.a.server.execute, tasks))
        await pair.quiet()

        await pair.split()
        win = asyncio.create_task(pair.a.do(PairVerb.RESYNC, claim=latter.nexus))
        await pair.until(PairState.PAIR)
        assert not win.done()  # it waits for the former owner's commands
        pair.a.disk.volume.release("read")
        await asyncio.gather(win, running)
        assert [task.abort_outcome.status.name for task in tasks] == ["TASK_ABORTED"] * 2
        assert pair.a.stored(0) == pair.b.stored(0) == "0"
        assert await latter.answer(write_cdb(0), block("mine")) is GOOD


async def test_swap_between_compare_and_write_fails_the_command(pair: Pair) -> None:
    first, _, _ = await hosts(pair)
    pair.a.disk.volume.hold("read")
    slow = asyncio.create_task(first.answer(COMPARE_AND_WRITE, swap("0", "1")))
    await pair.quiet()
    await pair.split()
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PAIR)
    pair.a.disk.volume.release("read")
    assert await slow in (ABORTED, PROTECTED, NOT_READY)
    assert pair.a.stored(0) == pair.b.stored(0) == "0"
