"""Logging of reservation changes, and of conflicts caused by a changed ISID or target port.

The host's administrator sees only a reserved disk, so the target logs the cause once.
"""

import logging

import pytest

from storage_model.nexus import ITNexus
from target.scsi.unit.reservations import MAX_LOGGED_NEXUSES
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B
from tests.conformance.scsi.persistent_reserve import (
    CONFLICT,
    KEY_A,
    NEXUS_A_OTHER_ISID,
    REGISTER,
    RESERVE,
    WE_RO,
    write_status,
)
from tests.conformance.scsi.target_ports import PORT_2_A, with_two_ports


@pytest.fixture
def warnings(caplog):
    caplog.set_level(logging.INFO, "pairvol.scsi")
    return lambda: [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


async def test_changed_isid_is_logged_once_until_the_reservation_changes(pr, warnings):
    await pr.register(NEXUS_A)
    await pr.reserve(WE_RO)
    for _ in range(3):
        assert await write_status(pr.bench, NEXUS_A_OTHER_ISID) is CONFLICT
    assert warnings() == [
        f"LUN 0: RESERVATION CONFLICT for {NEXUS_A_OTHER_ISID}: the same initiator is the holder or a registrant as"
        f" {NEXUS_A}; the changed ISID makes it a different I_T nexus, which must register separately"
    ]
    await pr.out(REGISTER, NEXUS_A, 5)
    await write_status(pr.bench, NEXUS_A_OTHER_ISID)
    assert len(warnings()) == 2


async def test_changed_isid_is_logged_for_pr_out_conflicts(pr, warnings):
    """A host logs in again and sends RESERVE with its previous key."""
    await pr.register(NEXUS_A)
    assert await pr.out(RESERVE, NEXUS_A_OTHER_ISID, key=KEY_A, kind=WE_RO) is CONFLICT
    assert len(warnings()) == 1 and "changed ISID" in warnings()[0]


async def test_changed_isid_is_logged_under_scsi2_reserve(pr, warnings):
    await pr.bench.good("16")
    assert await write_status(pr.bench, NEXUS_A_OTHER_ISID) is CONFLICT
    assert len(warnings()) == 1 and "changed ISID" in warnings()[0]


async def test_conflict_on_another_target_port_is_logged_as_such(pr, warnings):
    with_two_ports(pr.bench)
    await pr.register(NEXUS_A)
    await pr.reserve(WE_RO)
    assert await write_status(pr.bench, PORT_2_A) is CONFLICT
    assert len(warnings()) == 1 and "the different target port" in warnings()[0] and "ISID" not in warnings()[0]


async def test_conflict_of_another_initiator_logs_no_warning(pr, warnings):
    await pr.register(NEXUS_A)
    await pr.reserve(WE_RO)
    assert await write_status(pr.bench, NEXUS_B) is CONFLICT
    assert warnings() == []


async def test_warnings_for_many_isids_are_limited(pr, warnings):
    await pr.register(NEXUS_A)
    await pr.reserve(WE_RO)
    for number in range(MAX_LOGGED_NEXUSES + 50):
        nexus = ITNexus(NEXUS_A.initiator_name, (0x900000000000 + number).to_bytes(6, "big"))
        assert await write_status(pr.bench, nexus) is CONFLICT
    assert len(warnings()) == MAX_LOGGED_NEXUSES


async def test_every_reservation_change_is_logged(pr, caplog):
    caplog.set_level(logging.INFO, "pairvol.scsi")
    await pr.register(NEXUS_A)
    await pr.reserve(WE_RO)
    await pr.reserve(WE_RO)
    lines = [record.getMessage() for record in caplog.records]
    host = NEXUS_A.initiator_name
    kind = "write exclusive registrants only"
    rest = f"through ISID {NEXUS_A.isid.hex()}; the reservations are now: 1 registered"
    assert lines == [
        f"LUN 0: {host} registered key 0xa, {rest}, not reserved",
        f"LUN 0: {host} took the reservation ({kind}), {rest}, {kind} held by {NEXUS_A}",
    ]
