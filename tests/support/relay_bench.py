"""Login PDUs and a test bench for the shim's relay."""

from dataclasses import dataclass, field

from initiator_shim.named_commands import build_command
from initiator_shim.relay.relay import Event, Relay
from storage_model.standards.iscsi_codes import Stage
from storage_model.standards.iscsi_pdu import (
    LoginRequestPdu,
    LoginResponsePdu,
)
from storage_model.standards.iscsi_stream import EncodablePdu, PduStream, RawPdu, encode_pdu
from storage_model.standards.iscsi_text import format_text

HOST_NAME = "iqn.2026-11.org.example:host"
TARGET = "iqn.2026-11.org.example:array"
ISID = bytes.fromhex("800102030405")
SHIM = "127.0.0.1:3261"
ARRAY = "10.0.0.1:3260"
RESERVE_6 = build_command("RESERVE(6)").cdb.ljust(16, b"\0")


def wire(*pdus: EncodablePdu) -> bytes:
    return b"".join(b"".join(encode_pdu(pdu)) for pdu in pdus)


@dataclass
class Bench:
    """A relay with a simulated host and array; ``digests`` is whether both use digests after login."""

    relay: Relay = field(default_factory=lambda: Relay(SHIM))
    digests: bool = False
    events: list[Event] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.relay.set_array_address(ARRAY)
        self._host_stream = PduStream(1 << 20)
        self._array_stream = PduStream(1 << 20)

    def wire(self, pdu: EncodablePdu) -> bytes:
        return b"".join(encode_pdu(pdu, self.digests, self.digests))

    def host_sends(self, *pdus: EncodablePdu) -> list[RawPdu]:
        """Send PDUs from the host and return those that reach the array."""
        self.events += self.relay.receive_from_host(b"".join(map(self.wire, pdus)))
        return self._array_stream.receive_data(b"".join(self.relay.data_to_array()))

    def array_sends(self, *pdus: EncodablePdu) -> list[RawPdu]:
        """Send PDUs from the array and return those that reach the host."""
        self.events += self.relay.receive_from_array(b"".join(map(self.wire, pdus)))
        return self.host_receives()

    def host_receives(self) -> list[RawPdu]:
        return self._host_stream.receive_data(b"".join(self.relay.data_to_host()))

    def decide(self, itt: int, won: bool) -> list[RawPdu]:
        self.events += self.relay.release_arbitrated(itt, won)
        return self.host_receives()

    def log_in(self, offer: dict[str, str] | None = None, answer: dict[str, str] | None = None) -> None:
        names = {"InitiatorName": HOST_NAME, "TargetName": TARGET, "SessionType": "Normal"}
        self.host_sends(login_request(names | (offer or {})))
        self.array_sends(login_response({"TargetPortalGroupTag": "1"} | (answer or {})))
        self.events.clear()

    def use_digests(self) -> None:
        self.digests = True
        for stream in (self._host_stream, self._array_stream):
            stream.header_digest = stream.data_digest = True


def login_request(pairs: dict[str, str], **changes: object) -> LoginRequestPdu:
    fields: dict[str, object] = {
        "transit": True,
        "csg": Stage.LOGIN_OPERATIONAL_NEGOTIATION,
        "nsg": Stage.FULL_FEATURE_PHASE,
        "isid": ISID,
        "itt": 1,
        "data": format_text(pairs),
    }
    return LoginRequestPdu(**{**fields, **changes})  # type: ignore[arg-type]


def login_response(pairs: dict[str, str], **changes: object) -> LoginResponsePdu:
    fields: dict[str, object] = {
        "transit": True,
        "csg": Stage.LOGIN_OPERATIONAL_NEGOTIATION,
        "nsg": Stage.FULL_FEATURE_PHASE,
        "isid": ISID,
        "tsih": 1,
        "itt": 1,
        "exp_cmd_sn": 1,
        "max_cmd_sn": 32,
        "data": format_text(pairs),
    }
    return LoginResponsePdu(**{**fields, **changes})  # type: ignore[arg-type]
