"""Every change of a pair is logged as ``old -> new``, followed by its cause."""

import logging
import re

import pytest

from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb
from target.events.history import make_event
from target.events.summary import summarize
from tests.support.two_sites.hosts import reserve, write
from tests.support.two_sites.pairs import Pair, active_active_pair, refusal

pytestmark = pytest.mark.sample("one case")


@pytest.fixture(autouse=True)
def _log_info(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "pairvol.pair")


def logged_changes(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the logged changes without the pair's name, and check that each has a cause and a real change."""
    changes = [message.partition(": ")[2] for message in caplog.messages if " -> " in message]
    for change in changes:
        assert re.fullmatch(r".+ -> [\w .:-]+( at array \S+)?: \w.+", change)
        assert not re.search(r"(?:^| )(\S+) -> \1[,:]", change)
    return changes


async def test_operations_and_faults_are_logged_with_their_causes(caplog: pytest.LogCaptureFixture) -> None:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        await pair.a.do(PairVerb.SPLIT)
        await pair.b.do(PairVerb.SWAP_RESYNC)
        await pair.until(PairState.PAIR)
        await pair.b.replica.group.suspend(pair.b.replica, "a test fault")
        await pair.a.do(PairVerb.DELETE, force=True)
    changes = logged_changes(caplog)
    assert {
        "not paired -> copying, role none -> primary, epoch 0 -> 1: the pair was created",
        "copying -> in sync, data INCONSISTENT -> UP_TO_DATE: the copy is complete",
        "in sync -> split, epoch 1 -> 2: the pair was split",
        "split -> copying, role primary -> secondary, epoch 2 -> 3: swap resync from the secondary",
        "in sync -> suspended: a test fault; mirroring is suspended",
        "suspended -> not paired, role primary -> none, epoch 3 -> 4: the pair was deleted",
    } <= set(changes), changes


async def test_new_arbiter_and_owner_are_logged_without_a_pair_state(caplog: pytest.LogCaptureFixture) -> None:
    async with active_active_pair(quorum=True) as pair:
        assert await reserve(pair.a)
        await pair.lose_witness()
    text = "\n".join(logged_changes(caplog))
    assert re.search(r"(?m)^arbiter none -> witness, epoch 1 -> 2: the arrays agreed on a new witness register", text)
    assert re.search(r"(?m)^owner none -> \S+ at array \S+: a host won the quorum volume", text)
    assert re.search(r"(?m)^arbiter witness -> primary, epoch 2 -> 3: the witness is not usable", text)


async def test_failover_is_logged_as_automatic_takeover(caplog: pytest.LogCaptureFixture) -> None:
    async with active_active_pair() as pair:
        await pair.a.crash()
        assert await write(pair.b, 1, "after")
        serial = pair.b.identity.serial
    expected = "in sync -> suspended, role secondary -> primary, arbiter witness -> none, epoch 2 -> 3:"
    expected += " automatic takeover by array"
    assert f"{expected} {serial}" in logged_changes(caplog)


async def test_returning_array_reports_its_new_role_and_not_a_second_takeover(caplog: pytest.LogCaptureFixture) -> None:
    async with active_active_pair() as pair:
        await pair.a.crash()
        assert await write(pair.b, 1, "after")
        await pair.a.start()
        await pair.connect()
        await pair.until_failover_ready()
        cause = f"automatic takeover by array {pair.b.identity.serial}"
        result = f"array {pair.a.identity.serial} became the secondary, and its replica is stale"
    events = [make_event(record, "") for record in caplog.records]
    assert [(each.brief, each.is_local) for each in events if cause in each.text] == [
        (f"in sync -> suspended: {cause}", False),
        (result, True),
    ]


async def test_returning_secondary_does_not_report_a_second_suspension(caplog: pytest.LogCaptureFixture) -> None:
    async with active_active_pair() as pair:
        await pair.b.crash()
        assert await write(pair.a, 1, "after")
        await pair.b.start()
        await pair.connect()
        await pair.until_failover_ready()
        recorded = f"the replica at array {pair.b.identity.serial} has recorded the suspension"
    events = [make_event(record, "") for record in caplog.records]
    first, second = (each.brief for each in events if "in sync -> suspended" in each.text)
    assert first.startswith("in sync -> suspended") and second.startswith(recorded)


async def test_fault_is_marked_as_local_and_the_end_of_a_copy_is_not(caplog: pytest.LogCaptureFixture) -> None:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        await pair.a.replica.group.suspend(pair.a.replica, "the local disk failed")
    is_local = {each.brief: each.is_local for each in (make_event(record, "") for record in caplog.records)}
    assert is_local["in sync -> suspended: the local disk failed; mirroring is suspended"]
    assert not is_local["copying -> in sync: the copy is complete"]


@pytest.mark.parametrize(("verb", "is_shown"), [(PairVerb.HAND_OVER, True), (PairVerb.SPLIT, False)])
async def test_refusal_is_in_the_short_view_unless_a_command_reports_it(
    verb: PairVerb, is_shown: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with active_active_pair() as pair:
        request = PairRequest(verb, pair.a.identity.serial, group=True)
        assert await refusal(pair.a.control.request(request, precondition=lambda: False))
    (event,) = (make_event(record, "") for record in caplog.records if " refused: " in record.message)
    assert bool(summarize([event])) == is_shown
