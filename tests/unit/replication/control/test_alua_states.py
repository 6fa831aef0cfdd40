"""The ALUA access states that both arrays of a pair report (SPC-4 5.15.2, 6.37)."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState, PairVerb, Side
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.protocol.pair_cdb import PairControlOut, PairOut
from storage_model.standards.scsi_target_port_groups import (
    AccessState,
    TargetPortGroup,
    decode_target_port_groups,
    encode_target_port_groups,
)
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.control.alua_sync import AluaSync
from target.scsi.unit.lun_mask import LunMask
from tests.support.cdbs import RESERVE_6, TEST_UNIT_READY
from tests.support.two_sites import reserving_hosts
from tests.support.two_sites.array import Site
from tests.support.two_sites.pairs import Pair, active_active_pair
from tests.support.two_sites.reserving_hosts import Host

pytestmark = pytest.mark.sample("one case")

REPORT = build_command("REPORT TARGET PORT GROUPS", read=4096).cdb
STATE_CHANGED = 0x2A06
TAGS = {"a": 1, "b": 2}
OPTIMIZED = AccessState(0)
NON_OPTIMIZED = AccessState(1)


def host(site: Site, name: str, key: int, port: int = 1) -> Host:
    """Return a host that reports every unit attention."""
    return replace(reserving_hosts.host(site, name, key, port), retries_on=None)


async def copying(pair: Pair) -> None:
    """Create the pair and hold it in COPY by stalling B's disk."""
    assert await pair.a.write(0, "to be copied")
    pair.b.disk.volume.hold("write")
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.COPY)


def give_each_array_a_port_group(pair: Pair) -> None:
    for site, other in ((pair.a, pair.b), (pair.b, pair.a)):
        site.server.port_groups.replace({TAGS[site.name]: OPTIMIZED})
        site.server.peer_port_groups.replace({TAGS[other.name]: OPTIMIZED})


async def started(*, quorum: bool) -> AsyncIterator[Pair]:
    async with Pair(quorum=quorum) as pair:
        give_each_array_a_port_group(pair)
        yield pair


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async for each in started(quorum=False):
        yield each


@pytest.fixture
async def quorum() -> AsyncIterator[Pair]:
    async for each in started(quorum=True):
        yield each


async def reported(site: Site) -> dict[int, AccessState]:
    """Send REPORT TARGET PORT GROUPS on a separate nexus, so that no other host's unit attention is consumed."""
    outcome = await host(site, "reporter", 0).run(REPORT)
    return {group.group: group.state for group in decode_target_port_groups(bytes(outcome.data_in))}


async def both_report(pair: Pair, at_a: AccessState, at_b: AccessState) -> bool:
    states = await reported(pair.a)
    assert states == await reported(pair.b)
    return states == {1: at_a, 2: at_b}


async def test_access_states_follow_pair_roles_at_both_arrays(pair: Pair) -> None:
    assert (await reported(pair.a), await reported(pair.b)) == ({1: OPTIMIZED}, {2: OPTIMIZED})
    await copying(pair)
    assert await both_report(pair, OPTIMIZED, NON_OPTIMIZED), "not standby, though it cannot be read yet"
    pair.b.disk.volume.release("write")
    await pair.until(PairState.PAIR)
    assert await both_report(pair, OPTIMIZED, NON_OPTIMIZED)
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)
    assert await both_report(pair, OPTIMIZED, NON_OPTIMIZED)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PAIR)
    assert await both_report(pair, NON_OPTIMIZED, OPTIMIZED)
    await pair.a.do(PairVerb.DELETE)
    assert (await reported(pair.a), await reported(pair.b)) == ({1: OPTIMIZED}, {2: OPTIMIZED})


async def test_peer_port_groups_are_omitted_while_link_is_down(pair: Pair) -> None:
    await pair.mirror()
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    assert (await reported(pair.a), await reported(pair.b)) == ({1: OPTIMIZED}, {2: NON_OPTIMIZED})
    await pair.connect()
    assert await both_report(pair, OPTIMIZED, NON_OPTIMIZED)


async def test_superseded_replica_becomes_non_optimized_on_reconnect(pair: Pair) -> None:
    await pair.mirror()
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    observer = host(pair.a, "x", 0)
    await pair.b.do(PairVerb.TAKEOVER)
    assert (await reported(pair.a), await reported(pair.b)) == ({1: OPTIMIZED}, {2: OPTIMIZED})
    assert await observer.take_unit_attentions() == []
    await pair.connect()
    assert await both_report(pair, NON_OPTIMIZED, OPTIMIZED)
    assert await observer.take_unit_attentions() == [STATE_CHANGED]
    await pair.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await pair.until(PairState.PAIR)
    assert await both_report(pair, NON_OPTIMIZED, OPTIMIZED)


# Unit attentions


async def send_verb(requester: Host, verb: PairOut) -> None:
    assert await requester.answer(PairControlOut(verb).encode()) is ScsiStatus.GOOD


async def test_state_change_raises_one_unit_attention_on_all_but_requesting_nexus(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT)
    at_a = host(pair.a, "a", 0)
    at_b = host(pair.b, "b", 0)
    requester = host(pair.b, "c", 0)
    assert await pair.a.write(0, "to be fetched")
    pair.b.disk.volume.hold("write")
    await send_verb(requester, PairOut.SWAP_RESYNC)
    await pair.until(PairState.COPY)
    assert [await each.take_unit_attentions() for each in (at_a, at_b, requester)] == [
        [STATE_CHANGED],
        [STATE_CHANGED],
        [],
    ]
    pair.b.disk.volume.release("write")
    await pair.until(PairState.PAIR)
    assert [await each.take_unit_attentions() for each in (at_a, at_b, requester)] == [[], [], []], (
        "PAIR is as good as COPY"
    )
    await send_verb(requester, PairOut.SPLIT)
    assert [await each.take_unit_attentions() for each in (at_a, at_b, requester)] == [[], [], []], (
        "PSUS is as good as PAIR"
    )


@pytest.mark.parametrize("near", [True, False, None])
async def test_unit_attention_is_raised_exactly_if_the_report_has_changed(near: bool | None) -> None:
    async with active_active_pair() as pair:
        give_each_array_a_port_group(pair)
        server = pair.b.server
        client = host(pair.b, "client", 0, port=2)
        sync = AluaSync(server.port_groups, server.peer_port_groups, lambda frame: None)
        peer_standby = encode_target_port_groups([TargetPortGroup(1, AccessState.STANDBY, (1,))])

        async def resync() -> None:
            await pair.a.do(PairVerb.RESYNC)
            await pair.until_failover_ready()

        steps: dict[str, Callable[[], Awaitable[object] | None]] = {
            "site of the host": lambda: server.set_lun_mask(client.nexus, LunMask(is_local_host=near)),
            "split": lambda: pair.a.do(PairVerb.SPLIT),
            "link loss": pair.wire.cut,
            "reconnection": pair.connect,
            "resync": resync,
            "port group of the peer": lambda: sync.receive(Frame(FrameType.PORT_GROUPS, payload=peer_standby)),
            "same port group again": lambda: sync.receive(Frame(FrameType.PORT_GROUPS, payload=peer_standby)),
        }
        before = bytes((await client.run(REPORT)).data_in)
        changes = 0
        for name, step in steps.items():
            if (pending := step()) is not None:
                await pending
            await pair.quiet()
            is_raised = await client.answer(REPORT) == (6, STATE_CHANGED)
            now = bytes((await client.run(REPORT)).data_in)
            assert is_raised is (now != before), name
            before = now
            changes = changes + is_raised
        assert changes == (6 if near else 3)


async def test_test_unit_ready_reports_a_change_that_had_no_event(pair: Pair) -> None:
    await pair.mirror()
    client = host(pair.a, "client", 0)
    pair.a.server.peer_port_groups.replace({2: AccessState.STANDBY})
    assert await client.answer(TEST_UNIT_READY) == (6, STATE_CHANGED)


async def test_quorum_claim_raises_no_unit_attention(quorum: Pair) -> None:
    """A repeated RESERVE by the owner, or one in the next race, must get GOOD or RESERVATION CONFLICT."""
    await quorum.arm()
    hosts = [host(quorum.a, "host-a", 0), host(quorum.b, "host-b", 0)]
    for winner in (quorum.b, quorum.a):
        await winner.claim()
        await quorum.until(PairState.PAIR)
        assert (await reported(winner))[TAGS[winner.name]] is OPTIMIZED
        assert [await each.answer(RESERVE_6) for each in hosts] == [ScsiStatus.GOOD, ScsiStatus.GOOD]
        await winner.do(PairVerb.SPLIT)
