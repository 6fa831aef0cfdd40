"""APTPL (SPC-4 5.13.5, 6.16.3): the reservation state is durable before GOOD, with or without the bit."""

import asyncio

import pytest

from storage_model.reservations.persistent import PersistentReservation
from storage_model.standards.scsi_sense import SenseData
from storage_model.volume import MediumFailure
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B, make_bench
from tests.conformance.scsi.persistent_reserve import (
    CLEAR,
    GOOD,
    KEY_A,
    KEY_B,
    NEXUS_C,
    REGISTER,
    REGISTER_AND_IGNORE,
    RELEASE,
    RESERVE,
    WE,
    WE_RO,
    Reservations,
)

pytestmark = pytest.mark.sample("one case")


class Store:
    """An in-memory reservation store whose ``save`` blocks until ``proceed`` is set."""

    def __init__(self) -> None:
        self.persisted: PersistentReservation | None = None
        self.saves = 0
        self.fails = False
        self.proceed = asyncio.Event()
        self.proceed.set()

    async def save(self, reservation: PersistentReservation | None) -> None:
        await self.proceed.wait()
        if self.fails:
            raise MediumFailure("the disk is full")
        self.saves += 1
        self.persisted = reservation


@pytest.fixture
def store():
    return Store()


@pytest.fixture
def pr(store):
    return Reservations(make_bench(reservation_store=store))


@pytest.mark.parametrize("action", [REGISTER, REGISTER_AND_IGNORE])
async def test_aptpl_persists_registrations_and_reservation(pr, store, action):
    assert await pr.out(action, NEXUS_A, KEY_A, aptpl=True) is GOOD
    await pr.reserve(WE)
    assert store.persisted is not None
    assert list(store.persisted.registrations) == [NEXUS_A] and store.persisted.holder == NEXUS_A
    assert (await pr.read(2)).hex(" ") == "00 08 1d c1 ea 01 00 00"  # PTPL_C, PTPL_A


async def test_state_is_persisted_without_aptpl_too(pr, store):
    """A deviation from SPC-4, for fence_mpath. PTPL_A still reports the bit, as table 207 defines it."""
    await pr.register(NEXUS_A)
    await pr.reserve(WE)
    assert store.persisted.holder == NEXUS_A and not store.persisted.aptpl
    assert (await pr.read(2)).hex(" ") == "00 08 1d c0 ea 01 00 00"
    await pr.out(CLEAR, NEXUS_A)
    assert store.persisted is None


async def test_aptpl_bit_of_the_last_registration_applies(pr, store):
    """SPC-4 6.16.3: only the service actions that register evaluate the APTPL bit."""
    await pr.out(REGISTER, NEXUS_A, KEY_A, aptpl=True)
    await pr.out(RESERVE, NEXUS_A, kind=WE)
    assert store.persisted.aptpl
    await pr.out(REGISTER, NEXUS_B, KEY_B, aptpl=False)
    assert not store.persisted.aptpl
    await pr.out(RELEASE, NEXUS_A, kind=WE, aptpl=True)
    assert not store.persisted.aptpl
    await pr.reserve(WE)
    assert await pr.move(NEXUS_A, NEXUS_C, aptpl=True) is GOOD
    assert store.persisted.aptpl and store.persisted.holder == NEXUS_C


async def test_aptpl_covers_earlier_registrations_and_later_changes(pr, store):
    await pr.register(NEXUS_A)
    await pr.out(REGISTER, NEXUS_B, KEY_B, aptpl=True)
    assert list(store.persisted.registrations) == [NEXUS_A, NEXUS_B]
    await pr.out(CLEAR, NEXUS_A)
    assert store.persisted is not None and not store.persisted.registrations


async def test_update_is_durable_before_it_takes_effect_or_returns_good(pr, store):
    await pr.out(REGISTER, NEXUS_A, KEY_A, aptpl=True)
    store.proceed.clear()
    result = asyncio.create_task(pr.out(RESERVE, NEXUS_A, kind=WE))
    await asyncio.sleep(0)
    assert not result.done() and not pr.bench.lu.reservation.is_reserved
    store.proceed.set()
    assert await result is GOOD and pr.bench.lu.reservation.is_reserved


async def test_update_that_cannot_be_persisted_is_not_applied(pr, store):
    await pr.out(REGISTER, NEXUS_A, KEY_A, aptpl=True)
    store.fails = True
    sense = await pr.out(RESERVE, NEXUS_A, kind=WE)
    assert (sense.sense_key, sense.asc_ascq) == (4, 0x4400)
    assert await pr.reservation() is None and not pr.bench.lu.reservation.is_reserved
    sense = await pr.out(REGISTER, NEXUS_B, KEY_B, aptpl=True)
    assert sense.sense_key == 4 and await pr.keys() == [KEY_A] and await pr.generation() == 1
    store.fails = False
    await pr.reserve(WE)


async def test_a_repeated_reserve_writes_nothing(pr, store):
    await pr.out(REGISTER, NEXUS_A, KEY_A, aptpl=True)
    await pr.reserve(WE_RO)
    saves = store.saves
    await pr.reserve(WE_RO)
    assert store.saves == saves


async def test_aptpl_is_rejected_without_a_reservation_store(bench):
    """SPC-4 6.16.3, 6.16.4: INVALID FIELD IN PARAMETER LIST; PTPL_C is 0."""
    pr = Reservations(bench)
    sense = await pr.refused(REGISTER, NEXUS_A, KEY_A, aptpl=True)
    assert (sense.sense_key, sense.asc_ascq, sense.field_pointer) == (5, 0x2600, 20)
    assert await pr.keys() == []
    await pr.register(NEXUS_A)
    await pr.reserve(WE)
    result = await pr.move(NEXUS_A, NEXUS_B, aptpl=True)
    assert isinstance(result, SenseData)
    assert (result.sense_key, result.asc_ascq, result.field_pointer) == (5, 0x2600, 17)
    assert await pr.reservation() == (KEY_A, WE)
