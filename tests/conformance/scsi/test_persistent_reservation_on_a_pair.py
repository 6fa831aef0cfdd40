"""A paired LU delegates persistent reservations to its pair, which commits them on both arrays (SPC-4 5.13)."""

from dataclasses import replace

import pytest

from storage_model.errors import CheckCondition
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, Refusal
from storage_model.reservations.persistent import PersistentReservation, Registration, ReservationType
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition, MediumFailure
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B, make_bench
from tests.conformance.scsi.persistent_reserve import EA, KEY_A, REGISTER, RESERVE, out_cdb
from tests.support.fake_pair import FakePair

pytestmark = pytest.mark.sample("one case")

IN = "5e 00 00 00 00 00 00 00 ff"


class Pair(FakePair):
    """A fake pair that records PR OUT requests and returns or raises ``answer``."""

    role = PairRole.P_VOL

    def __init__(self):
        self.answer = True
        self.unsettled = None
        self.requests = []

    async def persistent_reserve_out(self, request, aborted):
        assert not aborted()
        self.requests.append(request)
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    async def wait_reservations_settled(self):
        if self.unsettled is not None:
            raise self.unsettled


@pytest.fixture
def pair():
    return Pair()


@pytest.fixture
def paired(pair):
    return make_bench(pair=pair)


async def test_pr_out_request_is_passed_to_the_pair_unchanged(paired, pair):
    data = BasicParameters(0, KEY_A).encode()
    await paired.good(out_cdb(REGISTER, 24, EA), data)
    (request,) = pair.requests
    assert (request.nexus, request.tag, request.service_action, request.scope_and_type) == (
        NEXUS_A,
        paired.tag,
        REGISTER,
        EA,
    )
    assert request.parameter_list == data and request.target_ports == (1,)


async def test_pair_conflict_returns_reservation_conflict(paired, pair):
    pair.answer = False
    assert (await paired.run(out_cdb(RESERVE, 24), bytes(24))).status is ScsiStatus.RESERVATION_CONFLICT


@pytest.mark.parametrize("refusal", [Refusal.PEER_UNREACHABLE, Refusal.IN_DOUBT, Refusal.NO_VOTE, Refusal.NOT_PAIRED])
async def test_pair_refusal_is_returned_as_sense_data(paired, pair, refusal):
    pair.answer = PairRefused(refusal)
    sense = await paired.refused(out_cdb(RESERVE, 24), bytes(24))
    assert (sense.sense_key, sense.asc_ascq) == (refusal.sense_key, refusal.asc_ascq)


async def test_parameter_list_and_storage_errors_return_sense_data(paired, pair):
    pair.answer = CheckCondition(5, 0x2600, field_pointer=8, in_parameter_list=True)
    sense = await paired.refused(out_cdb(RESERVE, 24), bytes(24))
    assert (sense.asc_ascq, sense.field_pointer, sense.in_parameter_list) == (0x2600, 8, True)
    pair.answer = MediumFailure("no space")
    assert (await paired.refused(out_cdb(RESERVE, 24), bytes(24))).asc_ascq == 0x4400
    assert (await paired.refused(out_cdb(RESERVE, 25), bytes(24))).asc_ascq == 0x1A00, (
        "rejected before it reaches the pair"
    )


async def test_pr_out_during_failover_returns_alua_transition(paired, pair):
    pair.answer = InTransition("failover")
    sense = await paired.refused(out_cdb(RESERVE, 24), bytes(24))
    assert (sense.sense_key, sense.asc_ascq) == (2, 0x040A)


async def test_read_keys_fails_while_an_update_is_in_doubt(paired, pair):
    pair.unsettled = PairRefused(Refusal.IN_DOUBT)
    sense = await paired.refused(IN)
    assert (sense.sense_key, sense.asc_ascq) == (2, 0x8011)


async def test_in_doubt_update_allows_only_access_that_both_states_allow(paired):
    """Neither the old holder nor the new one may write. Both may read, because both states allow it."""
    states = []
    for nexus in (NEXUS_A, NEXUS_B):
        registered = PersistentReservation({nexus: Registration(KEY_A)})
        states.append(replace(registered, reservation_type=ReservationType.WRITE_EXCLUSIVE, holder=nexus))
    paired.lu.reservation.apply(*states)
    for nexus in (NEXUS_A, NEXUS_B):
        assert (await paired.run("2a 00 00000000 00 0001", bytes(512), nexus)).status == 0x18
        assert (await paired.run("28 00 00000000 00 0001", b"", nexus)).status == 0
        assert (await paired.run("16", b"", nexus)).status == 0x18
        assert (await paired.run("17", b"", nexus)).status == 0x18
    paired.lu.reservation.apply(states[0])
    assert (await paired.run("2a 00 00000000 00 0001", bytes(512), NEXUS_A)).status == 0


async def test_paired_lu_reports_pr_support_and_ptpl_capability(paired):
    """SPC-4 6.15.4: PTPL_C is 1 even if the LU has no reservation store, because both arrays persist the state."""
    assert (await paired.good("a3 0c 02 5f 0000 00 00 ff ff"))[:2] == b"\x00\x03"
    assert (await paired.good("5e 02 00 00 00 00 00 00 ff"))[2:6].hex(" ") == "1d c0 ea 01"
    assert await paired.good(IN) == bytes(8)
