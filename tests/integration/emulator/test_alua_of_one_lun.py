"""The ALUA states that a test sets for one LUN."""

import pytest

from pairvol.testing import ArrayFactory, Device, IscsiArray, UserError
from storage_model.standards.scsi_target_port_groups import AccessState

pytestmark = pytest.mark.sample("none")


@pytest.fixture
def array(iscsi_array_factory: ArrayFactory) -> IscsiArray:
    return iscsi_array_factory(["1M", "1M", "1M"], ports=2, record=False)  # with the fast path


def report_states(disk: Device) -> list[str]:
    return [str(group.state) for group in disk.report_target_port_groups()]


def list_states(array: IscsiArray, port: int) -> list[str]:
    return [array.port(port).get_alua(lun=lun) for lun in range(3)]


def test_only_the_lun_announces_reports_and_enforces_its_state(array: IscsiArray) -> None:
    other = array.device(0)
    disk = array.device(1)
    array.port(1).set_alua("standby", lun=1)
    assert [disk.send("READ(10)").sense for _ in range(2)] == ["6/2A/06", "2/04/0B"]
    assert disk.request_sense() == "standby"
    assert report_states(disk) == ["standby", "active/optimized"]
    assert other.send("READ(10)").is_good and report_states(other) == ["active/optimized"] * 2


def test_lun_can_be_active_at_a_standby_port_until_the_port_is_set_again(array: IscsiArray) -> None:
    array.port(1).alua = "standby"
    array.port(1).set_alua("active/optimized", lun=1)
    disk = array.device(1)
    assert disk.send("READ(10)").is_good and array.device(0).send("READ(10)").sense == "2/04/0B"
    array.port(1).alua = "standby"
    assert [disk.send("READ(10)").sense for _ in range(2)] == ["6/2A/06", "2/04/0B"]


def test_unchanged_state_has_no_unit_attention(array: IscsiArray) -> None:
    array.port(2).alua = "standby"
    disk = array.device(1)
    array.port(2).set_alua("standby", lun=1)
    array.port(2).set_alua("unavailable", lun=0)
    assert disk.send("READ(10)").is_good


def test_explicit_transition_affects_the_luns_that_share_their_states(array: IscsiArray) -> None:
    array.port(2).set_alua("standby", lun=1)
    array.device(0).set_target_port_groups({2: AccessState.UNAVAILABLE})
    assert list_states(array, 2) == ["unavailable", "standby", "unavailable"]
    array.device(1).set_target_port_groups({2: AccessState.ACTIVE_OPTIMIZED})
    assert list_states(array, 2) == ["unavailable", "active/optimized", "unavailable"]


def test_missing_lun_is_rejected(array: IscsiArray) -> None:
    with pytest.raises(UserError, match="no LUN 3"):
        array.port(1).set_alua("standby", lun=3)
