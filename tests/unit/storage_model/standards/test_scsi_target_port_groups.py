"""The codecs of REPORT and SET TARGET PORT GROUPS."""

import pytest

from storage_model.standards.scsi_target_port_groups import (
    AccessState,
    StatusCode,
    TargetPortGroup,
    decode_set_descriptors,
    decode_target_port_groups,
    encode_target_port_groups,
    parse_access_state,
    set_target_port_groups,
)

GROUPS = [
    TargetPortGroup(1, AccessState.ACTIVE_OPTIMIZED, (1, 2), StatusCode.ALTERED_BY_COMMAND, preferred=True),
    TargetPortGroup(0xFFFF, AccessState.UNAVAILABLE, ()),
]


@pytest.mark.parametrize("extended", [False, True])
def test_groups_round_trip(extended: bool) -> None:
    data = encode_target_port_groups(GROUPS, extended_header=extended)
    assert int.from_bytes(data[:4]) == len(data) - 4
    assert decode_target_port_groups(data, extended_header=extended) == GROUPS


@pytest.mark.parametrize("length", [0, 3, 4, 5, 11, 19, 20, 27])
def test_truncated_data_is_rejected(length: int) -> None:
    with pytest.raises(ValueError, match="TARGET PORT GROUPS data is truncated") as caught:
        decode_target_port_groups(encode_target_port_groups(GROUPS)[:length])
    assert "\n" not in str(caught.value), "the error must fit one log line"


def test_set_descriptors_round_trip() -> None:
    states = {1: AccessState.STANDBY, 0x1234: AccessState.ACTIVE_NON_OPTIMIZED}
    assert set_target_port_groups(states) == bytes.fromhex("00000000 02 00 0001 01 00 1234")
    assert dict(decode_set_descriptors(set_target_port_groups(states))) == states
    assert decode_set_descriptors(b"") == decode_set_descriptors(bytes(7)) == []


def test_only_settable_access_states_are_parsed() -> None:
    assert parse_access_state("active/non-optimized") is AccessState.ACTIVE_NON_OPTIMIZED
    assert parse_access_state("transitioning") is None and parse_access_state("offline") is None
