"""A pair that does not connect must not keep the other pairs from using a replaced witness."""

import pytest

from storage_model.pair.timeouts import WITNESS_MAX_BLOCKED_ENROLMENTS
from target.replication.failover.enrolment import EnrolmentCheck
from tests.support.two_sites.pairs import active_active_pair

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize("is_linked", [True, False])
async def test_unconnected_pair_is_fenced_only_if_the_link_is_up(is_linked: bool) -> None:
    async with active_active_pair() as healthy, active_active_pair() as stuck:
        check = EnrolmentCheck({"healthy": healthy.a.control, "stuck": stuck.a.control}, lambda: is_linked)
        stuck.witness.set_reachable_from()
        stuck.wire.cut()
        for _ in range(WITNESS_MAX_BLOCKED_ENROLMENTS):
            assert not await check.confirm_mirroring()
        assert stuck.a.replica.is_failover_ready
        assert await check.confirm_mirroring() is is_linked
        assert stuck.a.replica.is_fenced is is_linked
        assert healthy.a.replica.is_failover_ready
