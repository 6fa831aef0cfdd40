"""The gateway record that each release has left in Ceph, and its conversion beside other gateways."""

import asyncio
import json
from collections.abc import Iterator, Mapping
from unittest.mock import patch

import pytest

from storage_model.reservations.persistent import Registration, ReservationType
from storage_model.standards.scsi_mode import ModePage
from target.ceph import record_upgrade
from target.ceph.connection import ImageUnusable
from target.ceph.rbd_image import RbdImage
from target.ceph.record import GatewayRecord
from target.ceph.record_upgrade import upgrade_record
from target.scsi.unit.sanitize_state import EraseMethod
from tests.upgrade.standalone_samples import HOLDER, PATTERN, RESERVATION_KEYS, Sample

pytestmark = pytest.mark.sample("one case")

RELEASES = Sample.CEPH.list_releases()
FORMAT_1 = RELEASES[0]


class StoredImage(RbdImage):
    """An image whose record object is the sample of ``release``."""

    def __init__(self, release: str, **changes: object) -> None:
        self.name = "rbd/disk"
        self.record_object = "pairvol.1"
        self.omap = {key: text.encode() for key, text in json.loads(Sample.CEPH.locate(release).read_text()).items()}
        self.omap["record"] = json.dumps(json.loads(self.omap["record"]) | changes).encode()

    async def read_omap(self) -> dict[str, bytes]:
        return dict(self.omap)

    async def _swap_record(self, record: GatewayRecord, deleted_heartbeats: Mapping[str, bytes]) -> bool:
        heartbeats = {f"~beat.{client}": text for client, text in deleted_heartbeats.items()}
        expected = heartbeats | {"version": b"%d" % (record.version - 1)}
        if any(self.omap.get(key, b"") != text for key, text in expected.items()):
            return False
        self.omap = {key: text for key, text in self.omap.items() if key not in heartbeats}
        self.omap |= {"version": b"%d" % record.version, "record": record.encode().encode()}
        return True


@pytest.fixture(autouse=True)
def short_timeout() -> Iterator[None]:
    with patch.object(record_upgrade, "MEMBER_TIMEOUT_SECONDS", 0.01):
        yield


@pytest.mark.parametrize("release", RELEASES)
async def test_record_keeps_its_reservations_members_mode_pages_and_operation(release: str) -> None:
    await upgrade_record(image := StoredImage(release))
    record, _ = await image.read_record()

    reservation = record.reservation
    assert reservation.registrations == {nexus: Registration(key) for nexus, key in RESERVATION_KEYS.items()}
    assert (reservation.holder, reservation.aptpl, reservation.generation) == (HOLDER, True, 2)
    assert reservation.reservation_type is ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
    assert list(record.members) == list(record.lockers) == [record.active]
    assert record.members[record.active].settings == {"write_protected": False, "physical": 512}
    assert (record.size_bytes, record.block_length) == (4 << 30, 512)
    assert record.parameters.pages[ModePage.CONTROL][2] & 0x04, "D_SENSE"
    assert (record.operation.method, record.operation.pattern) == (EraseMethod.OVERWRITE, PATTERN)


@pytest.mark.parametrize("release", RELEASES[2:])
async def test_record_of_format_2_is_not_changed(release: str) -> None:
    image = StoredImage(release)
    before = dict(image.omap)
    await upgrade_record(image)
    assert image.omap == before


@pytest.mark.parametrize("release", RELEASES[:3])
async def test_image_of_a_pair_stays_exclusive_to_its_array(release: str) -> None:
    await upgrade_record(image := StoredImage(release, paired_at="30095"))
    assert (await image.read_record())[0].exclusive_to == "30095"


async def test_record_is_not_converted_while_a_gateway_of_its_release_sends_heartbeats() -> None:
    image = StoredImage(FORMAT_1)
    before = image.omap["record"]
    (key,) = (each for each in image.omap if each.startswith("~beat."))
    upgrade = asyncio.create_task(upgrade_record(image))
    await asyncio.sleep(0)
    image.omap[key] = b"[1000, 1, true]"
    with pytest.raises(ImageUnusable, match=r"an earlier version of pairvol serves it .* stop all of its gateways"):
        await upgrade
    assert image.omap["record"] == before

    await upgrade_record(image)
    assert key not in image.omap, "the gateways of 0.6.0 cannot read it"


async def test_two_gateways_convert_a_record_once() -> None:
    image = StoredImage(FORMAT_1)
    version = int(image.omap["version"])
    await asyncio.gather(upgrade_record(image), upgrade_record(image))
    assert (await image.read_record())[0].version == version + 1


async def test_late_heartbeat_of_a_paused_gateway_is_read_and_evicted() -> None:
    await upgrade_record(image := StoredImage(FORMAT_1))
    image.omap["~beat.paused"] = b"[7, 3, true]"
    record, heartbeats = await image.read_record()
    assert await image.write_record(GatewayRecord(version=record.version + 1), heartbeats)
    assert heartbeats["paused"].number == 7 and "~beat.paused" not in image.omap


@pytest.mark.parametrize(
    ("changes", "message"),
    [({"format": 1000}, r"a later version of pairvol \(format 1000, "), ({"table": "[]"}, "it is damaged")],
)
async def test_later_or_damaged_record_is_refused_and_untouched(changes: dict, message: str) -> None:
    image = StoredImage(FORMAT_1, **changes)
    before = dict(image.omap)
    with pytest.raises(ImageUnusable, match=message):
        await upgrade_record(image)
    assert image.omap == before
