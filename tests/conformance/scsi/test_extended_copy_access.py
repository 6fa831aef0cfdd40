"""EXTENDED COPY has the rights of its I_T nexus: READ on the source and WRITE on the destination (SPC-4 6.4.4)."""

import pytest

from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.unit.lun_mask import LunMask
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B
from tests.conformance.scsi.copy_bench import PATTERN, SIZE, CopyBench, segment, segment_error
from tests.support.fake_pair import FakePair

pytestmark = pytest.mark.sample("one case")

WRITE_EXCLUSIVE = 1
EXCLUSIVE_ACCESS = 3
WRITE_EXCLUSIVE_REGISTRANTS = 5
TO_1 = segment(0, 1, 8)
FROM_1 = segment(1, 0, 8)


async def reserve_persistently(bench, lun, kind, nexus=NEXUS_B):
    key = bytes(7) + b"\x0b"
    keys = bytes(8) + bytes(7) + b"\x0b" + bytes(8)
    assert (await bench.run("5f 00 00 0000 00000018", keys, nexus, lun)).status == 0
    outcome = await bench.run(f"5f 01 {kind:02x} 0000 00000018", key + bytes(16), nexus, lun)
    assert outcome.status == 0


async def copy_error(bench, one_segment):
    sense_data = await bench.refused(one_segment)
    assert str(sense_data) == "Ah 0Dh/01h"
    assert await bench.content(1) == bytes(SIZE) and await bench.content(0) == PATTERN
    return sense_data.segment


@pytest.mark.parametrize(("one_segment", "at_destination"), [(TO_1, True), (FROM_1, False)])
async def test_source_or_destination_reserved_by_another_nexus_aborts_the_copy(one_segment, at_destination):
    """RESERVE blocks both reads and writes (SPC-2 table 10)."""
    bench = await CopyBench().fill()
    await bench.run("16", nexus=NEXUS_B, lun=1)
    error = await copy_error(bench, one_segment)
    assert (error.at_destination, error.status) == (at_destination, ScsiStatus.RESERVATION_CONFLICT)


async def test_addressed_lu_reserved_by_another_nexus_returns_conflict():
    bench = await CopyBench().fill()
    await bench.run("16", nexus=NEXUS_B, lun=0)
    outcome = await bench.copy(bench.request(TO_1))
    assert outcome.status is ScsiStatus.RESERVATION_CONFLICT
    assert await bench.content(1) == bytes(SIZE)


async def test_copy_by_the_reservation_holder_succeeds():
    bench = await CopyBench().fill()
    await bench.run("16", lun=0)
    await bench.run("16", lun=1)
    await bench.good(TO_1)


@pytest.mark.parametrize("kind", [WRITE_EXCLUSIVE, EXCLUSIVE_ACCESS, WRITE_EXCLUSIVE_REGISTRANTS])
async def test_persistent_reservation_on_the_destination_aborts_the_copy(kind):
    """SPC-4 tables 66 and 67: every type blocks writes from an unregistered nexus."""
    bench = await CopyBench().fill()
    await reserve_persistently(bench, 1, kind)
    error = await copy_error(bench, TO_1)
    assert (error.at_destination, error.status) == (True, ScsiStatus.RESERVATION_CONFLICT)


@pytest.mark.parametrize(("kind", "allowed"), [(WRITE_EXCLUSIVE, True), (EXCLUSIVE_ACCESS, False)])
async def test_source_is_readable_under_write_exclusive_but_not_exclusive_access(kind, allowed):
    bench = await CopyBench().fill()
    await reserve_persistently(bench, 1, kind)
    if allowed:
        await bench.good(FROM_1)
    else:
        error = await copy_error(bench, FROM_1)
        assert (error.at_destination, error.status) == (False, ScsiStatus.RESERVATION_CONFLICT)


async def test_reservation_taken_during_the_copy_aborts_it():
    bench = await CopyBench().fill()
    bench.disks[1].on_call = lambda call: bench.units[1].reservation.reserve(NEXUS_B)
    sense_data = await bench.refused(segment(0, 1, SIZE // 512))
    assert (segment_error(sense_data).at_destination, segment_error(sense_data).status) == (
        True,
        ScsiStatus.RESERVATION_CONFLICT,
    )
    assert await bench.content(1) == PATTERN[: 1 << 20] + bytes(SIZE - (1 << 20))


async def test_write_protected_destination_aborts_the_copy():
    bench = await CopyBench().fill()
    bench.units[1].is_write_protected = True
    error = await copy_error(bench, TO_1)
    assert str(decode_sense(error.sense)) == "7h 27h/02h"
    await bench.good(FROM_1)


async def test_read_only_nexus_cannot_copy():
    bench = await CopyBench().fill()
    bench.log_in(NEXUS_A, LunMask(None, read_only=True))
    assert str(await bench.refused(TO_1)) == "7h 27h/00h"


async def test_stopped_source_or_destination_aborts_the_copy():
    bench = await CopyBench().fill()
    bench.units[1].is_started = False
    assert str(decode_sense((await copy_error(bench, TO_1)).sense)) == "2h 04h/02h"
    assert str(decode_sense((await copy_error(bench, FROM_1)).sense)) == "2h 04h/02h"


class Pair(FakePair):
    def __init__(self):
        self.access_checks = []

    def access_status(self, nexus, *, writes):
        self.access_checks.append((nexus, writes))
        return ScsiStatus.RESERVATION_CONFLICT


@pytest.mark.parametrize(("one_segment", "writes"), [(TO_1, True), (FROM_1, False)])
async def test_copy_is_subject_to_the_pair_access_check(one_segment, writes):
    bench = await CopyBench().fill()
    pair = Pair()
    bench.units[1].pair = pair  # type: ignore[assignment]
    error = await copy_error(bench, one_segment)
    assert error.status == ScsiStatus.RESERVATION_CONFLICT
    assert pair.access_checks == [(NEXUS_A, writes)] * 2, "checked again once the path is confirmed"


async def test_copy_does_not_consume_the_unit_attention_of_the_host():
    bench = await CopyBench().fill()
    bench.units[1].unit_attentions.add_nexus(NEXUS_A)
    await bench.good(TO_1)
    assert (await bench.content(1))[:4096] == PATTERN[:4096]
    outcome = await bench.run("00", lun=1)
    assert str(decode_sense(outcome.sense)) == "6h 29h/00h"
