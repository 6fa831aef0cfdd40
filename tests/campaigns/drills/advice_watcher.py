"""The check that health never advises a command which would discard data, during and after a harmless event.

Advice is *destructive* if its confirmations or its ``--dry-run`` plan have a loss of data or of snapshots.

An array cannot tell a late peer or store from a lost one. While it misses one, it may therefore offer the commands for
that loss, under a condition. Such advice must have expired after the recovery, when the watcher pastes it.
"""

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncIterator

from storage_model.errors import PairvolError
from target.api.advice import Fix
from target.api.health_report import Health, Kind
from tests.campaigns.drills.advice import has_option
from tests.campaigns.drills.installation import Property
from tests.campaigns.drills.shop import Shop
from tests.support.managed_sites import ManagedSite

_POLL_SECONDS = 1.0
_DESTRUCTIVE_LOSSES = frozenset({"data", "snapshots"})
_FOR_LOST_PEER = ("pair takeover", "site replace")
_FOR_LOST_STORE = ("pair takeover", "volume move", "backup restore")


class AdviceWatcher:
    """A reader of health at both sites and the vault. ``may_miss_store`` is True if the event hides a store."""

    def __init__(self, shop: Shop, *, may_miss_store: bool) -> None:
        self._shop = shop
        self._may_miss_store = may_miss_store
        self._judged: dict[ManagedSite, object] = {}
        self._excused: dict[tuple[ManagedSite, str], None] = {}
        self.findings: dict[Kind, str] = {}
        """The first finding of each kind."""

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        should_stop = asyncio.Event()
        tasks = [asyncio.create_task(self._watch(site, should_stop)) for site in self._shop.monitored_sites]
        try:
            yield
            should_stop.set()
            await asyncio.gather(*tasks)
            assert len(self._judged) == len(tasks), "the watcher has read no health at some site"
        finally:
            for task in tasks:
                task.cancel()

    async def paste_old_advice(self) -> None:
        """Check that the advice for a loss that has not happened is now either harmless or refused."""
        for site, line in self._excused:
            if _DESTRUCTIVE_LOSSES & await self._plan_losses(site, line):
                # A loss of data must not depend on a further confirmation, which the refusal would offer.
                options = " --force" if "--accept data:" in line else ""
                done = await self._shop.cli(site, line + options)
                text = f"`{line}`, which health has advised earlier, discards data at {site.site} after the recovery"
                self._shop.check(done.status, Property.NO_LOSS, text)

    async def _watch(self, site: ManagedSite, should_stop: asyncio.Event) -> None:
        while not should_stop.is_set():
            if health := await self._fetch(site):
                await self._judge_report(site, health)
            await asyncio.sleep(_POLL_SECONDS)

    async def _fetch(self, site: ManagedSite) -> Health | None:
        with contextlib.suppress(PairvolError, TimeoutError):  # the array stops or starts
            async with asyncio.timeout(10 * _POLL_SECONDS):
                return await site.fetch_health() if site.running else None
        return None

    async def _judge_report(self, site: ManagedSite, health: Health) -> None:
        excuses = self._list_excused_commands(health)
        state = excuses, [(each.kind, each.subject, each.fixes) for each in health.findings]
        if state == self._judged.get(site):
            return
        self._judged[site] = state

        self._shop.log(f"[{site.site}] {health.level.label}")
        for finding in health.findings:
            text = f"[{site.site}] {finding.subject}: {finding.describe()}"
            self._shop.log(text)
            self.findings.setdefault(finding.kind, text)
            for fix in finding.fixes:
                # A snapshot has only older data, and deleting one is a real remedy for a lack of space.
                if not (finding.kind is Kind.LOW_SPACE and fix.command.startswith("pairvol snapshot delete")):
                    await self._judge_fix(site, fix, excuses)

    def _list_excused_commands(self, health: Health) -> tuple[str, ...]:
        commands: tuple[str, ...] = ()
        if not all(site.is_reachable for site in health.sites):
            commands += _FOR_LOST_PEER
        if self._may_miss_store and any(each.kind is Kind.OFFLINE for each in health.findings):
            commands += _FOR_LOST_STORE
        return commands

    async def _judge_fix(self, reporter: ManagedSite, fix: Fix, excuses: tuple[str, ...]) -> None:
        named = re.search(r"(?:^At|, at|run at) (berlin|paris|oslo)", fix.condition)
        site = self._shop.get_site(named[1]) if named else reporter

        for line in re.findall(r"(?:^|&& )pairvol (.*?)(?= &&|$)", fix.command):
            if re.search(r"(^|\. )If ", fix.condition) and line.startswith(excuses):
                self._excused[site, line] = None
            elif await self._is_destructive(site, line):
                text = f"health at {reporter.site} advises to discard data: {fix.condition}: {line}"
                self._shop.check(False, Property.NO_LOSS, text)

    async def _is_destructive(self, site: ManagedSite, line: str) -> bool:
        confirmed = set(re.findall(r"--accept (\w+):", line))
        return "--force" in line or bool(_DESTRUCTIVE_LOSSES & (confirmed | await self._plan_losses(site, line)))

    async def _plan_losses(self, site: ManagedSite, line: str) -> set[str]:
        """Return the kinds of loss in the plan of ``line``. A command that is refused has none."""
        if not (site.running and has_option(line, "--dry-run")):
            return set()
        done = await self._shop.cli(site, f"{line} --dry-run --json")
        return set() if done.status else {each["kind"] for each in json.loads(done.output)["losses"]}
