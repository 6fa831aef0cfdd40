"""An active/active pair: hosts write at both arrays, and one array takes over after a partition."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from initiator_shim.named_commands import build_command
from storage_model.errors import CheckCondition
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.two_sites.array import block
from tests.support.two_sites.hosts import execute, read, write
from tests.support.two_sites.pairs import ActiveActive, active_active_pair


@pytest_asyncio.fixture
async def pair() -> AsyncIterator[ActiveActive]:
    async with active_active_pair() as pair:
        yield pair


async def test_hosts_at_both_arrays_write_one_volume(pair: ActiveActive) -> None:
    assert await write(pair.a, 1, "from a") and await write(pair.b, 2, "from b")
    for site in (pair.a, pair.b):
        assert [await read(site, lba) for lba in (1, 2)] == ["from a", "from b"]
        assert [site.stored(lba) for lba in (1, 2)] == ["from a", "from b"]


async def test_compare_and_write_at_both_arrays_has_one_winner(pair: ActiveActive) -> None:
    cdb = build_command("COMPARE AND WRITE", lba=5, blocks=1).cdb
    outcomes = await asyncio.gather(
        execute(pair.a, cdb, block("") + block("a")), execute(pair.b, cdb, block("") + block("b"))
    )
    good = [outcome.status is ScsiStatus.GOOD for outcome in outcomes]
    assert sorted(good) == [False, True]
    assert await read(pair.a, 5) == await read(pair.b, 5) == "ab"[good.index(True)]


async def test_link_loss_fences_one_array_and_pair_resyncs_on_reconnect(pair: ActiveActive) -> None:
    pair.wire.cut()
    held = [asyncio.create_task(write(site, 1, site.name)) for site in (pair.a, pair.b)]
    assert await asyncio.gather(*held) == [True, False]
    assert (await read(pair.a, 1), await read(pair.b, 1)) == ("a", None)
    assert pair.b.replica.state is PairState.PSUE
    await pair.connect()
    await pair.until_failover_ready()
    assert [await read(site, 1) for site in (pair.a, pair.b)] == ["a", "a"]
    assert await write(pair.b, 1, "b") and await read(pair.a, 1) == "b"


async def test_surviving_array_takes_over(pair: ActiveActive) -> None:
    assert await write(pair.a, 1, "before")
    await pair.a.crash()
    assert await write(pair.b, 2, "after")
    assert [await read(pair.b, lba) for lba in (1, 2)] == ["before", "after"]
    assert pair.b.replica.role is PairRole.P_VOL
    await pair.a.start()
    await pair.connect()
    await pair.until_failover_ready()
    assert [await read(pair.a, lba) for lba in (1, 2)] == ["before", "after"]


async def test_p_vol_takes_over_if_witness_was_lost_first(pair: ActiveActive) -> None:
    await pair.lose_witness()
    pair.wire.cut()
    assert await write(pair.a, 1, "a")
    pair.witness.set_reachable_from(pair.a, pair.b)
    assert pair.b.replica.is_failover_ready  # B keeps waiting, because it has agreed not to take over
    await pair.connect()
    await pair.until_failover_ready()
    assert await read(pair.b, 1) == "a"


async def test_forced_takeover_unblocks_s_vol_after_loss_of_witness_and_peer(pair: ActiveActive) -> None:
    await pair.lose_witness()
    await pair.a.crash()
    held = asyncio.create_task(write(pair.b, 1, "b"))
    await pair.quiet()
    assert not held.done()
    await pair.b.do(PairVerb.TAKEOVER)
    assert await held
    assert pair.b.replica.role is PairRole.P_VOL


async def test_manual_split_disables_failover(pair: ActiveActive) -> None:
    await pair.split()
    assert not pair.a.replica.is_failover_ready
    await pair.disconnect()
    with pytest.raises(CheckCondition):
        await pair.b.write(1, "b")
