"""Responses never exceed the requested length. Overlong responses have crashed open-iscsi and QEMU.

Parameter data is truncated to ALLOCATION LENGTH for every command that has one (SPC-4 4.2.5.6). Data-In PDUs fit the
initiator's MaxRecvDataSegmentLength. A Reject identifies its request (RFC 7143 §11.17).
"""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from initiator_shim.named_commands import build_command
from storage_model.standards.iscsi_pdu import DataInPdu, RejectPdu, ScsiCommandPdu, SnackRequestPdu
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.unit.command_row import DataDirection
from tests.conformance.scsi.bench import Bench, make_bench
from tests.support.array_process import ArrayProcess, running_array
from tests.support.cdbs import read_cdb
from tests.support.raw_initiator import RawInitiator

FIELDS = {
    # (operation code, service action or None): offset, width and minimum of ALLOCATION LENGTH.
    (0x03, None): (4, 1, 0),
    (0x12, None): (3, 2, 0),
    (0x1A, None): (4, 1, 0),
    (0x37, None): (7, 2, 0),
    (0x3C, None): (6, 3, 0),
    (0x4D, None): (7, 2, 0),
    (0x5A, None): (7, 2, 0),
    (0x5E, 0x00): (7, 2, 0),
    (0x5E, 0x01): (7, 2, 0),
    (0x5E, 0x02): (7, 2, 0),
    (0x5E, 0x03): (7, 2, 0),
    (0x84, 0x03): (10, 4, 0),
    (0x9E, 0x10): (10, 4, 0),
    (0x9E, 0x12): (10, 4, 0),
    (0xA0, None): (6, 4, 16),  # SPC-4 6.35: less than 16 may be rejected
    (0xA3, 0x0A): (6, 4, 0),
    (0xA3, 0x0C): (6, 4, 0),
    (0xA3, 0x0D): (6, 4, 4),  # SPC-4 6.36: at least four
    (0xB7, None): (6, 4, 0),
}
WITHOUT = {
    *((0x08, None), (0x28, None), (0x88, None), (0xA8, None)),  # READ: a transfer length, in blocks
    (0x25, None),  # READ CAPACITY(10): eight bytes, always
    *((0x84, 0x00), (0x84, 0x01), (0x84, 0x04)),  # need a copy operation; tested with EXTENDED COPY
    *((0xC0, 0x00), (0xC0, 0x01), (0xC0, 0x02)),  # vendor-specific; tested with pairvol
}
REQUESTS = [
    "03 00",
    "03 01",
    "12 00",
    *(f"12 01 {page}" for page in ("00", "80", "83", "86", "88", "b0", "b1", "b2")),
    "1a 00 3f ff",
    "1a 08 0a 00",
    "37 00 1d",
    *(f"3c {mode}" for mode in ("02", "03", "0a", "0b")),
    *(f"4d 00 {page}" for page in ("00", "40ff", "42", "43", "45", "6f")),
    "5a 00 3f ff",
    "5a 10 3f",
    *(f"5e {action}" for action in ("00", "01", "02", "03")),
    "84 03",
    "9e 10",
    "9e 12",
    *(f"a0 00 {select}" for select in ("00", "01", "02")),
    "a3 0a",
    "a3 2a",
    "a3 0c 00",
    "a3 0c 80",
    "a3 0c 81 28",
    "a3 0c 82 9e 0010",
    "a3 0c 03 ff",
    "a3 0d 00",
    "a3 0d 80",
    "b7 1d",
]
LONGEST = 4200


def cdb_of(request: str, allocation_length: int) -> bytes:
    cdb = bytearray(bytes.fromhex(request).ljust(16, b"\0"))
    first, width, _ = FIELDS.get((cdb[0], cdb[1] & 0x1F), FIELDS.get((cdb[0], None), (0, 0, 0)))
    cdb[first : first + width] = allocation_length.to_bytes(width, "big")
    return bytes(cdb)


def width_of(request: str) -> int:
    cdb = bytes.fromhex(request)
    return FIELDS.get((cdb[0], cdb[1] & 0x1F), FIELDS.get((cdb[0], None), (0, 0, 0)))[1]


def least_of(request: str) -> int:
    cdb = bytes.fromhex(request)
    return FIELDS.get((cdb[0], cdb[1] & 0x1F), FIELDS.get((cdb[0], None), (0, 0, 0)))[2]


async def prepared() -> Bench:
    """Return a bench whose echo buffer has been written, so that it can be read."""
    bench = make_bench()
    await bench.good("3b 0a 00 000000 000020", bytes(range(32)))
    return bench


async def test_tables_cover_every_command_that_returns_data() -> None:
    rows = {(row.operation_code, row.service_action) for row in COMMAND_ROWS if row.direction is DataDirection.IN}
    assert rows == set(FIELDS) | WITHOUT
    asked = {bytes.fromhex(request) for request in REQUESTS}
    assert {(cdb[0], None) if (cdb[0], None) in FIELDS else (cdb[0], cdb[1] & 0x1F) for cdb in asked} == set(FIELDS)


@pytest.mark.parametrize("request_", REQUESTS)
async def test_allocation_length_is_obeyed_to_the_byte(request_: str) -> None:
    bench = await prepared()
    most = min((1 << 8 * width_of(request_)) - 1, LONGEST)
    full = bytes((await bench.run(cdb_of(request_, most))).data_in)
    assert full
    for length in range(least_of(request_), min(len(full) + 2, most + 1)):
        outcome = await bench.run(cdb_of(request_, length))
        assert outcome.status is ScsiStatus.GOOD, length
        assert bytes(outcome.data_in) == full[:length]
        assert outcome.transfer_length_bytes == len(outcome.data_in)


@pytest.mark.parametrize("request_", [request for request in REQUESTS if least_of(request)])
async def test_allocation_length_below_the_minimum_is_rejected(request_: str) -> None:
    bench = await prepared()
    for length in range(least_of(request_)):
        outcome = await bench.run(cdb_of(request_, length))
        assert outcome.status is ScsiStatus.CHECK_CONDITION and not outcome.data_in
        assert decode_sense(outcome.sense).asc_ascq == 0x2400


@pytest.mark.parametrize("request_", ["12 00", "03 00", "03 01", "a0 00"])
async def test_allocation_length_is_obeyed_for_a_missing_lun(request_: str) -> None:
    bench = make_bench()
    full = bytes((await bench.run(cdb_of(request_, 255), lun=9)).data_in)
    for length in range(least_of(request_), len(full) + 2):
        outcome = await bench.run(cdb_of(request_, length), lun=9)
        assert bytes(outcome.data_in) == full[:length] and outcome.transfer_length_bytes == len(outcome.data_in)


# Over a connection

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.sample("one case")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def array(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ArrayProcess]:
    async with running_array(Path(tmp_path_factory.mktemp("array"))) as array:
        yield array
        await array.assert_serving()


async def collected(initiator: RawInitiator) -> list[DataInPdu]:
    pdus = [await initiator.expect(DataInPdu)]
    while not pdus[-1].status_present:
        pdus.append(await initiator.expect(DataInPdu))
    return pdus


@pytest.mark.parametrize("segment", [512, 516, 1024, 8192])
async def test_data_in_fits_max_recv_data_segment_length(array: ArrayProcess, segment: int) -> None:
    """RFC 7143 §13.12."""
    async with RawInitiator.connection(array.address) as initiator:
        await initiator.log_in(array.iqn, MaxRecvDataSegmentLength=str(segment))
        command = ScsiCommandPdu(itt=0, read=True, expected_data_transfer_length=65536, cdb=bytes(16))
        initiator.command(command)  # clears the power-on unit attention
        await initiator.receive()
        initiator.command(
            ScsiCommandPdu(itt=0, read=True, expected_data_transfer_length=65536, cdb=read_cdb(0, 128).ljust(16, b"\0"))
        )
        pdus = await collected(initiator)
        assert max(len(pdu.data) for pdu in pdus) <= segment
        assert sum(len(pdu.data) for pdu in pdus) == 65536


@pytest.mark.parametrize("expected", [4, 5, 36, 95])
async def test_data_in_is_never_more_than_expected(array: ArrayProcess, expected: int) -> None:
    """RFC 7143 §11.4.5.1: beyond the Expected Data Transfer Length there is only a residual count."""
    async with RawInitiator.connection(array.address) as initiator:
        await initiator.log_in(array.iqn)
        initiator.command(
            ScsiCommandPdu(
                itt=0,
                read=True,
                expected_data_transfer_length=expected,
                cdb=build_command("INQUIRY", read=255).cdb.ljust(16, b"\0"),
            )
        )
        pdus = await collected(initiator)
        assert sum(len(pdu.data) for pdu in pdus) == expected
        assert pdus[-1].overflow and pdus[-1].residual_count == 96 - expected


async def test_reject_carries_the_header_of_the_request(array: ArrayProcess) -> None:
    """RFC 7143 §11.17.4: the header of the request, with its Initiator Task Tag, is the Reject's data."""
    async with RawInitiator.connection(array.address) as initiator:
        await initiator.log_in(array.iqn)
        snack = SnackRequestPdu(itt=0x12345678)
        initiator.send(snack)
        reject = await initiator.expect(RejectPdu)
        assert bytes(reject.data) == snack.encode_bhs() and bytes(reject.data)[16:20] == b"\x12\x34\x56\x78"
