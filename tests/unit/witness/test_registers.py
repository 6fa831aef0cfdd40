"""What an array believes of its witness: a store that has forgotten says so nowhere."""

import asyncio

import pytest

from target.witness.registers import GuardedResult, StoreUnreachable, WitnessRegisters

ARRAYS = ("30095", "30096")


class Store:
    """``KeyValueStore`` in memory; ``lost``: requests do not arrive; ``silent``: they are carried out unheard."""

    def __init__(self) -> None:
        self.data: dict[str, str] = {}
        self.lost = self.silent = False

    def _answer(self) -> None:
        if self.silent:
            raise StoreUnreachable("nobody hears")

    def _arrive(self) -> None:
        if self.lost:
            raise StoreUnreachable("it does not arrive")

    async def read(self, key: str) -> str | None:
        self._arrive()
        self._answer()
        return self.data.get(key)

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        self._arrive()
        if self.data.get(key) == old:
            self.data[key] = new
        self._answer()
        return self.data.get(key)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        self._arrive()
        if self.data.get(guard) == expected:
            self.data.setdefault(key, value)
        self._answer()
        return GuardedResult(self.data.get(guard), self.data.get(key))


class Marks:
    def __init__(self) -> None:
        self.mark = 0

    def load_witness_generation(self) -> int:
        return self.mark

    async def save_witness_generation(self, mark: int) -> None:
        self.mark = mark


class Array:
    """One array's side; time stands still but for :meth:`look`, and each look counts its mark on."""

    def __init__(self, store: Store, serial: str = ARRAYS[0]) -> None:
        self.store, self.marks, self.serial = store, Marks(), serial
        self.connected = True
        self.start()

    def start(self) -> None:
        other = next(each for each in ARRAYS if each != self.serial)
        self._turn = asyncio.Event()
        self._looked = asyncio.Event()
        self.registers = WitnessRegisters(
            self.store, self.marks, (self.serial, other), lambda: "register", self._sleep, self._together
        )

    async def _together(self) -> bool:
        return self.connected

    async def _sleep(self, seconds: float) -> None:
        self._looked.set()
        await self._turn.wait()
        self._turn.clear()

    async def look(self, times: int = 1) -> bool:
        """As often; then whether the witness counts."""
        watching = asyncio.create_task(self.registers.poll_forever())
        for _ in range(times - 1):
            await self._looked.wait()
            self._looked.clear()
            self._turn.set()
        await self._looked.wait()
        self._looked.clear()
        watching.cancel()
        return self.registers.is_usable


async def test_a_register_keeps_the_first_name() -> None:
    store = Store()
    one, other = Array(store, ARRAYS[0]), Array(store, ARRAYS[1])
    assert await one.look() and await other.look()
    named = [await array.registers.set_if_absent("r", array.serial) for array in (one, other, one)]
    assert named == [ARRAYS[0]] * 3


async def test_nobody_is_named_before_both_arrays_have_met() -> None:
    array = Array(Store())
    array.connected = False
    assert not await array.look()
    assert await array.registers.set_if_absent("r", array.serial) is None


@pytest.mark.parametrize("how", ["restored", "emptied"])
async def test_a_witness_that_forgot_does_not_count(how: str) -> None:
    store, array = Store(), None
    array = Array(store)
    assert await array.look()
    before = dict(store.data)
    assert await array.look()
    store.data = before if how == "restored" else {}
    array.connected = False
    assert not await array.look()
    assert await array.registers.set_if_absent("r", array.serial) is None
    array.connected = True
    assert await array.look()  # enrolled anew
    assert await array.registers.set_if_absent("r", array.serial) == array.serial


async def test_an_array_with_an_old_state_does_not_count() -> None:
    array = Array(Store())
    assert await array.look()
    old = array.marks.mark
    await array.look()
    array.marks.mark = old
    array.connected = False
    array.start()
    assert not await array.look()


async def test_a_mark_that_arrived_unheard_is_no_sign_of_anything() -> None:
    array = Array(Store())
    assert await array.look()
    array.store.silent = True
    await array.look()
    array.store.silent = array.connected = False
    assert await array.look()


async def test_an_answer_from_before_the_last_mark_is_no_sign_of_anything() -> None:
    """It is on its way while the next look counts the mark on."""
    array = Array(Store())
    assert await array.look()
    array.connected = False
    honest = array.store.create_guarded

    async def create(key: str, value: str, guard: str, expected: str) -> GuardedResult:
        answer = await honest(key, value, guard, expected)
        assert await array.look()
        return answer

    array.store.create_guarded = create  # type: ignore[method-assign]
    assert await array.registers.set_if_absent("r", array.serial) == array.serial
    assert await array.look()


@pytest.mark.parametrize("enrolled", [False, True])
async def test_a_witness_that_is_full_does_not_count_though_it_can_be_read(enrolled: bool) -> None:
    async def refused(key: str, old: str | None, new: str) -> str | None:
        raise StoreUnreachable("database space exceeded")

    array = Array(Store())
    assert not enrolled or await array.look()
    array.store.compare_and_swap = refused  # type: ignore[method-assign]
    assert not await array.look(5)
    assert array.registers.generation == 0 and "space exceeded" in array.registers.unusable_reason
    assert array.marks.mark == 1 + enrolled
    del array.store.compare_and_swap
    array.connected = not enrolled
    array.start()
    assert await array.look() and not array.registers.unusable_reason


async def test_one_that_comes_back_empty_is_told_of_once(caplog: pytest.LogCaptureFixture) -> None:
    array = Array(Store())
    assert await array.look() and await array.look()
    array.store.lost, array.connected = True, False
    await array.look(3)
    array.store.lost, array.store.data = False, {}
    await array.look(3)
    assert [text[:25] for text in caplog.messages] == ["the witness cannot be use", "witness: data lost: it wa"]


async def test_one_look_in_vain_is_no_loss() -> None:
    array = Array(Store())
    assert await array.look()
    array.store.lost = True
    assert await array.look()
    assert not await array.look(2)


@pytest.mark.parametrize("same", [True, False])
async def test_two_arrays_find_out_whether_they_ask_one_witness(same: bool) -> None:
    """Until then nobody is named; but it is not lost either: the arrays would agree to do without."""
    store = Store()
    one, other = Array(store, ARRAYS[0]), Array(store if same else Store(), ARRAYS[1])
    assert await one.look() and await other.look()
    one.registers.on_peer_heartbeat(other.registers.generation, there=True)
    assert one.registers.is_usable
    assert await one.registers.set_if_absent("r", one.serial) is None
    assert await one.look() is same
    assert await one.registers.set_if_absent("r", one.serial) == (one.serial if same else None)
