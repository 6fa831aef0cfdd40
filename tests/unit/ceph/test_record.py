"""The stored form of the gateway record."""

from dataclasses import replace

import pytest

from storage_model.nexus import ITNexus
from storage_model.protocol.unit_frames import UnitParameters
from storage_model.reservations.persistent import PersistentReservation, Registration
from target.ceph.record import GatewayMember, GatewayRecord
from target.scsi.unit.sanitize_state import EraseMethod, MediumOperation


def test_record_round_trips() -> None:
    record = GatewayRecord(
        members={"client": GatewayMember("30095", [1], {"write_protected": False, "physical": 512})},
        parameters=UnitParameters({8: b"page"}, True),
        operation=MediumOperation(EraseMethod.FORMAT, 512),
    ).with_reservation(PersistentReservation({ITNexus("iqn.a", bytes(6)): Registration(5)}))
    assert GatewayRecord.decode(record.encode().encode()) == record


def test_damaged_record_is_distinguished_from_one_of_another_version() -> None:
    with pytest.raises(ValueError, match="it is damaged"):
        GatewayRecord.decode('{"format": 2}')
    for text in ('{"format": 1, "table": ""}', replace(GatewayRecord(), format=3).encode()):
        with pytest.raises(ValueError, match="another version"):
            GatewayRecord.decode(text)
