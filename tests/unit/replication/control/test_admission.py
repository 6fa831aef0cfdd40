"""Every command of the command table, in every condition of a replica that is not current.

Such a replica must report a path failure. Its own state is stale, so each test first gives it reasons for a final
rejection: a reservation of another host, or write protection.
"""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from storage_model.pair.states import PairState
from storage_model.protocol.forward_frames import ForwardedCommand
from storage_model.standards.scsi_cdb import MaintenanceIn, MaintenanceOut, OperationCode, ServiceActionIn16
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from target.replication.replica import failover_state, record_changes
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.peer_commands import PeerCommands
from target.scsi.unit.command_row import CommandRow
from target.scsi.unit.task import CopyManagerTask
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.two_sites.array import BLOCK, Site
from tests.support.two_sites.pairs import ActiveActive, Pair, active_active_pair
from tests.support.two_sites.reserving_hosts import CONFLICT, GOOD, PATH_UNAVAILABLE, Answer, Host, host

pytestmark = pytest.mark.sample("one case")

PATH_FAILURES = {(2, 0x0400), (2, 0x0403), (2, 0x040B), (2, 0x040C)}
"""The sense codes after which Linux fails a command at once, so that dm-multipath retries it on another path."""
C = OperationCode
WORKS_ON_A_FAILED_PATH = {
    *((code, None) for code in (C.INQUIRY, C.REPORT_LUNS, C.REQUEST_SENSE, C.READ_CAPACITY_10)),
    *((code, None) for code in (C.MODE_SENSE_6, C.MODE_SENSE_10, C.LOG_SENSE)),
    (C.SERVICE_ACTION_IN_16, ServiceActionIn16.READ_CAPACITY_16),
    *((C.MAINTENANCE_IN, action) for action in MaintenanceIn),
    (C.MAINTENANCE_OUT, MaintenanceOut.SET_TARGET_PORT_GROUPS),
}
HOST_ROWS = [row for row in COMMAND_ROWS if row.operation_code not in (C.PAIR_CONTROL_IN, C.PAIR_CONTROL_OUT)]


def cdb_of(row: CommandRow) -> bytes:
    return bytes((row.operation_code, row.service_action or 0)).ljust(16, b"\0")


# Conditions. Each starts from PAIR with the P-VOL at A, and returns the array whose replica is not current.


async def lose_tiebreak(pair: ActiveActive, winner: Site, loser: Site) -> Site:
    pair.witness.set_reachable_from(winner)
    pair.wire.cut()
    await wait_until(lambda: failover_state.is_standalone(winner.replica), what="the takeover")
    pair.witness.set_reachable_from(winner, loser)
    await wait_until(lambda: loser.replica.state is PairState.PSUE, what="the loser self-fences")
    return loser


async def fenced_p_vol(pair: ActiveActive) -> Site:
    return await lose_tiebreak(pair, pair.b, pair.a)


async def fenced_s_vol(pair: ActiveActive) -> Site:
    return await lose_tiebreak(pair, pair.a, pair.b)


async def restart_after_takeover(pair: ActiveActive, winner: Site, loser: Site) -> Site:
    """Restart the loser, which still has the pair in PAIR. Its first command arrives during its tiebreak."""
    await loser.crash()
    await wait_until(lambda: failover_state.is_standalone(winner.replica), what="the takeover")
    await loser.start()
    return loser


async def restarted_p_vol(pair: ActiveActive) -> Site:
    return await restart_after_takeover(pair, pair.b, pair.a)


async def restarted_s_vol(pair: ActiveActive) -> Site:
    return await restart_after_takeover(pair, pair.a, pair.b)


async def split_and_disconnected_s_vol(pair: ActiveActive) -> Site:
    await pair.split()
    await pair.disconnect()
    return pair.b


async def isolated_p_vol(pair: ActiveActive) -> Site:
    pair.witness.set_reachable_from()
    pair.a.control.group.replicas.set_isolated(True)
    pair.wire.cut()
    return pair.a


async def quarantined_p_vol(pair: Pair) -> Site:
    await pair.split()
    pair.wire.cut()
    await record_changes.save_quarantined(pair.a.replica, {pair.a.serial})
    await pair.connect()
    return pair.a


async def s_vol_of_quarantined_p_vol(pair: Pair) -> Site:
    await quarantined_p_vol(pair)
    return pair.b


async def suspended_s_vol(pair: Pair) -> Site:
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    return pair.b


ACTIVE_ACTIVE_CONDITIONS = (
    fenced_p_vol,
    fenced_s_vol,
    restarted_p_vol,
    restarted_s_vol,
    split_and_disconnected_s_vol,
    isolated_p_vol,
    quarantined_p_vol,
    s_vol_of_quarantined_p_vol,
)
ACTIVE_PASSIVE_CONDITIONS = (quarantined_p_vol, suspended_s_vol)


@pytest.mark.parametrize("obstacle", ["none", "persistent reservation", "RESERVE", "write protection"])
@pytest.mark.parametrize(
    ("is_active_active", "condition"),
    [*((True, each) for each in ACTIVE_ACTIVE_CONDITIONS), *((False, each) for each in ACTIVE_PASSIVE_CONDITIONS)],
)
async def test_replica_that_is_not_current_reports_a_path_failure(
    is_active_active: bool, condition: Callable[[Pair], Awaitable[Site]], obstacle: str
) -> None:
    pair = ActiveActive() if is_active_active else Pair(quorum=False)
    async with pair:
        await pair.mirror()
        if obstacle == "persistent reservation":
            holder = host(pair.a, "holder", 1)
            assert (await holder.register(), await holder.reserve()) == (GOOD, GOOD)
        site = await condition(pair)
        client = host(site, "client", 2)
        if obstacle == "RESERVE":
            assert site.lu.reservation.reserve(site.nexus())
        site.lu.is_write_protected = obstacle == "write protection"

        assert await client.answer(TEST_UNIT_READY) == PATH_UNAVAILABLE
        for row in HOST_ROWS:
            answer = await client.answer(cdb_of(row))
            if (row.operation_code, row.service_action) not in WORKS_ON_A_FAILED_PATH:
                assert answer in PATH_FAILURES, row.name
            elif row.operation_code != C.MAINTENANCE_OUT or not site.lu.reservation.is_reserved:
                assert answer is GOOD or answer == (5, 0x2400), row.name  # the all-zero CDB may have an invalid field
        assert site.server.fast_path_unit(client.nexus, 0) is None
        for cdb in (read_cdb(0), write_cdb(0)):
            assert await copy_manager_answer(client, cdb) in PATH_FAILURES
        for row in HOST_ROWS:
            if row.touches_medium:
                outcome = await PeerCommands(site.server, site.lu).execute(ForwardedCommand(cdb_of(row)))
                sense = decode_sense(outcome.sense)
                assert (sense.sense_key, sense.asc_ascq) in PATH_FAILURES, f"forwarded {row.name}"


async def copy_manager_answer(client: Host, cdb: bytes) -> Answer:
    """Send a READ or WRITE as EXTENDED COPY does for its source or destination."""
    task = CopyManagerTask(client.nexus, 0, -1, cdb, bytes(BLOCK), BLOCK, TaskAttribute.HEAD_OF_QUEUE)
    sense = decode_sense((await client.site.server.execute(task)).sense)
    return sense.sense_key, sense.asc_ascq


@pytest.mark.parametrize(("winner", "expected"), [("a", PATH_UNAVAILABLE), ("b", CONFLICT)])
async def test_conflict_is_held_until_the_replica_is_known_to_be_current(winner: str, expected: Answer) -> None:
    """The link is silent, and B has not noticed yet."""
    async with active_active_pair() as pair:
        holder = host(pair.a, "holder", 1)
        client = host(pair.b, "client", 2)
        assert (await holder.register(), await holder.reserve()) == (GOOD, GOOD)
        with pair.wire.delay_frames_from(pair.a.name):
            write = asyncio.create_task(client.answer(write_cdb(0), bytes(BLOCK)))
            await pair.quiet()
            assert not write.done()
            await (fenced_s_vol if winner == "a" else fenced_p_vol)(pair)
        assert await write == expected


async def test_restarted_array_is_ready_only_when_it_has_the_current_keys() -> None:
    async with active_active_pair() as pair:
        pair.witness.set_reachable_from(pair.a)
        await restarted_s_vol(pair)
        assert await host(pair.a, "other", 1).register() is GOOD
        client = host(pair.b, "client", 2)
        ready = asyncio.create_task(client.answer(TEST_UNIT_READY))
        await pair.quiet()
        assert not ready.done()
        await pair.connect()
        assert await ready is ScsiStatus.GOOD and await client.keys() == (1, [1])


@pytest.mark.parametrize("cdb", [TEST_UNIT_READY, read_cdb(0), write_cdb(0)])
async def test_array_without_peer_and_witness_reports_a_path_failure_after_the_hold(cdb: bytes) -> None:
    async with active_active_pair() as pair:
        pair.witness.set_reachable_from(pair.b)
        pair.wire.cut()
        await wait_until(lambda: failover_state.is_standalone(pair.b.replica), what="the takeover")
        pair.a.times_out.set()
        assert await host(pair.a, "client", 1).answer(cdb, bytes(BLOCK)) == PATH_UNAVAILABLE
