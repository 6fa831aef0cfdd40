"""The stale session of a host that lost power must not lock that host out of its own reservation."""

from storage_model.standards.iscsi_pdu import ScsiCommandPdu, ScsiResponsePdu
from storage_model.standards.scsi_task import ScsiStatus
from target.iscsi.events import Limits
from target.testing.harness.waiting import wait_until
from tests.robustness.gated_array import GatedArray, gated_array
from tests.support.cdbs import RESERVE_6
from tests.support.raw_initiator import RawInitiator

RESERVE = ScsiCommandPdu(cdb=RESERVE_6.ljust(16, b"\0"))


async def reserve(initiator: RawInitiator) -> int:
    initiator.command(RESERVE)
    return (await initiator.expect(ScsiResponsePdu)).status


def only_session(array: GatedArray) -> bool:
    return len(array.portal.sessions) == 1


async def test_new_login_of_a_host_ends_its_unresponsive_session() -> None:
    async with gated_array(Limits(probe_idle_time=0, probe_timeout=0.3)) as array:
        array.server.transports.add(array.portal)
        dead = await array.session(1)
        assert await reserve(dead) == 0
        back = await array.session(2)
        assert only_session(array) is False
        assert await reserve(back) == ScsiStatus.RESERVATION_CONFLICT
        await wait_until(lambda: only_session(array), what="the end of the dead session")
        assert await reserve(back) == 0
