"""An array with a new state directory holds its pairs' volumes until it knows whether the pairs exist."""

import asyncio
import logging
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from storage_model.pair.states import PairVerb, Refusal
from storage_model.pair.timeouts import FIRST_CONTACT_SECONDS, RECONNECT_GRACE_SECONDS
from storage_model.protocol.hello_frames import Hello
from storage_model.site_names import SiteNames
from target.replication.control.first_contact import FirstContact, Hold
from target.replication.link.transport import LinkTransport
from target.replication.replica import record_changes
from target.replication.witness.store import NoWitness
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import sleep
from tests.support.two_sites.pairs import Pair, refusal

pytestmark = pytest.mark.sample("one case")


class Keys(NoWitness):
    def __init__(self) -> None:
        super().__init__()
        self.values: dict[str, str] = {}

    async def read(self, key: str) -> str | None:
        return self.values.get(key)

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        return self.values.setdefault(key, new)


async def test_witness_reveals_a_predecessor() -> None:
    witness = Keys()
    first, rebuilt = (
        FirstContact(witness, SiteNames("30095", "", "30096"), identity, sleep, lambda: None)
        for identity in ("old", "new")
    )
    first.start(knows_peer=False, uses_witness=True, has_pairs=True)
    holds = [first.hold]
    await wait_until(lambda: first.hold is Hold.REQUIRED, what="the end of the start")
    first.on_contact()
    await wait_until(lambda: witness.values, what="the identity at the witness")
    rebuilt.start(knows_peer=False, uses_witness=True, has_pairs=True)
    await sleep(2 * FIRST_CONTACT_SECONDS)
    holds.append(rebuilt.hold)
    rebuilt.on_contact()
    assert [*holds, rebuilt.hold] == [Hold.STARTING, Hold.PREDECESSOR, Hold.NONE]
    await first.stop()
    await rebuilt.stop()


@pytest.mark.parametrize("has_pairs", [True, False])
async def test_missing_peer_is_a_warning_only_if_volumes_are_held(
    has_pairs: bool, caplog: pytest.LogCaptureFixture
) -> None:
    contact = FirstContact(NoWitness(), SiteNames("30095", "", "30096"), "new", sleep, lambda: None)
    contact.start(knows_peer=False, uses_witness=False, has_pairs=has_pairs)
    await wait_until(lambda: contact.hold is Hold.REQUIRED, what="the end of the start")
    await contact.stop()
    assert ("reject host I/O" in caplog.text) == has_pairs


@pytest.mark.parametrize(("is_peer_new", "early_warnings"), [(True, 0), (False, 1)])
async def test_closed_port_gets_one_warning_which_waits_only_for_a_new_peer(
    is_peer_new: bool, early_warnings: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_warnings() -> int:
        return sum(each.levelno == logging.WARNING and "cannot be reached" in each.message for each in caplog.records)

    link = LinkTransport(Hello("30095", "30096", ()), Mock(), AsyncMock(), AsyncMock(), is_peer_new=lambda: is_peer_new)
    monkeypatch.setattr(link, "_connect", AsyncMock(side_effect=ConnectionRefusedError))
    await link.start(("127.0.0.1", 0), ("127.0.0.1", 1))

    counts = []
    for seconds in RECONNECT_GRACE_SECONDS - 1, 3, 600:
        await asyncio.sleep(seconds)
        counts.append(count_warnings())
    await link.stop()
    assert counts == [early_warnings, 1, 1]


async def test_only_the_peer_ends_the_hold_of_a_new_array() -> None:
    contact = FirstContact(NoWitness(), SiteNames("30095", "", "30096"), "new", sleep, lambda: None)
    contact.start(knows_peer=False, uses_witness=False, has_pairs=True)
    await wait_until(lambda: contact.hold is not Hold.STARTING, what="the end of the start")
    assert "reject host I/O until array 30096 is reachable" in contact.problem
    contact.on_contact()
    assert contact.hold is Hold.NONE
    await contact.stop()


@pytest.mark.parametrize("is_resumed", [True, False])
async def test_hold_of_a_fenced_primary_outlasts_the_contact_but_not_the_timeout(is_resumed: bool) -> None:
    resumed = asyncio.Event()

    async def wait() -> None:
        await resumed.wait()

    contact = FirstContact(NoWitness(), SiteNames("30095", "", "30096"), "old", sleep, lambda: None)
    contact.start(knows_peer=True, uses_witness=False, has_pairs=True)
    contact.extend(wait)
    contact.on_checked()
    contact.on_contact()
    assert not contact.started.is_set()

    if is_resumed:
        resumed.set()
    await sleep(FIRST_CONTACT_SECONDS * (0.5 if is_resumed else 1.5))
    assert contact.hold is Hold.NONE
    await contact.stop()


async def test_volume_with_a_lost_record_is_a_copy_source_only_by_force() -> None:
    async with Pair(quorum=False) as pair:
        await record_changes.save_record_lost(pair.b.replica, "the test says so")
        assert await refusal(pair.b.do(PairVerb.CREATE)) is Refusal.RECORD_LOST
        assert await refusal(pair.a.do(PairVerb.CREATE, no_copy=True)) is Refusal.RECORD_LOST
        await pair.b.do(PairVerb.CREATE, force=True)
        await pair.quiet()
        assert await pair.b.write(1, "b")


@pytest.mark.parametrize("key", ["provisioning", "physical"])
async def test_volumes_that_look_different_to_hosts_cannot_be_paired(key: str) -> None:
    pair = Pair(quorum=False)
    identity = pair.a.identity
    pair.a.identity = replace(identity, is_thin=key == "physical", physical_block_length=4096 * (key == "physical"))
    async with pair:
        assert await refusal(pair.a.do(PairVerb.CREATE)) is Refusal.VOLUMES_DIFFER
        assert f"do not match: {key} = " in pair.a.control.pair.handshake.problem
