"""REPORT TARGET PORT GROUPS of a unit that belongs to a pair: the ports of both arrays lead to it (SPC-4 6.37)."""

import pytest

from storage_model.standards.scsi_target_port_groups import AccessState, StatusCode
from tests.conformance.scsi.bench import make_bench
from tests.conformance.scsi.target_ports import REPORT, report, set_states, with_two_ports

OPTIMIZED, NON_OPTIMIZED, _, UNAVAILABLE = (AccessState(state) for state in range(4))


class Pair:
    """``states``: the best ones here and at the other array."""

    def __init__(self):
        self.states = (OPTIMIZED, None)

    def access_states(self, _near):
        return self.states

    async def released(self, nexus):
        pass

    async def reservations_settled(self):
        pass


@pytest.fixture
def pair():
    return Pair()


@pytest.fixture
def paired(pair):
    """Groups 1 and 2; 3 and 4 at the other array."""
    bench = with_two_ports(make_bench(pair=pair))
    bench.server.peer_port_groups.replace({3: OPTIMIZED, 4: UNAVAILABLE})
    return bench


async def states(bench):
    return {number: group.state for number, group in (await report(bench)).items()}


async def test_the_groups_of_both_arrays(paired, pair):
    """Tables 308 and 310, byte by byte: 02h, altered implicitly, where the pair is the reason for the state."""
    pair.states = (NON_OPTIMIZED, OPTIMIZED)
    assert await paired.good(REPORT) == bytes.fromhex(
        "00000030"
        "01 0f 0001 00 02 00 01  0000 0001"
        "01 0f 0002 00 02 00 01  0000 0002"
        "00 0f 0003 00 00 00 01  0000 0003"
        "03 0f 0004 00 00 00 01  0000 0004"
    )


async def test_a_worse_state_of_a_group_stays(paired, pair):
    await set_states(paired, {2: UNAVAILABLE})
    pair.states = (NON_OPTIMIZED, NON_OPTIMIZED)
    assert await states(paired) == {1: NON_OPTIMIZED, 2: UNAVAILABLE, 3: NON_OPTIMIZED, 4: UNAVAILABLE}
    assert (await report(paired))[2].status is StatusCode.ALTERED_BY_COMMAND


async def test_without_a_pair_only_the_own_groups(paired, pair):
    assert await states(paired) == {1: OPTIMIZED, 2: OPTIMIZED}
    paired.lu.pair = None
    assert await states(paired) == {1: OPTIMIZED, 2: OPTIMIZED}


async def test_groups_of_the_other_array_with_a_number_that_is_used_here_are_left_out(paired, pair):
    """A host that keeps one state for both would take the S-VOL's for the P-VOL's."""
    paired.server.peer_port_groups.replace({2: OPTIMIZED, 3: OPTIMIZED})
    pair.states = (NON_OPTIMIZED, OPTIMIZED)
    assert await states(paired) == {1: NON_OPTIMIZED, 2: NON_OPTIMIZED, 3: OPTIMIZED}


async def test_while_the_other_array_cannot_be_heard_only_the_own_groups(paired, pair):
    pair.states = (NON_OPTIMIZED, None)
    assert await states(paired) == {1: NON_OPTIMIZED, 2: NON_OPTIMIZED}
