"""Fuzzed parameter lists for every command that takes one: well-formed, corrupted or random bytes."""

import asyncio
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.fuzz.cdbs import Command
from tests.campaigns.fuzz.parameter_lists import PARAMETER_LISTS, Landmarks, ParameterList
from tests.campaigns.fuzz.units_of_every_kind import INITIATORS, LUNS, NEXUSES, EveryKind
from tests.support.campaigns import examples

pytestmark = pytest.mark.sample("none")

# PARAMETER_LISTS covers more service actions than exist; test only the plausible ones.
_CASES = [
    (opcode, action, made)
    for (opcode, action), made in PARAMETER_LISTS.items()
    if action is None or opcode not in (0x3B, 0x5F, 0x83, 0xC1) or action in (0, 1, 2, 3, 4, 5, 6, 7, 0x0A, 0x0D, 0x1C)
]


def _cdb(opcode: int, action: int | None, made: ParameterList, length: int, flags: int) -> bytes:
    cdb = bytearray(16)
    cdb[0] = opcode
    cdb[1] = flags if action is None else action
    if opcode == 0x5F:
        cdb[2] = flags & 0x0F
    if made.length_field is not None:
        first, end = made.length_field
        cdb[first:end] = min(length, (1 << 8 * (end - first)) - 1).to_bytes(end - first, "big")
    return bytes(cdb)


@pytest.mark.parametrize(
    ("opcode", "action", "made"), _CASES, ids=lambda case: f"{case:02X}" if isinstance(case, int) else ""
)
@examples(30)
@given(
    seed=st.integers(0, (1 << 32) - 1),
    lun=st.sampled_from(LUNS),
    flags=st.sampled_from((0, 0x01, 0x10, 0x11, 0x18, 0x1F)),
    wrong_length=st.one_of(st.none(), st.integers(0, 1 << 16)),
    data=st.one_of(st.none(), st.binary(max_size=300)),
)
def test_fuzzed_parameter_lists_complete(
    opcode: int, action: int | None, made: ParameterList, seed: int, lun: int, flags: int,
    wrong_length: int | None, data: bytes | None,
) -> None:  # fmt: skip
    """The length in the CDB may be wrong. Six lists are sent in a row, so that state builds up."""

    async def example() -> None:
        every = EveryKind()
        rng = random.Random(seed)
        unit = every.units[lun]
        landmarks = Landmarks(
            unit.block_count, unit.block_length, (), tuple(f"{name},i,0x800000000001" for name in INITIATORS)
        )
        for _ in range(6):
            content = made.make(rng, landmarks) if data is None else data
            length = len(content) if wrong_length is None else wrong_length
            await every.run(rng.choice(NEXUSES[:3]), lun, Command(_cdb(opcode, action, made, length, flags), content))
        every.assert_at_rest()
        await every.stop()

    asyncio.run(example())


@pytest.mark.parametrize(
    ("opcode", "action", "made"), _CASES, ids=lambda case: f"{case:02X}" if isinstance(case, int) else ""
)
async def test_list_truncated_at_any_byte_causes_no_internal_error(
    opcode: int, action: int | None, made: ParameterList
) -> None:
    """The CDB gives the true length of each truncated list."""
    every = EveryKind()
    landmarks = Landmarks(2048, 512, (), tuple(f"{name},i,0x800000000001" for name in INITIATORS))
    whole = made.well_formed(random.Random(opcode), landmarks)[:400]
    for nexus in NEXUSES[:2]:
        await every.run(nexus, 0, Command(bytes(16)))
    for length in range(len(whole) + 1):
        outcome = await every.run(NEXUSES[0], 0, Command(_cdb(opcode, action, made, length, 0), whole[:length]))
        if outcome.status is ScsiStatus.CHECK_CONDITION:
            assert decode_sense(outcome.sense).sense_key in (2, 5, 6, 0xA), (length, outcome)
    every.assert_at_rest()
    await every.stop()
