"""The S-VOL's array reports the amount that is left to copy, or that it does not know the amount."""

from collections.abc import AsyncIterator

import pytest

from storage_model.errors import RemoteProtocolError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import MAX_EXTENTS, count_bytes, cover_extents
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.copy_frames import CopyReport
from storage_model.protocol.pair_json import pair_as_json
from tests.support.two_sites.array import REGIONS, Site
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with Pair(quorum=False) as pair:
        await pair.arm()
        await pair.a.volume.write(0, b"n" * (REGIONS // 2 * REGION_BYTES))
        yield pair


def progress(site: Site) -> tuple[object, object]:
    status = pair_as_json(site.control.status())
    return status["copy_percent"], status["differing_bytes"]


async def test_s_vol_knows_the_progress_only_while_the_pair_mirrors(pair: Pair) -> None:
    half = 50, REGIONS // 2 * REGION_BYTES
    assert (progress(pair.a), progress(pair.b)) == (half, (None, None))
    pair.b.disk.volume.hold("write")
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.COPY)
    assert progress(pair.b) == half
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    assert progress(pair.b) == (None, None) and pair.b.control.status().copy_percent == 0
    pair.b.disk.volume.release("write")
    await pair.connect()
    await pair.recover()
    assert progress(pair.b) == (100, 0)


@pytest.mark.parametrize("extents", ["[[2, 1]]", "[[0, 1.5]]", "[1]", "null", str([[0, 1]] * (MAX_EXTENTS + 1))])
def test_malformed_report_is_a_protocol_error(extents: str) -> None:
    with pytest.raises(RemoteProtocolError):
        CopyReport.decode(f'{{"regions_left": 0, "unreadable": [], "mismatches": {extents}}}'.encode())


def test_too_many_extents_are_joined_across_the_smallest_gaps() -> None:
    extents = [(10 * number, 10 * number + 1) for number in range(MAX_EXTENTS)]
    covering = cover_extents([*extents, (22, 23)])
    assert len(covering) == MAX_EXTENTS and (20, 23) in covering and count_bytes(covering) == MAX_EXTENTS + 2
