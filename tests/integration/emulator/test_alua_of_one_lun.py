"""The ALUA states that a test sets for one LUN."""

import pytest

from pairvol.testing import ArrayFactory, Device, IscsiArray, UserError
from storage_model.standards.scsi_target_port_groups import AccessState, decode_target_port_groups
from tests.support.fault_commands import read


@pytest.fixture
def array(iscsi_array_factory: ArrayFactory) -> IscsiArray:
    return iscsi_array_factory(["1M", "1M", "1M"], ports=2, record=False)  # with the fast path


def report_states(disk: Device) -> list[str]:
    data = disk.send("a3 0a 00000000 00000100 00 00", read=256).data
    return [str(group.state) for group in decode_target_port_groups(data)]


def request_state(disk: Device, group: int, state: AccessState) -> None:
    assert disk.send("a4 0a 00000000 00000008 00 00", write=bytes([0, 0, 0, 0, state, 0, 0, group])).is_good


def list_states(array: IscsiArray, port: int) -> list[str]:
    return [array.port(port).get_alua(lun=lun) for lun in range(3)]


def test_only_the_lun_announces_reports_and_enforces_its_state(array: IscsiArray) -> None:
    other = array.device(0)
    disk = array.device(1)
    array.port(1).set_alua("standby", lun=1)
    assert [read(disk).sense for _ in range(2)] == ["6/2A/06", "2/04/0B"]
    assert disk.send("03 00 00 00 12 00", read=18).data[12:14] == bytes([0x04, 0x0B])  # REQUEST SENSE
    assert report_states(disk) == ["standby", "active/optimized"]
    assert read(other).is_good and report_states(other) == ["active/optimized"] * 2


def test_lun_can_be_active_at_a_standby_port_until_the_port_is_set_again(array: IscsiArray) -> None:
    array.port(1).alua = "standby"
    array.port(1).set_alua("active/optimized", lun=1)
    disk = array.device(1)
    assert read(disk).is_good and read(array.device(0)).sense == "2/04/0B"
    array.port(1).alua = "standby"
    assert [read(disk).sense for _ in range(2)] == ["6/2A/06", "2/04/0B"]


def test_unchanged_state_has_no_unit_attention(array: IscsiArray) -> None:
    array.port(2).alua = "standby"
    disk = array.device(1)
    array.port(2).set_alua("standby", lun=1)
    array.port(2).set_alua("unavailable", lun=0)
    assert read(disk).is_good


def test_explicit_transition_affects_the_luns_that_share_their_states(array: IscsiArray) -> None:
    array.port(2).set_alua("standby", lun=1)
    request_state(array.device(0), 2, AccessState.UNAVAILABLE)
    assert list_states(array, 2) == ["unavailable", "standby", "unavailable"]
    request_state(array.device(1), 2, AccessState.ACTIVE_OPTIMIZED)
    assert list_states(array, 2) == ["unavailable", "active/optimized", "unavailable"]


def test_missing_lun_is_rejected(array: IscsiArray) -> None:
    with pytest.raises(UserError, match="no LUN 3"):
        array.port(1).set_alua("standby", lun=3)
