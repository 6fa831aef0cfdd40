"""An array that cannot write to its state directory isolates itself, so that its peer can take over."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from itertools import pairwise

import pytest

from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.pair.timeouts import HEARTBEAT_INTERVAL_SECONDS, SLOW_STATE_SAVE_TICKS, STATE_SAVE_TIMEOUT_TICKS
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.site_names import SiteNames
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.replication.failover.self_fencing import SelfFencing
from target.replication.replica import failover_state, peer_requests
from target.runtime.state_watchdog import StateWatchdog
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, pr_out_cdb, write_cdb
from tests.support.health import health_text, suggested_commands
from tests.support.two_sites.array import Site, block, sleep
from tests.support.two_sites.hosts import execute, read, write, write_with_retry
from tests.support.two_sites.pairs import ActiveActive, active_active_pair

pytestmark = pytest.mark.sample("one case")

_REGISTER = pr_out_cdb(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY), bytes(8) + (7).to_bytes(8) + bytes(8)


class Link:
    """One array's switch for the shared wire. Records the times at which it was turned off and on."""

    def __init__(self, pair: Watched) -> None:
        self._pair = pair
        self.switched_at: list[float] = []

    def set_offline(self, reason: str) -> None:
        self.switched_at.append(asyncio.get_running_loop().time())
        if reason:
            self._pair.wire.cut()
        elif not any(each.reason for each in self._pair.fencing.values()):
            self._pair.tasks.append(asyncio.create_task(self._pair.wire.connect()))


class Watched(ActiveActive):
    """An active/active pair whose arrays run ``SelfFencing``."""

    def __init__(self) -> None:
        super().__init__()
        self.fencing: dict[Site, SelfFencing] = {}
        self.links = {site: Link(self) for site in (self.a, self.b)}
        self.tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        await super().start()
        for site in (self.a, self.b):
            self._start_fencing(site)

    def _start_fencing(self, site: Site) -> None:
        watchdog = site.state_dir.watchdog = StateWatchdog()
        probe = partial(watchdog.run, lambda: asyncio.create_task(site.state_dir.probe()))
        self.fencing[site] = fencing = SelfFencing(
            watchdog,
            probe,
            self.links[site],
            {"": site.control},
            SiteNames(),
            sleep,
            self.witness.client_for(site.array).read,
        )
        site.array.can_save = lambda: fencing.is_state_directory_usable
        self.tasks += map(asyncio.create_task, (fencing.detect_faults(), fencing.recover()))

    def sites(self, name: str) -> tuple[Site, Site]:
        """Return the site ``name`` and its peer."""
        return (self.a, self.b) if name == "a" else (self.b, self.a)


@pytest.fixture
async def pair() -> AsyncIterator[Watched]:
    async with Watched() as pair:
        await pair.mirror()
        yield pair
        for task in pair.tasks:
            task.cancel()


def break_state_directory(site: Site, fault: str) -> None:
    if fault == "fails":
        site.state_dir.error = MediumFailure("EIO")
    else:
        site.state_dir.running.clear()


def repair_state_directory(site: Site) -> None:
    site.state_dir.error = None
    site.state_dir.running.set()


async def is_not_ready(site: Site, cdb: bytes, data: bytes = b"") -> bool:
    outcome = await execute(site, cdb, data)
    return outcome.status is ScsiStatus.CHECK_CONDITION and outcome.sense[2] & 0x0F == 2


async def register(site: Site) -> bool:
    return (await execute(site, *_REGISTER)).status is ScsiStatus.GOOD


@pytest.mark.parametrize("fault", ["fails", "stalls"])
@pytest.mark.parametrize("faulty", ["a", "b"])
async def test_peer_serves_hosts_while_state_directory_is_unusable(pair: Watched, faulty: str, fault: str) -> None:
    bad, good = pair.sites(faulty)
    break_state_directory(bad, fault)
    await wait_until(partial(register, good), what="a reservation change")
    await write_with_retry(pair, good, 1, "new")
    assert await is_not_ready(bad, TEST_UNIT_READY) and await read(bad, 1) is None
    repair_state_directory(bad)
    await pair.until_failover_ready()
    assert bad.stored(1) == "new" and bad.control.reservations.record == good.control.reservations.record


@pytest.mark.parametrize("fault", ["fails", "stalls"])
async def test_write_that_cannot_save_its_dirty_bit_gets_a_retryable_error(pair: Watched, fault: str) -> None:
    """Multipath software does not retry MEDIUM ERROR, and a command that never ends costs the host its timeout."""
    break_state_directory(pair.a, fault)
    assert await is_not_ready(pair.a, write_cdb(1), block("new"))


async def test_isolated_array_resumes_if_its_peer_is_dead(pair: Watched) -> None:
    """Isolation must not be worse than a restart, after which the array would win the tiebreak."""
    break_state_directory(pair.a, "fails")
    assert not await write(pair.a, 1, "lost")
    await pair.b.crash()
    pair.wire.connect = pair.quiet  # type: ignore[method-assign]  # keeps the link down
    repair_state_directory(pair.a)
    await wait_until(partial(write, pair.a, 1, "new"), what="a write")


async def test_change_in_memory_is_saved_before_the_array_reconnects(pair: Watched) -> None:
    break_state_directory(pair.b, "fails")
    await pair.b.replica.group.suspend(pair.b.replica, "a fault")
    assert pair.b.disk.record.state is PairState.PAIR and not pair.wire.up
    pair.wire.connect = pair.quiet  # type: ignore[method-assign]  # keeps the link down
    repair_state_directory(pair.b)
    await wait_until(lambda: not pair.fencing[pair.b].reason, what="the end of the isolation")
    assert pair.b.disk.record == pair.b.replica.record


async def test_array_with_slow_save_leaves_the_tiebreak_to_its_peer(pair: Watched) -> None:
    break_state_directory(pair.a, "stalls")
    held = asyncio.create_task(write(pair.a, 1, "held"))
    await sleep((SLOW_STATE_SAVE_TICKS + 1) * HEARTBEAT_INTERVAL_SECONDS)
    pair.wire.cut()
    await write_with_retry(pair, pair.b, 1, "new")
    assert pair.b.replica.role is PairRole.P_VOL and not await held


async def test_link_stays_up_while_slow_saves_complete_and_no_pair_is_protected(pair: Watched) -> None:
    for region in range(3):
        break_state_directory(pair.a, "stalls")
        writing = asyncio.create_task(write(pair.a, 512 * region, "slow"))
        await sleep((STATE_SAVE_TIMEOUT_TICKS - 2) * HEARTBEAT_INTERVAL_SECONDS)
        repair_state_directory(pair.a)
        assert await writing
    assert not pair.links[pair.a].switched_at


async def test_isolation_lasts_longer_each_time_the_fault_returns(pair: Watched) -> None:
    for _ in range(3):
        break_state_directory(pair.b, "fails")
        await wait_until(partial(register, pair.a), what="a reservation change")
        assert pair.b.state_dir.watchdog is not None
        pair.b.state_dir.watchdog.on_failure("EIO")
        repair_state_directory(pair.b)
        await wait_until(lambda: not pair.fencing[pair.b].reason, what="the end of the isolation", interval=0.001)
    times = pair.links[pair.b].switched_at
    durations = [on - off for off, on in zip(times[::2], times[1::2], strict=True)]
    assert len(durations) == 3 and all(later > 1.5 * earlier for earlier, later in pairwise(durations))


async def test_s_vol_does_not_confirm_a_suspension_that_it_cannot_save() -> None:
    """After a restart it would be failover-ready again, win the unused register, and serve old data."""
    async with active_active_pair() as pair:
        pair.b.state_dir.error = MediumFailure("EIO")
        assert not await peer_requests.send_suspended(pair.a.replica)
        assert not await peer_requests.send_suspended(pair.a.replica), "the suspension is still in memory only"
        pair.b.state_dir.error = None
        assert await peer_requests.send_suspended(pair.a.replica) and pair.b.disk.record.state is PairState.PSUE


async def test_first_unmirrored_write_fails_if_it_cannot_be_recorded() -> None:
    """After a restart, a forced takeover at the peer would otherwise discard the write without a split-brain report."""
    async with active_active_pair() as pair:
        assert await write(pair.a, 1, "mirrored")
        pair.wire.cut()
        await wait_until(lambda: failover_state.is_standalone(pair.a.replica), what="the takeover")
        pair.a.state_dir.error = MediumFailure("EIO")
        assert not await write(pair.a, 1, "unmirrored")


async def test_operator_of_an_isolated_array_is_sent_to_the_state_directory(pair: Watched) -> None:
    pair.b.state_dir.error = MediumFailure("ENOSPC")
    await execute(pair.b, *_REGISTER)
    await wait_until(lambda: pair.fencing[pair.b].reason, what="the isolation")
    status = pair.b.control.status()
    assert "state directory" in health_text(status) and not suggested_commands(status)
    outcome = await execute(pair.b, PairControlOut(PairOut.TAKEOVER, PairOption.FORCE).encode())
    assert decode_sense(outcome.sense).asc_ascq == Refusal.ISOLATED.asc_ascq
