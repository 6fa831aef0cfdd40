"""Data-Out of one command: every combination of negotiated parameters, and protocol errors."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_pdu import RESERVED_TAG, DataOutPdu, R2TPdu
from target.iscsi.session import SessionParameters
from target.iscsi.write_transfer import (
    INCORRECT_AMOUNT_OF_DATA,
    PROTOCOL_SERVICE_CRC_ERROR,
    TRANSFER_TOO_LONG,
    UNEXPECTED_UNSOLICITED_DATA,
    WriteTransfer,
)

pytestmark = pytest.mark.sample("one case")

LIMIT = 1 << 20


def parameters(**changes: object) -> SessionParameters:
    values: dict[str, object] = {
        "initial_r2t": False,
        "immediate_data": True,
        "first_burst_length": 1000,
        "max_burst_length": 2000,
        "max_outstanding_r2t": 1,
    }
    return SessionParameters(**{**values, **changes})  # type: ignore[arg-type]


def solicit(transfer: WriteTransfer, ttt: int = 1) -> R2TPdu:
    return transfer.next_r2t(ttt, 5, bytes(8), 0, 0, 0)


def pieces(start: int, end: int, size: int, ttt: int, source: bytes) -> list[DataOutPdu]:
    offsets = range(start, end, size)
    return [
        DataOutPdu(
            final=offset + size >= end,
            ttt=ttt,
            data_sn=number,
            buffer_offset=offset,
            data=source[offset : min(offset + size, end)],
        )
        for number, offset in enumerate(offsets)
    ]


@given(
    st.booleans(),
    st.booleans(),
    st.integers(1, 9000),
    st.integers(1, 1500),
    st.integers(512, 3000),
    st.integers(512, 3000),
    st.integers(1, 4),
)
def test_every_combination_collects_all_bytes(
    initial_r2t: bool, immediate_data: bool, length: int, segment: int, first: int, burst: int, outstanding: int
) -> None:
    agreed = parameters(
        initial_r2t=initial_r2t,
        immediate_data=immediate_data,
        first_burst_length=min(first, burst),
        max_burst_length=burst,
        max_outstanding_r2t=outstanding,
    )
    source = bytes(index * 7 & 0xFF for index in range(length))
    unsolicited = min(length, agreed.first_burst_length)
    immediate = min(unsolicited, segment) if immediate_data else 0
    final = initial_r2t or immediate == unsolicited
    transfer = WriteTransfer(length, agreed, memoryview(source)[:immediate], final, LIMIT)
    if not final:
        assert not transfer.needs_r2t
        for pdu in pieces(immediate, unsolicited, segment, RESERVED_TAG, source):
            transfer.receive(pdu)
    ttt = 0
    while not transfer.is_done:
        r2ts = []
        while transfer.needs_r2t:
            ttt += 1
            r2ts.append(solicit(transfer, ttt))
        assert 1 <= len(r2ts) <= outstanding
        for r2t in r2ts:
            assert r2t.desired_data_transfer_length <= burst
            end = r2t.buffer_offset + r2t.desired_data_transfer_length
            for pdu in pieces(r2t.buffer_offset, end, segment, r2t.ttt, source):
                transfer.receive(pdu)
    assert transfer.failure is None and bytes(transfer.data) == source


def test_r2t_numbers_count_up() -> None:
    transfer = WriteTransfer(5000, parameters(initial_r2t=True, max_outstanding_r2t=3), b"", True, LIMIT)
    r2ts = [solicit(transfer, ttt) for ttt in (1, 2, 3)]
    assert [(r2t.r2t_sn, r2t.buffer_offset, r2t.desired_data_transfer_length) for r2t in r2ts] == [
        (0, 0, 2000),
        (1, 2000, 2000),
        (2, 4000, 1000),
    ]
    assert not transfer.needs_r2t


@pytest.mark.parametrize(
    ("changes", "immediate", "final", "failure"),
    [
        ({"immediate_data": False}, 10, True, UNEXPECTED_UNSOLICITED_DATA),
        ({"initial_r2t": True}, 0, False, UNEXPECTED_UNSOLICITED_DATA),
        ({}, 1001, True, INCORRECT_AMOUNT_OF_DATA),
    ],
)
def test_unexpected_unsolicited_data_fails_the_command(
    changes: dict[str, object], immediate: int, final: bool, failure: tuple[int, int]
) -> None:
    transfer = WriteTransfer(3000, parameters(**changes), bytes(immediate), final, LIMIT)
    assert transfer.failure == failure and not transfer.needs_r2t
    assert transfer.is_done is final
    if not final:  # the status is held until the F bit arrives
        transfer.receive(DataOutPdu(data=bytes(10)))
        assert transfer.is_done


@pytest.mark.parametrize(
    ("change", "failure"),
    [
        ({"data_sn": 1}, PROTOCOL_SERVICE_CRC_ERROR),
        ({"buffer_offset": 4}, INCORRECT_AMOUNT_OF_DATA),
        ({"data": bytes(2001)}, INCORRECT_AMOUNT_OF_DATA),
        ({"data": bytes(1999)}, INCORRECT_AMOUNT_OF_DATA),
    ],
)
def test_wrong_data_out_fails_the_command_at_its_final_bit(change: dict[str, object], failure: tuple[int, int]) -> None:
    transfer = WriteTransfer(3000, parameters(initial_r2t=True), b"", True, LIMIT)
    solicit(transfer)
    values: dict[str, object] = {"ttt": 1, "data": bytes(2000), **change}
    transfer.receive(DataOutPdu(**values))  # type: ignore[arg-type]
    assert transfer.is_done and transfer.failure == failure and not transfer.needs_r2t


def test_damaged_data_waits_for_the_final_bit() -> None:
    transfer = WriteTransfer(2000, parameters(initial_r2t=True), b"", True, LIMIT)
    solicit(transfer)
    transfer.receive(DataOutPdu(ttt=1, final=False, data=bytes(1000)), damaged=True)
    assert not transfer.is_done
    transfer.receive(DataOutPdu(ttt=1, data_sn=1, buffer_offset=1000, data=bytes(1000)))
    assert transfer.is_done and transfer.failure == PROTOCOL_SERVICE_CRC_ERROR


def test_unknown_or_out_of_order_transfer_tag_is_a_protocol_error() -> None:
    transfer = WriteTransfer(4000, parameters(initial_r2t=True, max_outstanding_r2t=2), b"", True, LIMIT)
    solicit(transfer, 1)
    solicit(transfer, 2)
    for ttt in (2, 3, RESERVED_TAG):
        with pytest.raises(RemoteProtocolError):
            transfer.receive(DataOutPdu(ttt=ttt, data=bytes(10)))
    assert transfer.failure is None


def test_short_first_burst_fails_only_if_transfer_exceeds_first_burst_length() -> None:
    whole = WriteTransfer(900, parameters(), b"", False, LIMIT)
    whole.receive(DataOutPdu(data=bytes(500)))  # the transfer fits in the first burst, so an R2T requests the rest
    assert whole.failure is None and solicit(whole).buffer_offset == 500
    cut = WriteTransfer(3000, parameters(), b"", False, LIMIT)
    cut.receive(DataOutPdu(data=bytes(500)))
    assert cut.failure == INCORRECT_AMOUNT_OF_DATA


def test_transfer_over_the_limit_fails() -> None:
    transfer = WriteTransfer(LIMIT + 1, parameters(), b"", True, LIMIT)
    assert transfer.is_done and transfer.failure == TRANSFER_TOO_LONG


def test_immediate_data_alone_is_not_copied() -> None:
    data = memoryview(bytes(512))
    transfer = WriteTransfer(512, parameters(), data, True, LIMIT)
    assert transfer.data is data


def test_data_received_into_the_transfer_buffer_is_not_copied() -> None:
    transfer = WriteTransfer(3000, parameters(initial_r2t=True), b"", True, LIMIT)
    transfer.is_buffer_reserved = True
    r2t = solicit(transfer)
    buffer = transfer.find_buffer(r2t.ttt, 0, 0, 2000)
    assert buffer is not None and len(buffer) == 2000
    buffer[:] = b"a" * 2000
    transfer.receive(DataOutPdu(final=True, itt=1, ttt=r2t.ttt, data=buffer.toreadonly()))
    r2t = solicit(transfer, 2)
    transfer.receive(DataOutPdu(final=True, itt=1, ttt=r2t.ttt, buffer_offset=2000, data=b"b" * 1000))
    assert transfer.failure is None and bytes(transfer.data) == b"a" * 2000 + b"b" * 1000
    assert isinstance(transfer.data, bytearray) and buffer.obj is transfer.data


@pytest.mark.parametrize(
    ("ttt", "data_sn", "offset", "length"),
    [(2, 0, 0, 10), (1, 1, 0, 10), (1, 0, 4, 10), (1, 0, 0, 2001), (RESERVED_TAG, 0, 0, 10)],
    ids=["other tag", "other DataSN", "other offset", "beyond the burst", "unsolicited"],
)
def test_unexpected_data_out_gets_no_buffer(ttt: int, data_sn: int, offset: int, length: int) -> None:
    transfer = WriteTransfer(3000, parameters(initial_r2t=True), b"", True, LIMIT)
    transfer.is_buffer_reserved = True
    solicit(transfer)
    assert transfer.find_buffer(1, 0, 0, 2000) is not None
    assert transfer.find_buffer(ttt, data_sn, offset, length) is None
