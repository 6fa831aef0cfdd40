"""An upgraded array loses no flushed write beside a peer of 0.7.0, which caches writes and sends early flushes."""

import signal

import pytest

from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole
from storage_model.protocol.link_frames import WriteFlag
from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import SYNCHRONIZE_CACHE
from tests.support.hosts import GOOD, VOLUME_BYTES, Host
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.upgrade.mixed_sites import MixedSites
from tests.upgrade.traced_array import Trace

pytestmark = [pytest.mark.slow, pytest.mark.suite("upgrade")]

LUN = 0
EARLY = 1
CANCEL = 2
"""The flags of a FLUSH frame in 0.7.0."""
EPOCH_FRAMES = "REQUEST", "PROPOSE", "PAIR_STATUS"
LINK_DELAY_SECONDS = 0.005
"""0.7.0 sends early flushes only if the link is slow, compared with the peer's disk."""


class Upgrade:
    """An active/active volume and its host. The site ``new`` is upgraded first."""

    def __init__(self, directory, previous_code, first):
        self.sites = MixedSites(directory, has_cable=True, uses_cli=True)
        self.sites.cable.delay = LINK_DELAY_SECONDS
        self.new = self.sites[first]
        self.old = self.sites["paris" if first == "berlin" else "berlin"]
        self.both = self.new, self.old
        self.host = Host("node")
        self.traces = {site: Trace(directory / f"{site.site}.trace") for site in self.both}
        self._files = {}
        for site in self.both:
            site.root = previous_code
            site.installed_command = self.traces[site].command

    async def add_volume(self, *options):
        for words in (
            ("volume", "add", "db", str(VOLUME_BYTES), "--lun", str(LUN), "--active-active", *options),
            ("host", "add", self.host.iqn, "--volume", "db", "--no-chap"),
        ):
            done = await self.old.cli(*words)
            assert done.status == 0, done
        self._files = {site: (await site.list_files())["db"] for site in self.both}
        await self.until_protected()

    async def until_protected(self):
        async def is_protected():
            return {(await site.status(LUN)).protection for site in self.both} == {Protection.PROTECTED}

        await wait_until(is_protected, within=TIMEOUT_SECONDS)

    async def upgrade(self, site):
        self.host.disconnect([site])
        await site.stop()
        site.root = ROOT
        await site.start()
        await self.until_protected()

    async def write(self, site, region, label):
        """Write without FUA, and retry until GOOD."""

        async def is_written():
            return await self.host.write(site, LUN, range(region, region + 1), label, fua=False) == GOOD

        await wait_until(is_written, within=TIMEOUT_SECONDS, what=f"the write of {label}")

    async def flush(self, site):
        assert (await self.host.send(site, LUN, SYNCHRONIZE_CACHE))[0] == GOOD

    def has_cached_write(self, site):
        return self.traces[site].has_cached_write(self._files[site])

    def count_flushes(self, site, direction, flags=0):
        return sum(frame.flags == flags for frame in self.traces[site].list_frames(direction, "FLUSH"))

    async def hold_early_reply(self):
        """Commit at the old primary until an early flush follows a write, and omit the flush of that write."""

        async def is_early_flush_sent():
            await self.flush(self.old)
            before = self.count_flushes(self.old, "sent", EARLY)
            await self.write(self.old, 0, "commit")
            return self.count_flushes(self.old, "sent", EARLY) > before

        await wait_until(is_early_flush_sent, within=TIMEOUT_SECONDS)


async def check_old_primary(upgrade):
    """The secondary makes each write durable, accepts both kinds of FLUSH, and forwards its hosts' flushes."""
    old, new = upgrade.old, upgrade.new
    assert (await old.status(LUN)).role is PairRole.P_VOL

    async def is_cancel_sent():
        await upgrade.write(old, 1, "never flushed")
        assert not upgrade.has_cached_write(new)
        return upgrade.count_flushes(old, "sent", CANCEL)

    await upgrade.hold_early_reply()
    await wait_until(is_cancel_sent, within=TIMEOUT_SECONDS)

    async def is_cached_at_primary():
        await upgrade.write(old, 1, "flushed at the secondary")
        return upgrade.has_cached_write(old)

    await wait_until(is_cached_at_primary, within=TIMEOUT_SECONDS)
    before = upgrade.count_flushes(old, "received")
    await upgrade.flush(new)
    assert upgrade.count_flushes(old, "received") > before and not upgrade.has_cached_write(old)
    assert (await new.status(LUN)).protection is Protection.PROTECTED


async def check_takeover_from_paused_primary(upgrade):
    """The paused primary can complete a host's flush with its early reply, so the survivor must cache nothing."""
    old, new = upgrade.old, upgrade.new
    await upgrade.hold_early_reply()
    old.process.send_signal(signal.SIGSTOP)
    for label in ("first after the takeover", "after the takeover"):
        await upgrade.write(new, 2, label)
        assert not upgrade.has_cached_write(new)
    status = await new.status(LUN)
    assert status.role is PairRole.P_VOL and status.is_writing_through

    old.process.send_signal(signal.SIGCONT)
    await upgrade.until_protected()


async def check_old_secondary(upgrade):
    """The primary makes each write durable at both sites, forwards flushes, and sends nothing that is new."""
    old, new = upgrade.old, upgrade.new
    assert (await new.status(LUN)).role is PairRole.P_VOL
    for site in upgrade.both:
        await upgrade.write(site, 3, f"through {site.site}")
        assert not upgrade.has_cached_write(old) and not upgrade.has_cached_write(new)

    before = upgrade.count_flushes(old, "received")
    await upgrade.flush(new)
    assert upgrade.count_flushes(old, "received") > before

    trace = upgrade.traces[old]
    forwarded = trace.list_frames("received", "FORWARDED")
    assert forwarded and not any(frame.flags & WriteFlag.PARALLEL for frame in forwarded)
    epochs = trace.list_frames("received", *EPOCH_FRAMES)
    assert any('"epoch"' in frame.payload for frame in epochs)
    assert not any("write_cache" in frame.payload for frame in epochs)


async def check_setting_takes_effect(upgrade, setting):
    """Both sites are upgraded, and no command has been run."""
    new = upgrade.new

    async def is_in_effect():
        await upgrade.write(new, 4, "after the upgrade")
        is_cached = upgrade.has_cached_write(new)
        before = upgrade.count_flushes(new, "sent")
        await upgrade.flush(new)
        is_forwarded = upgrade.count_flushes(new, "sent") > before
        assert not any(map(upgrade.has_cached_write, upgrade.both))
        return is_cached == is_forwarded == (setting == "on")

    await wait_until(is_in_effect, within=TIMEOUT_SECONDS)


@pytest.mark.parametrize("setting", ["default", "on"])
@pytest.mark.parametrize("first", ["berlin", "paris"])
async def test_no_flushed_write_is_left_in_a_cache_during_the_upgrade(tmp_path, previous_code, first, setting):
    upgrade = Upgrade(tmp_path, previous_code, first)
    async with upgrade.sites:
        await upgrade.add_volume("--write-cache", setting)
        await upgrade.upgrade(upgrade.new)
        await check_old_primary(upgrade)
        await check_takeover_from_paused_primary(upgrade)
        await check_old_secondary(upgrade)

        await upgrade.upgrade(upgrade.old)
        await check_setting_takes_effect(upgrade, setting)
        expected = ["commit", "flushed at the secondary", "after the takeover", f"through {upgrade.old.site}"]
        for site in upgrade.both:
            assert (await upgrade.host.read(site, LUN))[:5] == [*expected, "after the upgrade"]
        await upgrade.host.log_out()

    assert not [log for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
