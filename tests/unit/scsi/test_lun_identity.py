"""What nexuses know of the units at their LUNs: bounded, and told to whoever keeps it."""

from storage_model.nexus import ITNexus
from target.scsi.unit import lun_identity
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.lun_identity import LunIdentities
from target.volumes.memory_volume import MemoryVolume

UNIT = LogicalUnit(3, MemoryVolume(1 << 20), UnitIdentity("old"))


def nexus(number: int) -> ITNexus:
    return ITNexus("iqn.2026-11.org.example:host", number.to_bytes(6))


def test_each_change_is_told_once() -> None:
    known, told = LunIdentities(), list[ITNexus]()
    known.on_change = told.append
    known.on_nexus_established(nexus(1))
    for _ in range(3):
        known.record_use(nexus(1), UNIT)
        known.record_inquiry(nexus(1), UNIT, 0x83)
    assert told == [nexus(1)] and list(known.get_wwids(nexus(1))) == [3]
    known.on_nexus_lost(nexus(1), logged_out=True)
    assert told == [nexus(1)] * 2 and not known.get_wwids(nexus(1))


def test_of_those_that_are_gone_the_oldest_make_room(monkeypatch) -> None:
    monkeypatch.setattr(lun_identity, "MAX_LOST_NEXUSES", 2)
    known = LunIdentities()
    for number in range(4):
        known.on_nexus_established(nexus(number))
        known.record_use(nexus(number), UNIT)
    for number in range(3):
        known.on_nexus_lost(nexus(number), logged_out=False)
    assert [bool(known.get_wwids(nexus(number))) for number in range(4)] == [False, True, True, True]


def test_who_has_found_nothing_takes_no_room() -> None:
    known = LunIdentities()
    known.on_nexus_established(nexus(1))
    known.on_nexus_lost(nexus(1), logged_out=False)
    assert not known.get_wwids(nexus(1)) and not known._lost
