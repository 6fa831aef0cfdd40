"""The short view of events has one line for each occurrence, at its true time."""

import re
import time

import pytest

from initiator_shim.device import ReservationConflict
from storage_model.errors import UserError
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, ClientLogRateLimit
from target.api.commands.events import Event
from target.events.summary import summarize
from target.management.execution.context import require_trusted_link
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSites


async def list_lines(site):
    return summarize([Event.from_json(each) for each in (await site.manage("events"))["events"]])


async def until_listed(site, text, since=0.0, reporter=""):
    async def is_listed():
        lines = await list_lines(site)
        return any(text in line.text and line.time > since and reporter in line.site for line in lines)

    await wait_until(is_listed, within=60, what=text)


def test_standby_that_repeats_its_reserve_has_one_line_with_the_count(array_pair):
    """Without its heartbeat, a cluster node keeps challenging the owner. Here it exceeds the rate limit of the log."""
    owner = array_pair.a.host()
    standby = array_pair.b.host()
    owner.reserve()
    count = PRE_LOGIN_LOG_BURSTS[0] + 5
    for number in range(count):
        if number == count - 1:  # as if the 30 s until the next line had passed
            array_pair.b.array.command_log._refusals = ClientLogRateLimit(1, 1)
        with pytest.raises(ReservationConflict):
            standby.reserve()

    (line,) = (each for each in array_pair.a.pairvol("events").stdout.splitlines() if "refused" in each)
    assert re.search(rf"RESERVE of quorum by node-b: refused: .* \({count} times, until [-\d: ]+\)$", line)


def test_cut_link_is_down_and_not_unauthenticated(active_active_pair):
    site = active_active_pair.a
    active_active_pair.link.cut()
    active_active_pair.wait_until(lambda: not site.peer.link.is_up)
    with pytest.raises(UserError, match="the link to b is down"):
        require_trusted_link(site.array)


@pytest.mark.slow
async def test_failover_is_listed_once_and_a_stop_differs_from_a_kill(tmp_path):
    async with ManagedSites(tmp_path) as sites:
        berlin, paris = sites.berlin, sites.paris
        await berlin.manage("volume add", name="db", size="4MiB", mode="active/active")
        await until_listed(berlin, "either array can take over")

        await berlin.kill()
        await until_listed(paris, "berlin: no answer")
        await until_listed(paris, "automatic takeover")
        returned_at = time.time()
        await berlin.start()
        await until_listed(berlin, "either array can take over", returned_at)
        await until_listed(berlin, "-> HEALTHY", returned_at, "berlin")

        lines = await list_lines(berlin)
        (failover,) = (each for each in lines if "takeover" in each.text or "in sync -> suspended" in each.text)
        assert failover.site == "paris" and failover.time < returned_at
        assert sum("tiebreak started" in each.text for each in lines) == 1
        assert any(each.text.startswith("pair db: berlin became the secondary") for each in lines)

        stopped_at = time.time()
        await paris.stop()
        await until_listed(berlin, "link to paris is down: paris has stopped")
        assert (await berlin.manage("health"))["summary"].startswith("paris: stopped")
        after = [each.text for each in await list_lines(berlin) if each.time > stopped_at]
        assert not re.search("no answer|closed the connection|cannot be reached", " ".join(after)), after
