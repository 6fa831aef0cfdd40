"""The reservations under which a standby counts as fenced from only a part of its group."""

import pytest

from storage_model.nexus import ANY_ISID, ITNexus
from storage_model.reservations.persistent import PersistentReservation, Registration, ReservationType
from target.health.fencing import list_unfenced_luns

OWNER = ITNexus("iqn.a:node1", ANY_ISID)
STANDBY = ITNexus("iqn.a:node2", ANY_ISID)
OWNER_KEY = {OWNER: Registration(1)}
BOTH_KEYS = {**OWNER_KEY, STANDBY: Registration(2)}

UNRESERVED = PersistentReservation()
REGISTERED = PersistentReservation(OWNER_KEY)
FENCED = PersistentReservation(OWNER_KEY, ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS)
SHARED = PersistentReservation(BOTH_KEYS, ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS)
EXCLUSIVE = PersistentReservation(BOTH_KEYS, ReservationType.WRITE_EXCLUSIVE, OWNER)


@pytest.mark.parametrize("second", [UNRESERVED, REGISTERED, SHARED], ids=str)
def test_writable_volume_beside_a_fenced_one_is_listed(second: PersistentReservation) -> None:
    assert list_unfenced_luns(STANDBY.initiator_name, {1: FENCED, 2: second}) == [2]


@pytest.mark.parametrize(
    ("first", "second"), [(UNRESERVED, UNRESERVED), (SHARED, UNRESERVED), (FENCED, EXCLUSIVE)], ids=str
)
def test_host_that_is_fenced_everywhere_or_nowhere_has_no_unfenced_volume(
    first: PersistentReservation, second: PersistentReservation
) -> None:
    assert list_unfenced_luns(STANDBY.initiator_name, {1: first, 2: second}) == []
