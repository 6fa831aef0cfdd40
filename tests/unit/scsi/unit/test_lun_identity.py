"""The table of WWIDs that each I_T nexus has seen at its LUNs: change notifications and size limit."""

from storage_model.nexus import ITNexus
from target.scsi.unit import lun_identity
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.lun_identity import LunIdentities
from target.volumes.memory_volume import MemoryVolume

UNIT = LogicalUnit(3, MemoryVolume(1 << 20), UnitIdentity("old"))


def nexus(number: int) -> ITNexus:
    return ITNexus("iqn.2026-11.org.example:host", number.to_bytes(6))


def test_each_change_is_reported_once() -> None:
    identities = LunIdentities()
    changes: list[ITNexus] = []
    identities.on_change = changes.append
    identities.on_nexus_established(nexus(1))
    for _ in range(3):
        identities.record_use(nexus(1), UNIT)
        identities.record_inquiry(nexus(1), UNIT, 0x83)
    assert changes == [nexus(1)] and list(identities.get_wwids(nexus(1))) == [3]
    identities.on_nexus_lost(nexus(1), logged_out=True)
    assert changes == [nexus(1)] * 2 and not identities.get_wwids(nexus(1))


def test_oldest_lost_nexus_is_evicted_at_the_limit(monkeypatch) -> None:
    monkeypatch.setattr(lun_identity, "MAX_LOST_NEXUSES", 2)
    identities = LunIdentities()
    for number in range(4):
        identities.on_nexus_established(nexus(number))
        identities.record_use(nexus(number), UNIT)
    for number in range(3):
        identities.on_nexus_lost(nexus(number), logged_out=False)
    assert [bool(identities.get_wwids(nexus(number))) for number in range(4)] == [False, True, True, True]


def test_lost_nexus_that_used_no_lun_is_not_stored() -> None:
    identities = LunIdentities()
    identities.on_nexus_established(nexus(1))
    identities.on_nexus_lost(nexus(1), logged_out=False)
    assert not identities.get_wwids(nexus(1)) and not identities._lost
