"""Fuzzed CDBs against LUs of every kind: each gets a valid status and sense data, and leaks no state."""

import asyncio
import gc
import random
import tracemalloc

from hypothesis import given
from hypothesis import strategies as st

from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute, TaskFunction
from tests.campaigns.fuzz.cdbs import Command
from tests.campaigns.fuzz.units_of_every_kind import LUNS, NEXUSES, EveryKind
from tests.support.campaigns import examples

SEEDS = st.integers(0, (1 << 32) - 1)
NEXUS_INDEX = st.integers(0, len(NEXUSES) - 1)
LUN_INDEX = st.sampled_from(LUNS)


@examples(400)
@given(steps=st.lists(st.tuples(NEXUS_INDEX, LUN_INDEX, SEEDS), min_size=1, max_size=40))
def test_commands_generated_from_cdb_usage_data_complete(steps: list[tuple[int, int, int]]) -> None:
    """Several I_T nexuses take turns, so each sees the reservations, mode pages and stopped LUs of the others."""

    async def example() -> None:
        every = EveryKind()
        grammars = {lun: await every.grammar(lun) for lun in {lun for _, lun, _ in steps}}
        for nexus, lun, seed in steps:
            await every.run(NEXUSES[nexus], lun, grammars[lun].draw(random.Random(seed)))
        every.assert_at_rest()
        await every.stop()

    asyncio.run(example())


@examples(300)
@given(
    lun=st.integers(0, 6),
    cdb=st.binary(min_size=1, max_size=32),
    data_out=st.binary(max_size=600),
    length=st.integers(0, 1 << 32),
    attribute=st.sampled_from(list(TaskAttribute)),
)
def test_arbitrary_cdb_bytes_complete(
    lun: int, cdb: bytes, data_out: bytes, length: int, attribute: TaskAttribute
) -> None:
    """This includes LUNs without an LU and CDBs of invalid length."""

    async def example() -> None:
        every = EveryKind()
        for _ in range(2):  # the first attempt may get a unit attention
            await every.run(NEXUSES[0], lun, Command(cdb.ljust(16, b"\0"), data_out, length), attribute)
        every.assert_at_rest()
        await every.stop()

    asyncio.run(example())


@examples(60)
@given(seed=SEEDS)
def test_concurrent_commands_complete_despite_task_management(seed: int) -> None:
    """Sixty commands run concurrently with aborts, resets and I_T nexus loss."""

    async def example() -> None:
        rng = random.Random(seed)
        every = EveryKind()
        lun = rng.choice(LUNS)
        grammar = await every.grammar(lun)
        running: list[asyncio.Task[object]] = []
        for _ in range(60):
            nexus = rng.choice(NEXUSES)
            attribute = rng.choice((TaskAttribute.SIMPLE, TaskAttribute.SIMPLE, TaskAttribute.ORDERED))
            running.append(asyncio.create_task(every.run(nexus, lun, grammar.draw(rng), attribute)))
            if rng.random() < 0.3:
                await asyncio.sleep(0)
            if rng.random() < 0.1:
                function = rng.choice([each for each in TaskFunction if each is not TaskFunction.TASK_REASSIGN])
                running.append(asyncio.create_task(every.server.manage_tasks(nexus, function, lun, every.tag)))
            if rng.random() < 0.03:
                running.append(asyncio.create_task(every.server.nexus_lost(NEXUSES[0])))
        async with asyncio.timeout(20):
            await asyncio.gather(*running)
        every.assert_at_rest()
        await every.stop()

    asyncio.run(example())


async def test_memory_is_bounded() -> None:
    """Retained memory must not grow with the number of commands."""
    every = EveryKind()
    rng = random.Random(5)
    grammars = {lun: await every.grammar(lun) for lun in LUNS}
    for unit in every.units.values():  # preallocate, so that writes do not count as growth
        await unit.volume.write(0, b"\1" * (1 << 20))

    async def attack(count: int) -> None:
        for _ in range(count):
            lun = rng.choice(LUNS)
            await every.run(rng.choice(NEXUSES), lun, grammars[lun].draw(rng))
        await every.stop()
        gc.collect()

    await attack(1500)
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        await attack(1500)
        kept = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    # The limit allows for volume chunks that were unmapped and then written again.
    assert kept < (len(LUNS) << 20) + (256 << 10)
    every.assert_at_rest()


async def test_generated_commands_often_succeed_and_fail_in_varied_ways() -> None:
    """A fuzzer whose commands all fail at the same early check would find nothing."""
    every = EveryKind()
    grammar = await every.grammar(0)
    rng = random.Random(1)
    statuses: list[ScsiStatus] = []
    senses: set[bytes] = set()
    for number in range(1000):
        if not number % 50:  # one command may stop or lock a unit for all that follow
            every = EveryKind()
        every.units[0].reservation.clear()
        outcome = await every.run(NEXUSES[0], 0, grammar.draw(rng))
        statuses.append(outcome.status)
        senses.add(bytes(outcome.sense[12:14]) + outcome.sense[2:3])
        await every.stop()
    assert statuses.count(ScsiStatus.GOOD) > 200
    assert len(senses) >= 8
