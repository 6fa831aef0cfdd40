"""The exchange of target port group states between the arrays of a pair."""

import pytest

from storage_model.errors import RemoteProtocolError
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_target_port_groups import AccessState, StatusCode
from target.replication.control.alua_sync import AluaSync
from target.scsi.unit.alua import TargetPortGroups

pytestmark = pytest.mark.sample("one case")


class Array:
    """One array, whose frames are delivered to its peer synchronously."""

    def __init__(self, *groups: int) -> None:
        self.own = TargetPortGroups(groups)
        self.other = TargetPortGroups(())
        self.exchange = AluaSync(self.own, self.other, self.send)
        self.peer: Array
        self.sent = 0

    def send(self, frame: Frame) -> None:
        assert frame.type is FrameType.PORT_GROUPS
        self.sent += 1
        self.peer.exchange.receive(frame)


def connect(first: Array, second: Array) -> tuple[Array, Array]:
    first.peer, second.peer = second, first
    for array in (first, second):
        array.exchange.send_states()
    return first, second


def test_peer_receives_initial_states_and_changes() -> None:
    a, b = connect(Array(1), Array(2, 3))
    assert (a.other.numbers, b.other.numbers) == ((2, 3), (1,))
    b.own.change({3: AccessState.STANDBY}, StatusCode.ALTERED_BY_COMMAND)
    assert a.other.state(3) is AccessState.STANDBY
    sent = b.sent
    b.own.change({3: AccessState.STANDBY}, StatusCode.ALTERED_BY_COMMAND)
    assert b.sent == sent


def test_duplicate_group_number_is_logged_once_per_array(caplog: pytest.LogCaptureFixture) -> None:
    connect(Array(1, 2), Array(3))
    assert not caplog.records
    a, b = connect(Array(1, 2), Array(2, 3))
    a.exchange.send_states()
    b.exchange.send_states()
    assert len(caplog.records) == 2, "one at each array"
    assert "both arrays have a portal group 2:" in caplog.text and "portal_groups.tag" in caplog.text


@pytest.mark.parametrize("payload", [b"", b"{}", bytes.fromhex("0000000c 00 0f 0001"), bytes(1 << 16) + b"\1"])
def test_malformed_payload_raises_protocol_error(payload: bytes) -> None:
    array = Array(1)
    if payload[:1] == b"\0" and len(payload) > 8:
        payload = (len(payload) - 4).to_bytes(4, "big") + payload[4:]
    with pytest.raises(RemoteProtocolError):
        array.exchange.receive(Frame(FrameType.PORT_GROUPS, payload=payload))
