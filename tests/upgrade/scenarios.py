"""The checks that this checkout must pass on the state of a frozen version, once that is unpacked."""

import asyncio
import itertools
import re
from dataclasses import replace
from pathlib import Path

from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.states import PairRole
from storage_model.process.version import PREVIOUS_RELEASE, VERSION
from storage_model.protocol.hello_frames import VERSIONS
from target.api.health_report import Level
from target.state.stored_format import find_format
from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.support.backups import read_all
from tests.support.cdbs import SYNCHRONIZE_CACHE
from tests.support.hosts import CONFLICT, GOOD, REGION_BYTES, VOLUME_BYTES, Host
from tests.support.managed_sites import ManagedSite
from tests.upgrade.frozen import (
    ACTIVE_ACTIVE,
    ACTIVE_PASSIVE,
    CACHED,
    CHAP,
    CHAP_HOST,
    PREVIOUS_VERSION,
    Expected,
    UpgradeSites,
    read_files,
)
from tests.upgrade.frozen_backups import FIRST, SECOND, source_and_vault, write
from tests.upgrade.history import read_version

BLOCK_BYTES = 512
WRITE_INTERVAL_SECONDS = 0.02
"""The pace of each writer, at which its blocks last for minutes."""
FROZEN_REGIONS = 8
"""The regions at the start of each volume that have the data of the frozen version."""
FREE_BLOCKS = range(FROZEN_REGIONS * REGION_BYTES // BLOCK_BYTES, VOLUME_BYTES // BLOCK_BYTES)


async def check_state_is_served(sites: UpgradeSites, expected: Expected) -> None:
    """Start the installation, and check its data, WWIDs, reservation, hosts and snapshot."""
    berlin, paris = sites.both
    before = read_files(sites.directory)
    has_cached_volume = find_format(berlin.state) >= 11
    for site in sites.both:
        is_earlier = find_format(site.state) < 10
        advised = re.findall(r"pairvol (pair split .*)", await sites.check_configuration(site))
        assert advised == ["pair split ap --readable"] * is_earlier
    assert read_files(sites.directory) == before

    await sites.start()
    for lun, view in expected.volumes["berlin"].items():
        assert await sites.observe(berlin, lun) == view
    assert (await berlin.status(ACTIVE_PASSIVE)).differing_bytes == expected.dirty_bytes == 3 * REGION_BYTES

    # The split secondary has old data, which hosts get only on request.
    assert await sites.node.read(paris, ACTIVE_PASSIVE) is None
    await sites.run(berlin, "pair split ap --readable")
    assert await sites.node.read(paris, ACTIVE_PASSIVE) is not None

    # Only the dirty bits can bring the latest writes to paris.
    await sites.run(berlin, "pair resync ap")
    await sites.until_healthy()
    await sites.make_primary(paris)
    for lun, view in expected.volumes["paris"].items():
        assert await sites.observe(paris, lun) == view
    for site in sites.both:
        assert (await site.status(ACTIVE_ACTIVE)).is_writing_through
    if has_cached_volume:
        assert not (await berlin.status(CACHED)).is_writing_through

    chap = replace(CHAP, user=expected.chap_user)
    session = await IscsiSession.connect(*paris.address, paris.iqn, CHAP_HOST, chap=chap)
    assert await report_luns(session, 10) == [ACTIVE_PASSIVE]
    await session.logout()
    other = Host("other")
    assert await other.list_luns(berlin) == []
    await sites.run(berlin, f"host add {other.iqn} --volume aa --no-chap")
    assert [await other.write(site, ACTIVE_ACTIVE, range(1), "fenced") for site in sites.both] == [CONFLICT] * 2
    (export,) = (await sites.run(berlin, f"snapshot export aa kept --host {other.iqn} --force --json")).json()["luns"]
    assert await other.read(berlin, export["lun"]) == expected.snapshot
    await other.log_out()


class Writer:
    """A multipath host that writes and flushes each free block of ``lun``, and retries a failure at the other site."""

    def __init__(self, sites: UpgradeSites, lun: int) -> None:
        self._sites = sites
        self._lun = lun
        self.acknowledged = bytearray()
        self.task = asyncio.create_task(self._write_blocks())

    async def _write_blocks(self) -> None:
        paths = itertools.cycle(self._sites.both)
        for block in FREE_BLOCKS:
            cdb = bytes.fromhex(f"2a 00 {block:08x} 00 0001 00")
            data = block.to_bytes(8) * (BLOCK_BYTES // 8)
            outcome = ""
            while outcome != GOOD:
                await asyncio.sleep(WRITE_INTERVAL_SECONDS)
                site = next(paths)
                outcome, _ = await self._sites.node.send(site, self._lun, cdb, data)
                if outcome == GOOD:
                    outcome, _ = await self._sites.node.send(site, self._lun, SYNCHRONIZE_CACHE)
            self.acknowledged += data

    async def until_written(self) -> None:
        """Wait for ten more commits."""
        goal = len(self.acknowledged) + 10 * BLOCK_BYTES
        await wait_until(lambda: len(self.acknowledged) >= goal, what=f"writes to LUN {self._lun}")

    async def verify(self, site: ManagedSite) -> None:
        written = bytes(self.acknowledged)
        cdb = bytes.fromhex(f"28 00 {FREE_BLOCKS.start:08x} 00 {len(written) // BLOCK_BYTES:04x} 00")
        assert await self._sites.node.send(site, self._lun, cdb, length=len(written)) == (GOOD, written)


async def check_rolling_upgrade(
    sites: UpgradeSites, expected: Expected, previous_code: Path, order: tuple[str, str]
) -> None:
    """Start the previous release, and follow target/docs/maintenance.md under commits, at the sites in ``order``."""
    previous_version = read_version(previous_code)
    assert previous_version.startswith(PREVIOUS_RELEASE)

    first, second = (getattr(sites, name) for name in order)
    sites.use_code(previous_code)
    await sites.start()
    await sites.run(sites.berlin, "pair resync ap")
    await sites.until_healthy()
    versions = dict.fromkeys(order, previous_version)
    writers = active_active, active_passive = Writer(sites, ACTIVE_ACTIVE), Writer(sites, ACTIVE_PASSIVE)

    async def until_written() -> None:
        await asyncio.gather(*(writer.until_written() for writer in writers))

    try:
        await until_written()
        await sites.witness.stop()
        sites.witness.root = ROOT
        await sites.witness.start()
        for site, other in ((first, second), (second, first)):
            await sites.check_configuration(site)
            await sites.until_healthy()
            await sites.make_primary(other)
            await site.stop()
            await until_written()
            site.root = ROOT
            versions[site.site] = VERSION
            await site.start()
            peer_protocol = PREVIOUS_VERSION.numbers["link"] if site is first else max(VERSIONS)
            for health in await sites.until_healthy():
                assert {each.name: each.version for each in health.sites} == versions
                assert health.level is (Level.HEALTHY if peer_protocol == max(VERSIONS) else Level.AT_RISK)
            for reader in site, other:  # each version reads the events of the other
                events = (await reader.manage("events"))["events"]
                starts = {each["site"]: each["text"] for each in events if each["text"].startswith("array starting")}
                assert {name: text.rpartition(" ")[2] for name, text in starts.items()} == versions
            status = await site.manage("status", verbose=True)
            assert status["array"]["link_round_trips"]["count"]
            assert {each["disk"] is None for each in status["peer_array"]["units"]} == {False}
            await until_written()
            await active_active.verify(site)
            await active_passive.verify(other)
            if site is first:  # each version reads the epochs of a split and a resync
                await sites.run(site, "cci pairsplit ap")
                await sites.run(site, "pair resync ap --wait")
            await sites.run(site, f"volume add new-{site.site} 1M --active-active")
            if site is first is sites.berlin:  # each version confirms a loss that the other has planned
                for here, there in ((site, other), (other, site)):
                    await sites.run(there, f"snapshot create new-{site.site} lost-at-{there.site}")
                    await sites.run(here, f"volume move new-{site.site} --site {there.site} --force")
                    await sites.run(there, f"snapshot delete new-{site.site} lost-at-{there.site}")
    finally:
        for writer in writers:
            writer.task.cancel()
        await asyncio.wait([writer.task for writer in writers])
    for site in sites.both:
        await sites.make_primary(site)
        for writer in writers:
            await writer.verify(site)
        for lun, view in expected.volumes[site.site].items():
            now = await sites.observe(site, lun)
            assert (now.wwid, now.reservation) == (view.wwid, view.reservation)
            assert now.regions[:FROZEN_REGIONS] == view.regions[:FROZEN_REGIONS]


async def check_mixed_takeover(sites: UpgradeSites, previous_code: Path, upgraded: ManagedSite) -> None:
    """Kill the primary of the active/active volume under commits, while only the site ``upgraded`` has this version."""
    sites.use_code(previous_code)
    sites.witness.root = upgraded.root = ROOT
    await sites.start()
    await sites.run(sites.berlin, "pair resync ap")
    await sites.until_healthy()
    is_at_berlin = (await sites.berlin.status(ACTIVE_ACTIVE)).role is PairRole.P_VOL
    primary, survivor = sites.both if is_at_berlin else sites.both[::-1]

    writer = Writer(sites, ACTIVE_ACTIVE)
    try:
        for _ in range(2):  # long enough for the primary to predict the flushes
            await writer.until_written()
        await primary.kill()
        await writer.until_written()
        await writer.verify(survivor)
        status = await survivor.status(ACTIVE_ACTIVE)
        assert status.role is PairRole.P_VOL
        assert status.is_writing_through

        await primary.start()
        await sites.until_healthy()
        await writer.until_written()
    finally:
        writer.task.cancel()
        await asyncio.wait([writer.task])
    for site in sites.both:
        await writer.verify(site)


async def check_backups_continue(directory: Path, **roots: Path) -> None:
    """Restore and continue the frozen backups. ``roots`` has the code of each site that does not run this checkout."""
    async with source_and_vault(directory) as (rome, oslo):
        for site in (oslo, rome):
            site.root = roots.get(site.site, ROOT)
            await site.start()
            (summary,) = (await site.fetch_health()).sites
            assert (summary.version == VERSION) == (site.root == ROOT)

        oldest = (await rome.manage("backup list", name="db"))["points"][0]
        await rome.manage("backup restore", name="db", point=oldest["point"], new_name="first")
        await oslo.manage("backup promote", name="db", new_name="second")
        assert await read_all(rome, "first") + await read_all(oslo, "second") == [FIRST, SECOND]

        assert (await rome.manage("backup run", name="db"))["sent_bytes"] == 0
        await write(rome, SECOND[::-1])
        await rome.manage("backup run", name="db")
        await oslo.manage("backup promote", name="db", new_name="third")
        assert await read_all(oslo, "third") == [SECOND[::-1]]

        assert [each["keep"] for each in (await rome.manage("snapshot schedule list"))["schedules"]] == [2]
        scheduled = (await rome.manage("snapshot list"))["snapshots"][0]
        await rome.manage("snapshot restore", name="db", snapshot=scheduled["snapshot"], force=True)
        assert await read_all(rome, "db") == [FIRST]
