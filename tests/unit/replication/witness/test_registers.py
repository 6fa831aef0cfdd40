"""Witness registers: the array must detect a witness that has lost data, which the store itself does not report."""

import asyncio

import pytest

from storage_model.pair.generation import Generation
from storage_model.pair.timeouts import WITNESS_MAX_FAILED_POLLS, WITNESS_RETURN_POLLS
from storage_model.site_names import SiteNames
from target.replication.witness.registers import WitnessRegisters
from target.replication.witness.signed_store import SignedStore
from target.replication.witness.store import GuardedResult, StoreUnreachable
from tests.support.witness_stores import FORGED, CounterStore, FakeArray, PlainSigner, Store

pytestmark = pytest.mark.sample("one case")

ARRAYS = ("30095", "30096")
PEER = ARRAYS[1]


class Array(FakeArray):
    """One array's witness client. Time advances only in :meth:`poll`, and each poll increments the counter."""

    def __init__(self, store: Store, serial: str = ARRAYS[0], identities: tuple[str, str] = ARRAYS) -> None:
        super().__init__()
        self.store = store
        self.counters = CounterStore()
        self.serial = serial
        self.identities = identities
        self.start()

    def start(self) -> None:
        other = next(each for each in self.identities if each != self.serial)
        self._turn = asyncio.Event()
        self._polled = asyncio.Event()
        self.witness = SignedStore(self.store, PlainSigner(self.serial), other)
        self.registers = WitnessRegisters(
            self.witness, self.counters, self, SiteNames(), lambda: "register", self._sleep
        )

    async def _sleep(self, seconds: float) -> None:
        self._polled.set()
        await self._turn.wait()
        self._turn.clear()

    async def poll(self, times: int = 1) -> bool:
        """Poll the witness ``times`` times and return whether it is usable."""
        watching = asyncio.create_task(self.registers.poll_forever())
        for _ in range(times - 1):
            await self._polled.wait()
            self._polled.clear()
            self._turn.set()
        await self._polled.wait()
        self._polled.clear()
        watching.cancel()
        return self.registers.is_usable


async def test_register_keeps_the_first_value() -> None:
    store = Store()
    one = Array(store, ARRAYS[0])
    other = Array(store, ARRAYS[1])
    await one.poll()
    assert await other.poll() and await one.poll()
    values = [await array.registers.set_if_absent("r", array.serial) for array in (one, other, one)]
    assert values == [ARRAYS[0]] * 3


def test_each_new_register_has_a_new_name() -> None:
    """A register is written once, so a second tiebreak on it would elect the winner of the first."""
    array = Array(Store())
    names = iter(("first", "second"))
    registers = WitnessRegisters(array.witness, array.counters, array, SiteNames(), lambda: next(names), asyncio.sleep)

    assert registers.new_register() != registers.new_register()


async def test_witness_is_unusable_until_the_arrays_have_connected() -> None:
    array = Array(Store(PEER))
    array.is_linked = False
    assert not await array.poll()
    assert await array.registers.set_if_absent("r", array.serial) is None


@pytest.mark.parametrize("how", ["restored", "emptied"])
async def test_witness_that_lost_data_is_unusable_until_the_arrays_reconnect(how: str) -> None:
    store = Store(PEER)
    array = Array(store)
    assert await array.poll()
    before = dict(store.data)
    assert await array.poll()
    store.data = before if how == "restored" else Store(PEER).data
    array.is_linked = False
    assert not await array.poll()
    assert await array.registers.set_if_absent("r", array.serial) is None
    array.is_linked = True
    assert await array.poll()  # enrolled again
    assert await array.registers.set_if_absent("r", array.serial) == array.serial


async def test_witness_is_unusable_for_an_array_with_quarantined_state() -> None:
    array = Array(Store(PEER))
    assert await array.poll()
    old = array.counters.counter
    await array.poll()
    array.counters.counter = old
    array.is_linked = False
    array.start()
    assert not await array.poll()


async def test_lost_response_to_a_counter_update_is_not_data_loss() -> None:
    array = Array(Store(PEER))
    assert await array.poll()
    array.store.drops_responses = True
    await array.poll()
    array.store.drops_responses = array.is_linked = False
    assert await array.poll()


async def test_response_older_than_the_last_counter_is_not_data_loss() -> None:
    """The response is in flight while the next poll increments the counter."""
    array = Array(Store(PEER))
    assert await array.poll()
    array.is_linked = False
    original = array.store.create_guarded

    async def create(key: str, value: str, guard: str, expected: str) -> GuardedResult:
        answer = await original(key, value, guard, expected)
        assert await array.poll()
        return answer

    array.store.create_guarded = create  # type: ignore[method-assign]
    assert await array.registers.set_if_absent("r", array.serial) == array.serial
    assert await array.poll()


@pytest.mark.parametrize("enrolled", [False, True])
async def test_full_witness_is_unusable_even_though_it_can_be_read(enrolled: bool) -> None:
    async def refused(key: str, old: str | None, new: str) -> str | None:
        raise StoreUnreachable("database space exceeded")

    array = Array(Store(PEER))
    assert not enrolled or await array.poll()
    array.store.compare_and_swap = refused  # type: ignore[method-assign]
    assert not await array.poll(5)
    assert array.registers.counter == 0 and "space exceeded" in array.registers.unusable_reason
    assert array.counters.counter == 1 + enrolled
    del array.store.compare_and_swap
    array.is_linked = not enrolled
    array.start()
    assert await array.poll() and not array.registers.unusable_reason


async def test_site_without_a_witness_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    array = Array(Store(PEER))
    array.store.drops_requests = True
    await array.poll(3)
    assert caplog.messages == []


async def test_witness_that_returns_empty_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    array = Array(Store(PEER))
    array.registers.set_endpoints(frozenset({"https://192.0.2.9:2379"}))
    assert await array.poll() and await array.poll()
    array.store.drops_requests = True
    array.is_linked = False
    await array.poll(3)
    array.store.drops_requests = False
    array.store.data = {}
    await array.poll(3)
    assert [text[:25] for text in caplog.messages] == ["the witness cannot be use", "witness: data lost: it wa"]


async def test_one_failed_poll_does_not_make_the_witness_unusable() -> None:
    array = Array(Store(PEER))
    assert await array.poll()
    array.store.drops_requests = True
    assert await array.poll()
    assert not await array.poll(2)


@pytest.mark.parametrize("same", [True, False])
async def test_arrays_verify_that_they_use_the_same_witness(same: bool) -> None:
    """Until then, no register is set. The witness still counts as usable, or the arrays would stop using it."""
    store = Store()
    one = Array(store, ARRAYS[0])
    other = Array(store if same else Store(), ARRAYS[1])
    await one.poll()
    await other.poll()
    one.registers.on_peer_heartbeat(other.registers.counter, there=True)
    assert one.registers.is_usable
    assert await one.registers.set_if_absent("r", one.serial) is None
    assert await one.poll() is same
    assert await one.registers.set_if_absent("r", one.serial) == (one.serial if same else None)


@pytest.mark.parametrize("has_restarted", [False, True])
async def test_witness_without_the_peers_counter_decides_nothing(has_restarted: bool) -> None:
    """The peer is cut off from the previous witness, but could reach it again and win there."""
    array = Array(Store(PEER))
    assert await array.poll()
    array.registers.on_peer_heartbeat(0, there=False)
    array.store.data = {}
    await array.poll()
    assert array.registers.counter, "enrolled again"
    if has_restarted:
        array.start()
    assert not await array.poll()
    assert await array.registers.set_if_absent("r", array.serial) is None


async def test_installations_that_share_a_witness_share_no_key() -> None:
    store = Store("b", "d")
    one = Array(store, "a", ("a", "b"))
    other = Array(store, "c", ("c", "d"))
    assert await one.poll() and await other.poll() and await other.poll()
    one.is_linked = False
    assert await one.poll()
    assert [await array.registers.set_if_absent("r", array.serial) for array in (one, other)] == ["a", "c"]


async def enrol_both(store: Store) -> tuple[Array, Array]:
    """Return two arrays that have enrolled, and have then lost their link."""
    one = Array(store, ARRAYS[0])
    other = Array(store, ARRAYS[1])
    await one.poll()
    assert await other.poll() and await one.poll()
    one.is_linked = other.is_linked = False
    return one, other


@pytest.mark.parametrize("absence", ["restart", "outage"])
async def test_winner_restores_its_claim_before_a_returning_peer_may_claim(absence: str) -> None:
    store = Store()
    winner, peer = await enrol_both(store)
    backup = dict(store.data)
    assert await winner.registers.set_if_absent("r", winner.serial) == winner.serial
    winner.won = {"r": winner.serial}
    if absence == "restart":
        peer.start()
    else:
        store.drops_requests = True
        await peer.poll(WITNESS_MAX_FAILED_POLLS)
        store.drops_requests = False
    store.data = backup
    assert await peer.poll(WITNESS_RETURN_POLLS - 1)
    assert await peer.registers.set_if_absent("r", peer.serial) is None
    await winner.poll()
    await peer.poll()
    assert await peer.registers.set_if_absent("r", peer.serial) == winner.serial


async def test_false_register_has_no_winner_and_is_reported() -> None:
    store = Store()
    array, _ = await enrol_both(store)
    key = f"pairvol/{'-'.join(ARRAYS)}/r"
    store.data[key] = FORGED + array.serial
    assert await array.registers.set_if_absent("r", array.serial) is None
    assert await array.registers.read("r") is None
    assert array.witness.false_key == key


@pytest.mark.parametrize(
    ("prefix", "is_linked", "is_believed"), [("", False, True), ("", True, False), (FORGED, False, False)]
)
async def test_retirement_counts_only_if_it_is_signed_and_the_link_is_down(
    prefix: str, is_linked: bool, is_believed: bool
) -> None:
    store = Store()
    array, _ = await enrol_both(store)
    array.is_linked = is_linked
    store.data[f"pairvol/mark/{array.serial}"] = f"{prefix}retired by {PEER}"
    assert await array.poll() is is_linked
    assert array.is_retired is is_believed
    assert bool(array.witness.false_key) is not is_believed


@pytest.mark.parametrize(("prefix", "has_connected", "rollbacks"), [("", False, 1), ("", True, 0), (FORGED, False, 0)])
async def test_later_counter_shows_a_rollback_unless_it_is_false_or_the_link_has_handled_that(
    prefix: str, has_connected: bool, rollbacks: int
) -> None:
    store = Store()
    array, _ = await enrol_both(store)
    store.data[f"pairvol/mark/{array.serial}"] = f"{prefix}99/7"
    array.generation = Generation(own=8 if has_connected else 7)
    array.start()
    assert await array.registers.check_own_state() is bool(rollbacks)
    assert not await array.poll()
    assert array.rollbacks == rollbacks
