"""Translation of volume errors and pair access checks into status and sense data (SPC-4 4.5, annex F)."""

import pytest

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure, NotReady, ReplicationRefused, SpaceExhausted
from tests.support.fake_pair import FakePair

pytestmark = pytest.mark.sample("one case")

READ = "28 00 00000000 00 0001"
WRITE = "2a 00 00000000 00 0001"


@pytest.mark.parametrize(
    ("error", "cdb", "expected"),
    [
        (SpaceExhausted, WRITE, (0x7, 0x2707)),
        (ReplicationRefused, WRITE, (0x7, 0x2700)),
        (NotReady, READ, (0x2, 0x0400)),
        (NotReady, WRITE, (0x2, 0x0400)),
        (MediumFailure, READ, (0x3, 0x1100)),
        (MediumFailure, WRITE, (0x3, 0x0C00)),
    ],
)
async def test_volume_error_maps_to_sense_data(bench, error, cdb, expected):
    bench.volume.fail("read", error("injected"))
    bench.volume.fail("write", error("injected"))
    sense = await bench.refused(cdb, b"x" * 512)
    assert (sense.sense_key, sense.asc_ascq) == expected
    assert len(bench.lu.tasks) == 0
    held = bench.lu.range_lock.acquire_shared_nowait(0, 1)  # the range lock was released
    bench.lu.range_lock.release(held)


class _Pair(FakePair):
    def __init__(self):
        self.answer: ScsiStatus | CheckCondition = ScsiStatus.GOOD
        self.access_checks = []
        self.releases = []

    def access_status(self, nexus, *, writes):
        self.access_checks.append(writes)
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    async def check_ready(self):
        if isinstance(self.answer, Exception):
            raise self.answer

    async def on_release(self, nexus):
        self.releases.append(nexus)


async def test_pair_access_check_precedes_volume_access(bench):
    pair = _Pair()
    bench.lu.set_volume(bench.volume, pair)
    await bench.good(READ)
    await bench.good(WRITE, b"x" * 512)
    await bench.good("00")
    assert pair.access_checks == [False, True]
    pair.answer = ScsiStatus.RESERVATION_CONFLICT
    assert (await bench.run(WRITE, b"y" * 512)).status is ScsiStatus.RESERVATION_CONFLICT
    pair.answer = CheckCondition(0x7, 0x2700)
    assert (await bench.refused(WRITE, b"y" * 512)).asc_ascq == 0x2700
    pair.answer = CheckCondition(0x2, 0x040C)
    assert (await bench.refused("00")).asc_ascq == 0x040C, "TEST UNIT READY, instead of a READ"
    assert str(decode_sense(await bench.good("03 00 00 00 12"))) == "2h 04h/0Ch"
    pair.answer = ScsiStatus.GOOD
    assert await bench.good(READ) == b"x" * 512


async def test_pair_is_notified_of_every_release(bench):
    pair = _Pair()
    bench.lu.set_volume(bench.volume, pair)
    await bench.good("16")
    await bench.good("17", nexus=bench.nexus_b)
    await bench.good("57")
    assert pair.releases == [bench.nexus_b, bench.nexus_a]
