"""The PDU scanner for one direction: which PDUs it intercepts, and zero-copy forwarding of the others."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from initiator_shim.named_commands import build_command
from initiator_shim.relay.pdu_scan import InterceptRule, PduScanner
from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_codes import Opcode
from storage_model.standards.iscsi_pdu import DataInPdu, NopInPdu, R2TPdu, RejectPdu, ScsiCommandPdu, ScsiResponsePdu
from storage_model.standards.iscsi_stream import EncodablePdu, RawPdu, encode_pdu
from storage_model.volume import Buffer

LONGEST = 1 << 16
RESERVE = build_command("RESERVE(6)").cdb.ljust(16, b"\0")
READ = build_command("READ(10)", blocks=0).cdb.ljust(16, b"\0")
INTERESTS: dict[int, InterceptRule] = {
    Opcode.SCSI_COMMAND: InterceptRule.TAG_OR_OPERATION,
    Opcode.SCSI_RESPONSE: InterceptRule.TAG,
    Opcode.REJECT: InterceptRule.ALWAYS,
}


class Scanned:
    """A scanner in the full feature phase, with the bytes that it forwarded and the PDUs that it intercepted."""

    def __init__(self, *tags: int, digests: bool = False) -> None:
        self.scan = PduScanner(8192)
        self.digests = digests
        self.passed: list[Buffer] = []
        self.taken: list[RawPdu] = []
        self.scan.begin_full_feature_phase(
            INTERESTS, tags, (0x16,), header_digest=digests, data_digest=digests, max_data_segment_length=LONGEST
        )

    def wire(self, *pdus: EncodablePdu) -> bytes:
        return b"".join(b"".join(encode_pdu(pdu, self.digests, self.digests)) for pdu in pdus)

    def receive(self, data: Buffer) -> None:
        view = memoryview(data)
        position = 0
        while position < len(view):
            position, pdu = self.scan.advance(view, position, self.passed)
            self.taken += [pdu] if pdu is not None else []


def test_other_pdus_are_forwarded_as_one_view_without_copying() -> None:
    scanned = Scanned()
    received = memoryview(scanned.wire(DataInPdu(itt=1, data=b"abc"), R2TPdu(itt=2), ScsiResponsePdu(itt=3)))
    scanned.receive(received)
    (run,) = scanned.passed
    assert isinstance(run, memoryview) and run.obj is received.obj and run == received
    assert scanned.taken == []


def test_intercepted_pdu_is_removed_from_the_stream() -> None:
    scanned = Scanned(3)
    first = DataInPdu(itt=1, data=b"abc")
    last = ScsiResponsePdu(itt=4)
    scanned.receive(scanned.wire(first, ScsiResponsePdu(itt=3, data=b"\0\1s"), last))
    assert scanned.passed == [scanned.wire(first), scanned.wire(last)]
    assert [(pdu.itt, bytes(pdu.data)) for pdu in scanned.taken] == [(3, b"\0\1s")]


@pytest.mark.parametrize(
    ("pdu", "taken"),
    [
        (ScsiCommandPdu(itt=1, cdb=READ), False),
        (ScsiCommandPdu(itt=9, cdb=READ), True),  # matches by tag
        (ScsiCommandPdu(itt=1, cdb=RESERVE), True),  # matches by operation code
        (ScsiCommandPdu(itt=1, cdb=RESERVE, immediate=True), True),
        (ScsiCommandPdu(itt=1, cdb=RESERVE, ahs=bytes(8), data=b"d"), True),
        (ScsiResponsePdu(itt=1, exp_data_sn=0x16 << 24), False),  # 16h at the CDB's offset, but not in a command
        (ScsiResponsePdu(itt=9), True),
        (RejectPdu(reason=4), True),
        (NopInPdu(itt=9), False),
    ],
)
@pytest.mark.parametrize("digests", [False, True])
def test_pdu_is_intercepted_by_tag_operation_code_or_type(pdu: EncodablePdu, taken: bool, digests: bool) -> None:
    scanned = Scanned(9, digests=digests)
    scanned.receive(scanned.wire(pdu, NopInPdu()))
    assert [raw.encode_bhs() for raw in scanned.taken] == ([pdu.encode_bhs()] if taken else [])
    assert b"".join(scanned.passed) == (scanned.wire(NopInPdu()) if taken else scanned.wire(pdu, NopInPdu()))


def test_long_pdu_is_forwarded_before_it_is_complete() -> None:
    scanned = Scanned(9)
    wire = scanned.wire(DataInPdu(itt=1, data=bytes(LONGEST)), ScsiResponsePdu(itt=9))
    scanned.receive(wire[:1000])
    assert b"".join(scanned.passed) == wire[:1000]
    scanned.receive(wire[1000:])
    assert b"".join(scanned.passed) == wire[:-48]
    assert len(scanned.taken) == 1


def test_receive_buffer_can_be_reused_after_each_call() -> None:
    scanned = Scanned(9)
    memory = bytearray(1)
    for byte in scanned.wire(ScsiResponsePdu(itt=9, data=b"\0\2ab"), DataInPdu(itt=1, data=b"abcdefg")):
        memory[0] = byte
        scanned.receive(memory)
        scanned.passed[:] = [b"".join(scanned.passed)]  # copy, as a send does, before the buffer is reused
    assert bytes(scanned.taken[0].data) == b"\0\2ab"
    assert scanned.passed == [scanned.wire(DataInPdu(itt=1, data=b"abcdefg"))]


def test_digests_of_forwarded_pdus_are_not_checked() -> None:
    scanned = Scanned(digests=True)
    damaged = bytearray(scanned.wire(DataInPdu(itt=1, data=b"abc")))
    damaged[20] ^= 1  # in the header
    damaged[-1] ^= 1  # in the data digest
    scanned.receive(damaged)
    assert b"".join(scanned.passed) == damaged


def test_intercepted_pdu_with_a_bad_header_digest_raises() -> None:
    scanned = Scanned(digests=True)
    damaged = bytearray(scanned.wire(ScsiCommandPdu(cdb=RESERVE)))
    damaged[9] ^= 1
    with pytest.raises(RemoteProtocolError, match="header digest"):
        scanned.receive(damaged)
    assert (scanned.passed, scanned.taken) == ([], [])


@pytest.mark.parametrize("pdu", [DataInPdu(data=bytes(LONGEST + 1)), RejectPdu(data=bytes(LONGEST + 1))])
def test_oversized_segment_raises_after_earlier_pdus_are_forwarded(pdu: EncodablePdu) -> None:
    scanned = Scanned()
    with pytest.raises(RemoteProtocolError, match="65537 bytes"):
        scanned.receive(scanned.wire(NopInPdu(), pdu))
    assert b"".join(scanned.passed) == scanned.wire(NopInPdu())


def test_pdu_begun_during_login_is_intercepted_without_digests() -> None:
    scan = PduScanner(8192)
    passed: list[Buffer] = []
    early = b"".join(encode_pdu(NopInPdu(data=b"early")))
    position, pdu = scan.advance(memoryview(early[:50]), 0, passed)
    assert (position, pdu, passed) == (50, None, [])
    scan.begin_full_feature_phase(INTERESTS, (), header_digest=True, data_digest=True, max_data_segment_length=LONGEST)
    position, pdu = scan.advance(memoryview(early[50:]), 0, passed)
    assert pdu is not None and bytes(pdu.data) == b"early" and not pdu.data_digest_failed
    late = b"".join(encode_pdu(NopInPdu(data=b"late"), True, True))
    assert scan.advance(memoryview(late), 0, passed) == (len(late), None)
    assert passed == [late]


PDUS = st.one_of(
    st.builds(DataInPdu, itt=st.integers(1, 4), data=st.binary(max_size=70)),
    st.builds(ScsiResponsePdu, itt=st.integers(1, 4), data=st.binary(max_size=9)),
    st.builds(
        ScsiCommandPdu,
        itt=st.integers(1, 4),
        cdb=st.sampled_from([READ, RESERVE]),
        ahs=st.sampled_from([b"", bytes(4)]),
    ),
    st.builds(RejectPdu, data=st.binary(max_size=50)),
)


@given(pdus=st.lists(PDUS, max_size=8), cuts=st.lists(st.integers(0, 600), max_size=12), digests=st.booleans())
def test_result_does_not_depend_on_how_the_stream_is_split(
    pdus: list[EncodablePdu], cuts: list[int], digests: bool
) -> None:
    whole = Scanned(2, 3, digests=digests)
    cut = Scanned(2, 3, digests=digests)
    wire = whole.wire(*pdus)
    whole.receive(wire)
    for start, end in pairwise(sorted({0, *(min(offset, len(wire)) for offset in cuts), len(wire)})):
        cut.receive(wire[start:end])
    assert b"".join(cut.passed) == b"".join(whole.passed)
    assert cut.taken == whole.taken
    taken = b"".join(map(whole.wire, whole.taken))
    assert len(taken) + sum(map(len, whole.passed)) == len(wire)
