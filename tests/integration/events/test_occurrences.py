"""The short view of events has one line for each occurrence, at its true time."""

import asyncio
import re
import time

import pytest

from initiator_shim.device import ReservationConflict
from storage_model.process.log_rate_limit import PRE_LOGIN_LOG_BURSTS, ClientLogRateLimit
from target.api.commands.events import Event
from target.events.summary import summarize
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSites

pytestmark = pytest.mark.sample("none")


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


def test_challenges_during_a_cut_heartbeat_have_two_lines_and_change_no_owner(array_pair):
    owner = array_pair.a.host()
    standby = array_pair.b.host()
    owner.reserve()
    for _ in range(3):
        standby.reset()
        owner.reserve()
        with pytest.raises(ReservationConflict):
            standby.reserve()

    after_win = array_pair.a.pairvol("events").stdout.partition("a host won the quorum volume\n")[2]
    assert re.findall(r" info +(.*) \(3 times, until", after_win) == [
        "node-b reset quorum (LOGICAL UNIT RESET)",
        "RESERVE of quorum by node-b: refused: node-a owns the quorum disk",
    ], after_win
    assert "pair quorum" not in after_win


def test_cut_link_is_down_and_not_unauthenticated(active_active_pair):
    """A command can arrive between the loss and its handler. Until then, the array has its channel to the peer."""
    site = active_active_pair.a
    link = site.peer.link
    handle_loss = link.on_disconnected
    may_handle = asyncio.Event()

    async def handle_loss_late(reason):
        await may_handle.wait()
        await handle_loss(reason)

    def add_volume():
        return site.pairvol("volume", "add", "logs", "1M", "--active-active", check=False).stderr

    link.on_disconnected = handle_loss_late
    active_active_pair.link.cut(silent=True)
    try:
        active_active_pair.wait_until(lambda: not link.is_up)
        assert "the link to b is down" in add_volume()
    finally:
        site.thread.call(may_handle.set)

    active_active_pair.wait_until(lambda: site.peer.rpc is None)
    assert "b is not connected" in add_volume()
    assert not re.search("authenticated|certificate", site.pairvol("events").stdout)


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
        await until_listed(berlin, "-> HEALTHY", returned_at, "paris")

        lines = await list_lines(berlin)
        (failover,) = (each for each in lines if "takeover" in each.text or "in sync -> suspended" in each.text)
        assert failover.site == "paris" and failover.time < returned_at
        returned = [each.text for each in lines if each.time > returned_at and each.site == "berlin"]
        assert not re.search("HEALTHY ->|paris: no answer", " ".join(returned)), returned
        assert sum("tiebreak started" in each.text for each in lines) == 1
        assert any(each.text.startswith("pair db: berlin became the secondary") for each in lines)

        stopped_at = time.time()
        await paris.stop()
        await until_listed(berlin, "link to paris is down: paris has stopped")
        health = await berlin.manage("health")
        assert health["summary"].startswith("paris: stopped")
        assert not re.search("site replace|may be down", str(health)), health
        after = [each.text for each in await list_lines(berlin) if each.time > stopped_at]
        assert not re.search("no answer|closed the connection|cannot be reached", " ".join(after)), after
        for log in (berlin.log, paris.log):
            assert "handover to berlin, because paris is stopping" in log


def test_link_loss_is_not_blamed_on_the_first_pair_of_a_group(active_active_pair, caplog):
    pair = active_active_pair
    for name in ("db", "log"):
        pair.a.pairvol("volume", "add", name, "1M", "--active-active", "--group", "shop")
    pair.b.kill()

    def list_suspensions():
        return [each for each in caplog.messages if re.match("pair (db|log): .*mirroring is suspended", each)]

    asyncio.run(wait_until(lambda: len(list_suspensions()) == 2, within=30, what="both suspensions"))
    assert not any("consistency group failed" in each for each in list_suspensions()), list_suspensions()
