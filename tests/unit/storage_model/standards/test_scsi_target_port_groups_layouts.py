"""The layouts of target port groups, against parameter data that sg3_utils 1.46 sends or decodes."""

from storage_model.standards import scsi_target_port_groups as alua
from storage_model.standards.scsi_target_port_groups import AccessState, StatusCode, TargetPortGroup


def test_groups_are_where_sg_rtpg_reads_them() -> None:
    """_HEADER and _GROUP."""
    groups = [
        TargetPortGroup(0x0102, AccessState.STANDBY, (0x1112, 0x2122), StatusCode.ALTERED_BY_COMMAND, preferred=True),
        TargetPortGroup(0x0304, AccessState.TRANSITIONING, (0x3132,), StatusCode.ALTERED_IMPLICITLY),
    ]
    data = bytes.fromhex("0000001c  82 0f 0102 00 01 00 02 00001112 00002122  0f 8f 0304 00 02 00 01 00003132")
    assert alua.encode_target_port_groups(groups) == data
    assert alua.decode_target_port_groups(data) == groups


def test_extended_header_is_where_sg_rtpg_reads_it() -> None:
    """_EXTENSION: ``sg_rtpg --extended``."""
    groups = [TargetPortGroup(0x0102, AccessState.ACTIVE_NON_OPTIMIZED, (0x1112,))]
    data = bytes.fromhex("00000010 10 00 0000  01 0f 0102 00 00 00 01 00001112")
    assert alua.encode_target_port_groups(groups, extended_header=True) == data
    assert alua.decode_target_port_groups(data, extended_header=True) == groups


def test_new_states_are_what_sg_stpg_sends() -> None:
    """_SET_DESCRIPTOR: ``sg_stpg --tp=0x102,0x304 --state=s,an``."""
    states = {0x0102: AccessState.STANDBY, 0x0304: AccessState.ACTIVE_NON_OPTIMIZED}
    data = bytes.fromhex("00000000  02 00 0102  01 00 0304")
    assert alua.set_target_port_groups(states) == data
    assert dict(alua.decode_set_descriptors(data)) == states
