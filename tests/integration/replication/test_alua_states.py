"""ALUA states that the two arrays of a pair report, and the unit attention that announces a change."""

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from storage_model.standards.scsi_target_port_groups import (
    AccessState,
    decode_target_port_groups,
    set_target_port_groups,
)
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import sense_of

pytestmark = pytest.mark.sample("none")

REPORT = build_command("REPORT TARGET PORT GROUPS", read=4096).cdb
WRITE_PROTECTED = (7, 0x2700)
PORT_IN_STANDBY = (2, 0x040B)
PORT_UNAVAILABLE = (2, 0x040C)
OPTIMIZED = AccessState(0)
NON_OPTIMIZED = AccessState(1)
STANDBY = AccessState(2)


async def reported(array: ArrayUnderTest) -> dict[int, AccessState]:
    outcome = await array.execute(0, REPORT, b"", 4096)
    assert outcome.status == 0
    return {group.group: group.state for group in decode_target_port_groups(outcome.data_in)}


async def both_report(arrays: HandWrittenSites, at_a: AccessState, at_b: AccessState) -> None:
    """Wait until both arrays report ``at_a`` for array A's port group and ``at_b`` for array B's."""

    async def alike() -> bool:
        return [await reported(array) for array in (arrays.a, arrays.b)] == [{1: at_a, 2: at_b}] * 2

    await wait_until(alike, what=f"{at_a} at A, {at_b} at B")


@pytest.mark.slow
async def test_both_arrays_report_which_port_group_is_optimized(arrays: HandWrittenSites) -> None:
    await arrays.create()
    assert (await reported(arrays.a), await reported(arrays.b)) == ({1: OPTIMIZED}, {1: NON_OPTIMIZED})
    for array in (arrays.a, arrays.b):
        assert array.log.count("both arrays have a portal group 1:") == 1
    assert sense_of(await arrays.b.write(0, 0, bytes(512))) == WRITE_PROTECTED

    await arrays.b.stop()
    portals = f'portals = ["127.0.0.1:{arrays.b.port}"]'
    text = arrays.b.config.read_text().replace(portals, "portals = []")
    arrays.b.config.write_text(f"{text}\n[[portal_groups]]\ntag = 2\n{portals}\n")
    await arrays.b.start()
    await arrays.linked()
    await both_report(arrays, OPTIMIZED, NON_OPTIMIZED)
    assert sense_of(await arrays.b.write(0, 0, bytes(512))) == PORT_IN_STANDBY, "so multipath takes the other path"

    await arrays.mirroring()
    await arrays.a.control(0, PairOut.SPLIT)
    await arrays.b.control(0, PairOut.SWAP_RESYNC)
    assert arrays.a.session is not None
    assert sense_of(await arrays.a.session.execute(0, TEST_UNIT_READY)) == (6, 0x2A06)
    await arrays.a.until(0, PairState.PAIR)
    await both_report(arrays, NON_OPTIMIZED, OPTIMIZED)

    states = set_target_port_groups({2: STANDBY})
    command = build_command("SET TARGET PORT GROUPS", parameter_list_length=len(states)).cdb
    assert (await arrays.b.execute(0, command, states)).status == 0
    await both_report(arrays, NON_OPTIMIZED, STANDBY)


async def test_s_vol_is_not_ready_between_loss_of_the_peer_and_takeover(arrays: HandWrittenSites) -> None:
    """Otherwise multipath software would treat the path to the S-VOL as usable indefinitely."""
    await arrays.create()
    await arrays.b.until(0, PairState.PAIR)
    assert (await arrays.b.execute(0, TEST_UNIT_READY)).status == 0
    await arrays.a.kill()

    async def unavailable() -> bool:
        outcome = await arrays.b.execute(0, TEST_UNIT_READY)
        return outcome.status != 0 and sense_of(outcome) == PORT_UNAVAILABLE

    await wait_until(unavailable, what="NOT READY")
    await arrays.b.control(0, PairOut.TAKEOVER)
    assert (await arrays.b.execute(0, TEST_UNIT_READY)).status == 0
