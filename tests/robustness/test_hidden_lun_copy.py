"""EXTENDED COPY and pair control must not reach a masked logical unit (LIO CVE-2020-28374).

An initiator can know or guess the designator of a masked unit, so it must behave like one that does not exist.
"""

import pytest

from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import PairIn, PairOut
from storage_model.standards.scsi_copy import Cscd
from target.scsi.unit.lun_mask import LunMask
from tests.conformance.scsi.copy_bench import PATTERN, SIZE, THIS_UNIT_CSCD_ID, CopyBench, segment, sense

pytestmark = pytest.mark.sample("one case")

MASKED = ITNexus("iqn.2026-11.org.example:masked", b"\x80\0\0\0\0\x09")
HIDDEN = 1


@pytest.fixture
async def bench() -> CopyBench:
    """A bench on which ``MASKED`` sees LUNs 0 and 2, and the hidden LUN 1 holds data."""
    bench = CopyBench()
    bench.log_in(MASKED, LunMask(frozenset({0, 2})))
    await bench.units[HIDDEN].volume.write(0, PATTERN)
    return bench


def as_masked(bench: CopyBench, *segments, lun: int = 0):
    return bench.copy(bench.request(*segments), MASKED, lun)


@pytest.mark.parametrize(
    "one_segment",
    [
        segment(HIDDEN, 0, 8),
        segment(HIDDEN, 2, 8),
        segment(HIDDEN, THIS_UNIT_CSCD_ID, 8),
        segment(0, HIDDEN, 8),
        segment(THIS_UNIT_CSCD_ID, HIDDEN, 8),
        segment(HIDDEN, HIDDEN, 8, 0, 8),
    ],
)
async def test_a_hidden_unit_is_not_reachable(bench: CopyBench, one_segment) -> None:
    sense_data = sense(await as_masked(bench, one_segment))
    assert str(sense_data) == "Ah 0Dh/02h"
    assert await bench.content(HIDDEN) == PATTERN
    assert await bench.content(0) == await bench.content(2) == bytes(SIZE)


async def test_designator_of_two_units_reaches_neither(bench: CopyBench) -> None:
    bench.units[2].identity = bench.units[0].identity
    assert str(sense(await bench.copy(bench.request(segment(HIDDEN, 2, 8))))) == "Ah 0Dh/02h"
    assert await bench.content(0) == await bench.content(2) == bytes(SIZE)


async def test_hidden_and_nonexistent_units_give_the_same_sense(bench: CopyBench) -> None:
    hidden = await as_masked(bench, segment(0, HIDDEN, 8))
    none: Cscd = bench.cscd(HIDDEN)
    del bench.server.logical_units[HIDDEN]  # type: ignore[attr-defined]
    assert bench.cscd(HIDDEN) == none
    assert (await as_masked(bench, segment(0, HIDDEN, 8))).sense == hidden.sense


async def test_copy_stops_at_the_segment_that_names_a_hidden_unit(bench: CopyBench) -> None:
    await bench.units[0].volume.write(0, PATTERN)
    sense_data = sense(await as_masked(bench, segment(0, 2, 8), segment(0, HIDDEN, 8), segment(0, 2, 8, 0, 1)))
    assert sense_data.segment is not None and sense_data.segment.number == 1
    assert await bench.content(2) == PATTERN[:4096] + bytes(SIZE - 4096)


async def test_unmasked_initiator_can_copy_from_the_unit(bench: CopyBench) -> None:
    await bench.good(segment(HIDDEN, 0, 8))
    assert (await bench.content(0))[:4096] == PATTERN[:4096]


@pytest.mark.parametrize("cdb", ["83", "84 03", "84 00 07"])
async def test_a_hidden_unit_has_no_copy_manager(bench: CopyBench, cdb: str) -> None:
    assert str(sense(await bench.run(cdb, b"", MASKED, HIDDEN))) == "5h 25h/00h"


@pytest.mark.parametrize("action", [*PairIn, *PairOut])
async def test_pair_control_of_a_hidden_unit_is_rejected(bench: CopyBench, action: PairIn | PairOut) -> None:
    opcode = "c0" if isinstance(action, PairIn) else "c1"
    outcome = await bench.run(f"{opcode} {action:02x}", bytes(512), MASKED, HIDDEN)
    assert str(sense(outcome)) == "5h 25h/00h"
    seen = await bench.run(f"{opcode} {action:02x}", bytes(512), MASKED, 0)
    assert seen.status == 0 or str(sense(seen)) != "5h 25h/00h", "control: a visible LUN is supported"
