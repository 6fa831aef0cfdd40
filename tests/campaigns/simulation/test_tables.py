"""The simulator's checker of persistent reservations, across a forced takeover."""

import pytest

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.replicated import ReservationRecord, ReservationUpdate
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.tables import Tables

KEY = 7


@pytest.mark.parametrize("has_reached_survivor", [False, True])
@pytest.mark.parametrize("is_listed", [False, True])
def test_forced_takeover_keeps_exactly_the_keys_of_the_survivor(has_reached_survivor: bool, is_listed: bool) -> None:
    journal = Journal()
    tables = Tables(journal, ("a", "b"), ("data",), writes_alone=lambda pair, serial: True)
    parameters = BasicParameters(0, KEY).encode()
    register = PrOutRequest(ITNexus("host", bytes(6)), 1, PrOutAction.REGISTER, parameter_list=parameters)
    change = tables.begin_request("data", "a", register).change(PersistentReservation())
    assert change is not None
    for serial in ("a", "b") if has_reached_survivor else ("a",):
        tables.saved(serial, "data", ReservationRecord(ReservationUpdate(1, 1, change.state)))

    takeover = PairEpoch(2, "b", PairState.PSUE, superseded="a")
    tables.decided("data", PairEpoch(1, "a", PairState.PSUS), takeover)
    tables.decided("data", takeover, PairEpoch(3, "b", PairState.COPY))
    assert not journal.violations

    tables.read_keys("data", "a", begin=1.0, generation=1, keys=[KEY] if is_listed else [])
    assert bool(journal.violations) is (is_listed != has_reached_survivor)
