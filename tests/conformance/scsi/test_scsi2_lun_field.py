"""The SCSI-2 LUN field (SCSI-2 7.2.2) in bits 7:5 of CDB byte 1, which some initiators still set.

Linux assumes SCSI-2 until it has found an LU on the target, so it sets the field in a single-LUN scan (``echo "0 0 2"
>/sys/class/scsi_host/hostN/scan``). Kubernetes and OpenStack attach volumes this way. For a LUN above 7, Linux sends
the low three bits. ReactOS sets the field in every command.
"""

import pytest

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import cdb_length, encode_block_cdb
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.volumes.memory_volume import MemoryVolume
from tests.conformance.scsi.bench import BLOCK, BLOCKS, NEXUS_A, NEXUS_B, Bench, make_bench

pytestmark = pytest.mark.sample("one case")

TEST_UNIT_READY = bytes(6)
INQUIRY = bytes.fromhex("12 00 00 0024 00")
OWN_FIELD = (Code.FORMAT_UNIT, Code.SANITIZE, Code.SEND_DIAGNOSTIC, (Code.MAINTENANCE_IN, 0x0A))
"""Commands whose own use of bits 7:5 takes precedence: LONGLIST, IMMED, AUSE, SELF-TEST CODE, PARAMETER DATA FORMAT."""
COMMANDS = [
    (row.operation_code, row.service_action)
    for row in COMMAND_ROWS
    if row.operation_code not in OWN_FIELD
    and (row.operation_code, row.service_action) not in OWN_FIELD
    and row.operation_code not in (Code.PAIR_CONTROL_IN, Code.PAIR_CONTROL_OUT)  # vendor-specific, newer than SCSI-2
]


def bench_of(*luns: int) -> Bench:
    bench = make_bench()
    units = {lun: LogicalUnit(lun, MemoryVolume(BLOCKS * BLOCK), UnitIdentity(f"30095-{lun}")) for lun in luns}
    bench.server.logical_units = bench.server.nexuses.logical_units = units
    for unit in units.values():
        unit.unit_attentions.add_nexus(NEXUS_A)
        unit.unit_attentions.take(NEXUS_A)
    return bench


def with_lun(cdb: bytes, lun: int) -> bytes:
    return cdb[:1] + bytes((cdb[1] | lun << 5 & 0xE0,)) + cdb[2:]


@pytest.mark.parametrize("lun", [1, 2, 7, 10])
@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: f"{command[0]:02X}h-{command[1]}")
async def test_lun_field_does_not_change_the_outcome(command, lun):
    code, action = command
    cdb = bytes((code, action or 0)).ljust(cdb_length(code), b"\0")
    expected = await bench_of(lun).run(cdb, lun=lun)
    assert await bench_of(lun).run(with_lun(cdb, lun), lun=lun) == expected


@pytest.mark.parametrize("code", [Code.WRITE_6, Code.WRITE_10, Code.WRITE_12, Code.WRITE_16], ids=lambda c: c.name)
async def test_data_is_written_and_read(code):
    bench = bench_of(3)
    outcome = await bench.run(with_lun(encode_block_cdb(code, 5, 1), 3), b"d" * 512, lun=3)
    assert outcome.status is ScsiStatus.GOOD
    outcome = await bench.run(with_lun(encode_block_cdb(Code.READ_10, 5, 1), 3), lun=3)
    assert (outcome.status, outcome.data_in) == (ScsiStatus.GOOD, b"d" * 512)


@pytest.mark.parametrize(
    "code", [Code.READ_10, Code.WRITE_10, Code.VERIFY_10, Code.WRITE_SAME_10], ids=lambda c: c.name
)
async def test_bits_that_differ_from_the_lun_are_rejected_as_protection_bits(code):
    """SBC-3 table 37 and following: without protection information RDPROTECT, WRPROTECT and VRPROTECT have to be 0."""
    bench = bench_of(0, 1)
    for lun, bits in ((0, 1), (0, 5), (1, 2), (1, 5)):
        outcome = await bench.run(with_lun(encode_block_cdb(code, 0, 1), bits), b"d" * 512, lun=lun)
        sense = decode_sense(outcome.sense)
        assert (sense.asc_ascq, sense.field_pointer, sense.bit_pointer) == (0x2400, 1, bits.bit_length() + 4)


@pytest.mark.parametrize("lun", [1, 2, 7, 10])
@pytest.mark.parametrize(
    "code", [Code.READ_10, Code.WRITE_16, Code.VERIFY_12, Code.WRITE_SAME_10], ids=lambda c: c.name
)
async def test_protection_bits_equal_to_the_lun_are_rejected_after_a_test_unit_ready_without_lun(code, lun):
    bench = bench_of(lun)
    await bench.run(with_lun(INQUIRY, lun), lun=lun)  # as in the single-LUN scan of Linux
    await bench.run(TEST_UNIT_READY, lun=lun)
    outcome = await bench.run(with_lun(encode_block_cdb(code, 0, 1), lun), b"d" * 512, lun=lun)
    sense = decode_sense(outcome.sense)
    assert (sense.asc_ascq, sense.field_pointer) == (0x2400, 1)


async def test_lun_field_is_accepted_again_after_a_test_unit_ready_with_lun():
    """A hypervisor that passes commands through probes the disk itself before its SCSI-2 guest boots."""
    bench = bench_of(3)
    await bench.run(TEST_UNIT_READY, lun=3)
    await bench.run(with_lun(TEST_UNIT_READY, 3), lun=3)
    assert (await bench.run(with_lun(encode_block_cdb(Code.READ_10, 5, 1), 3), lun=3)).status is ScsiStatus.GOOD


async def test_second_single_lun_scan_succeeds_on_the_same_nexus():
    bench = bench_of(3)
    await bench.run(TEST_UNIT_READY, lun=3)
    assert (await bench.run(with_lun(INQUIRY, 3), lun=3)).status is ScsiStatus.GOOD


async def test_scsi_2_initiator_is_not_affected_by_another_nexus():
    bench = bench_of(3)
    await bench.run(TEST_UNIT_READY, lun=3, nexus=NEXUS_B)
    assert (await bench.run(with_lun(encode_block_cdb(Code.READ_10, 5, 1), 3), lun=3)).status is ScsiStatus.GOOD


async def test_protection_information_between_the_blocks_is_never_written():
    """WRPROTECT 001b at LUN 1 differs from the LUN field only by 8 more data bytes per block (SBC-3 4.22.2)."""
    bench = bench_of(1)
    outcome = await bench.run(with_lun(encode_block_cdb(Code.WRITE_10, 0, 2), 1), b"d" * 1040, lun=1)
    sense = decode_sense(outcome.sense)
    assert (sense.asc_ascq, sense.field_pointer, sense.bit_pointer) == (0x2400, 1, 7)
    assert not any((await bench.run(encode_block_cdb(Code.READ_10, 0, 3), lun=1)).data_in)


async def test_inquiry_with_lun_field_succeeds_on_unknown_lun():
    """SPC-4 6.4.1. Linux relies on the response to continue its scan."""
    outcome = await bench_of(0).run("12 40 00 0024", lun=2)
    assert outcome.status is ScsiStatus.GOOD and outcome.data_in[0] == 0x7F
