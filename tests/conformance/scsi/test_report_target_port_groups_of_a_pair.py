"""REPORT TARGET PORT GROUPS on a paired LU, which is reachable through the ports of both arrays (SPC-4 6.37)."""

import pytest

from storage_model.standards.scsi_target_port_groups import AccessState, StatusCode
from tests.conformance.scsi.bench import make_bench
from tests.conformance.scsi.target_ports import REPORT, report, set_states, with_two_ports
from tests.support.fake_pair import FakePair

OPTIMIZED, NON_OPTIMIZED, _, UNAVAILABLE = (AccessState(state) for state in range(4))


class Pair(FakePair):
    """A fake pair. ``states`` holds the best ALUA state that it allows on this array and on the peer."""

    def __init__(self):
        self.states = (OPTIMIZED, None)

    def access_states(self, _near):
        return self.states

    async def on_release(self, nexus):
        pass

    async def wait_reservations_settled(self):
        pass


@pytest.fixture
def pair():
    return Pair()


@pytest.fixture
def paired(pair):
    """A paired LU with local groups 1 and 2 and peer groups 3 and 4."""
    bench = with_two_ports(make_bench(pair=pair))
    bench.server.peer_port_groups.replace({3: OPTIMIZED, 4: UNAVAILABLE})
    return bench


async def states(bench):
    return {number: group.state for number, group in (await report(bench)).items()}


async def test_groups_of_both_arrays_are_reported(paired, pair):
    """Tables 308 and 310. The status code is 02h (altered implicitly) if the pair caused the state."""
    pair.states = (NON_OPTIMIZED, OPTIMIZED)
    assert await paired.good(REPORT) == bytes.fromhex(
        "00000030"
        "01 0f 0001 00 02 00 01  0000 0001"
        "01 0f 0002 00 02 00 01  0000 0002"
        "00 0f 0003 00 00 00 01  0000 0003"
        "03 0f 0004 00 00 00 01  0000 0004"
    )


async def test_group_keeps_a_state_worse_than_the_pair_allows(paired, pair):
    await set_states(paired, {2: UNAVAILABLE})
    pair.states = (NON_OPTIMIZED, NON_OPTIMIZED)
    assert await states(paired) == {1: NON_OPTIMIZED, 2: UNAVAILABLE, 3: NON_OPTIMIZED, 4: UNAVAILABLE}
    assert (await report(paired))[2].status is StatusCode.ALTERED_BY_COMMAND


async def test_only_local_groups_are_reported_without_a_pair(paired, pair):
    assert await states(paired) == {1: OPTIMIZED, 2: OPTIMIZED}
    paired.lu.set_volume(paired.volume)
    assert await states(paired) == {1: OPTIMIZED, 2: OPTIMIZED}


async def test_peer_group_with_a_local_group_number_is_omitted(paired, pair):
    """A host keeps one state per group number, so it would confuse the states of the S-VOL and the P-VOL."""
    paired.server.peer_port_groups.replace({2: OPTIMIZED, 3: OPTIMIZED})
    pair.states = (NON_OPTIMIZED, OPTIMIZED)
    assert await states(paired) == {1: NON_OPTIMIZED, 2: NON_OPTIMIZED, 3: OPTIMIZED}


async def test_only_local_groups_are_reported_while_the_peer_is_unreachable(paired, pair):
    pair.states = (NON_OPTIMIZED, None)
    assert await states(paired) == {1: NON_OPTIMIZED, 2: NON_OPTIMIZED}
