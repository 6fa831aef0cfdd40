"""A group-wide PAIR CONTROL OUT is rejected entirely if any LU of the group is masked from the nexus."""

from typing import cast

import pytest

from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import PairOption, PairOut, encode_claim
from storage_model.standards.scsi_sense import AscAscq, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, PairCoordinator, UnitIdentity
from target.scsi.unit.lun_mask import LunMask, Role
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.volumes.memory_volume import MemoryVolume
from tests.conformance.scsi.bench import BLOCK
from tests.support.fake_pair import RecordingPair

pytestmark = pytest.mark.sample("one case")

GUEST = ITNexus("iqn.2026-11.org.example:guest", b"\x80\0\0\0\0\x01")
OPERATOR = ITNexus("iqn.2026-11.org.example:operator", b"\x80\0\0\0\0\x02")
GROUPS = {0: "db", 1: "db", 2: "db", 3: "web"}
GROUP_VERBS = (PairOut.CREATE, PairOut.SPLIT, PairOut.RESYNC, PairOut.SWAP_RESYNC, PairOut.DELETE, PairOut.TAKEOVER)


@pytest.fixture
def server():
    units = {
        lun: LogicalUnit(
            lun, MemoryVolume(1 << 20, BLOCK), UnitIdentity(f"30095-{lun}"), cast(PairCoordinator, RecordingPair(group))
        )
        for lun, group in GROUPS.items()
    }
    return DeviceServer(units)


async def pair_control_out(server, nexus, lun, verb, options=PairOption.GROUP, claim=b"") -> TaskOutcome:
    server.logical_units[lun].unit_attentions.take(nexus)
    cdb = bytes((0xC1, verb, options)) + bytes(7) + len(claim).to_bytes(4, "big") + bytes(2)
    return await server.execute(ScsiTask(nexus, lun, 1, cdb, claim, 0))


def luns_with_requests(server):
    return {lun for lun, unit in server.logical_units.items() if unit.pair.requests}


@pytest.mark.parametrize("verb", GROUP_VERBS, ids=lambda verb: verb.name)
async def test_group_request_with_a_masked_member_changes_nothing(server, verb):
    """The result is ACCESS DENIED, as for SET TARGET PORT GROUPS from a masked nexus."""
    server.nexus_established(GUEST, LunMask(frozenset({1, 2}), role=Role.ADMIN))
    outcome = await pair_control_out(server, GUEST, 1, verb)
    sense = decode_sense(outcome.sense)
    assert (sense.sense_key, sense.asc_ascq) == (
        SenseKey.ILLEGAL_REQUEST,
        AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS,
    )
    assert luns_with_requests(server) == set()


@pytest.mark.parametrize("verb", [PairOut.RESYNC, PairOut.SWAP_RESYNC, PairOut.TAKEOVER], ids=lambda verb: verb.name)
async def test_claim_does_not_bypass_the_mask(server, verb):
    """The rejected claim must not reserve the LU either."""
    server.nexus_established(GUEST, LunMask(frozenset({1}), role=Role.ADMIN))
    outcome = await pair_control_out(server, GUEST, 1, verb, claim=encode_claim(GUEST))
    assert decode_sense(outcome.sense).asc_ascq == AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS
    assert luns_with_requests(server) == set() and server.logical_units[1].reservation.holder is None


async def test_visible_pair_can_be_changed_individually(server):
    server.nexus_established(GUEST, LunMask(frozenset({1}), role=Role.ADMIN))
    assert (await pair_control_out(server, GUEST, 1, PairOut.SPLIT, PairOption.NONE)).status is ScsiStatus.GOOD
    assert luns_with_requests(server) == {1}


async def test_fully_visible_group_can_be_changed(server):
    """Masked LUs outside the group do not matter."""
    server.nexus_established(GUEST, LunMask(frozenset({0, 1, 2}), role=Role.ADMIN))
    server.nexus_established(OPERATOR)
    for nexus in (GUEST, OPERATOR):
        assert (await pair_control_out(server, nexus, 1, PairOut.SPLIT)).status is ScsiStatus.GOOD


async def test_read_only_nexus_cannot_change_a_group(server):
    server.nexus_established(GUEST, LunMask(None, read_only=True, role=Role.ADMIN))
    outcome = await pair_control_out(server, GUEST, 1, PairOut.SPLIT)
    assert decode_sense(outcome.sense).sense_key == SenseKey.DATA_PROTECT
    assert luns_with_requests(server) == set()
