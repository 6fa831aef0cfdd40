"""The relay forwards CHAP text unchanged, however it is split across PDUs (RFC 7143 §6.2)."""

from collections.abc import Sequence
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from initiator_shim.relay.relay import Relay
from storage_model.standards.iscsi_codes import Stage
from storage_model.standards.iscsi_pdu import LoginRequestPdu, LoginResponsePdu, decode_pdu
from storage_model.standards.iscsi_stream import PduStream, encode_pdu
from storage_model.standards.iscsi_text import format_text
from storage_model.volume import Buffer

NAMES = {"InitiatorName": "iqn.2026-11.org.example:host", "TargetName": "iqn.2026-11.org.example:t"}
CHALLENGE = {"CHAP_A": "7", "CHAP_I": "255", "CHAP_C": "0x" + bytes(range(256)).hex() * 4}
PROOF = {"CHAP_N": "joe = user", "CHAP_R": "0bQUJDREVG", "CHAP_I": "0", "CHAP_C": "0X" + "Ab" * 1024}


class RelayedLogin:
    """A relay during login. Each method sends text from one side and returns the text that reaches the other side."""

    def __init__(self) -> None:
        self.relay = Relay("127.0.0.1:3261")
        self.relay.set_array_address("127.0.0.1:3260")
        self._at_array = PduStream(1 << 20)
        self._at_host = PduStream(1 << 20)
        self.from_host(format_text({**NAMES, "AuthMethod": "CHAP"}))

    def from_host(self, text: bytes, cont: bool = False) -> bytes:
        request = LoginRequestPdu(csg=Stage.SECURITY_NEGOTIATION, cont=cont, data=text)
        self.relay.receive_from_host(b"".join(bytes(part) for part in encode_pdu(request)))
        self.from_array(b"")  # a host must wait for this before its next request
        return _text(self._at_array, self.relay.data_to_array())

    def from_array(self, text: bytes, cont: bool = False) -> bytes:
        response = LoginResponsePdu(csg=Stage.SECURITY_NEGOTIATION, cont=cont, data=text)
        self.relay.receive_from_array(b"".join(bytes(part) for part in encode_pdu(response)))
        return _text(self._at_host, self.relay.data_to_host())


def _text(stream: PduStream, buffers: Sequence[Buffer]) -> bytes:
    (pdu,) = [decode_pdu(raw) for raw in stream.receive_data(b"".join(buffers))]
    assert isinstance(pdu, LoginRequestPdu | LoginResponsePdu)
    return bytes(pdu.data)


def test_mutual_chap_exchange_passes_unchanged() -> None:
    login = RelayedLogin()
    for text in (format_text({"CHAP_A": "8,7,6,5"}), format_text(PROOF)):
        assert login.from_host(text) == text
    for text in (format_text(CHALLENGE), format_text({"CHAP_N": "array", "CHAP_R": "0x" + "0F" * 32})):
        assert login.from_array(text) == text
    assert login.relay.chap_user == "joe = user", "the host's, not the array's"


@given(cuts=st.lists(st.integers(1, 2200), max_size=4), host=st.booleans())
def test_text_split_at_any_offset_passes_unchanged(cuts: list[int], host: bool) -> None:
    login = RelayedLogin()
    text = format_text(PROOF if host else CHALLENGE)
    send = login.from_host if host else login.from_array
    bounds = sorted({0, *(cut for cut in cuts if cut < len(text)), len(text)})
    pieces = [text[start:end] for start, end in pairwise(bounds)]
    passed = b"".join(send(piece, cont=number < len(pieces) - 1) for number, piece in enumerate(pieces))
    assert passed == text


@pytest.mark.parametrize("text", [b"CHAP_R=0x\0", b"CHAP_C=\0", b"CHAP_N=\xff\xfe\0", b"CHAP_R=0x00", b"CHAP_A\0"])
def test_malformed_chap_text_is_forwarded_to_the_array(text: bytes) -> None:
    assert RelayedLogin().from_host(text) == text
