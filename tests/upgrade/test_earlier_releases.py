"""This version opens, in one step, the sample installation that each earlier release has written."""

import asyncio
import shutil

import pytest

from storage_model.pair.states import FenceLevel, PairRole
from target.testing.harness.waiting import wait_until
from tests.support.hosts import CONFLICT, GOOD, Host
from tests.support.managed_sites import run_module
from tests.upgrade.frozen import ACTIVE_ACTIVE, ACTIVE_PASSIVE, ALL_VERSIONS, LOCAL, QUORUM, FrozenVersion, read_files
from tests.upgrade.frozen_backups import unpack_backups
from tests.upgrade.frozen_hand_written import HAS_ACTIVE_ACTIVE, SPLIT_PARIS, unpack_hand_written
from tests.upgrade.scenarios import check_backups_continue, check_state_is_served

# One pytest-xdist worker runs all tests, because they share the fixed ports.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("upgrade")]

MANAGED_VERSIONS = [each for each in ALL_VERSIONS if str(each) not in HAS_ACTIVE_ACTIVE]
TAKEOVER_SECONDS = 12
"""More than a restarted array needs to win a tiebreak that its peer has not won."""


@pytest.mark.parametrize("version", MANAGED_VERSIONS, ids=str)
async def test_sites_keep_their_data_wwids_reservation_snapshot_and_hosts_and_then_fail_over(sites, version):
    expected = sites.unpack(version)
    await check_state_is_served(sites, expected)

    if version.read_state_format() >= 8:  # a quorum disk of an earlier release has a fence level instead
        await sites.run(sites.berlin, "pair wait quorum armed -t 30")
        assert (await sites.paris.status(QUORUM)).has_auto_failover

    async def is_written_at_paris():
        return await sites.node.write(sites.paris, ACTIVE_ACTIVE, range(1), "after the upgrade") == GOOD

    await sites.until_healthy()
    await sites.berlin.kill()
    await wait_until(is_written_at_paris, within=60, what="the takeover")


@pytest.mark.parametrize("release", HAS_ACTIVE_ACTIVE)
async def test_hand_written_sites_keep_their_data_and_resync_a_pair_that_differs_at_both(sites, release):
    berlin, paris = sites.both
    expected = unpack_hand_written(sites, release)
    before = read_files(sites.directory)
    for site in sites.both:
        checked = await run_module("target", "config", "check", *site.arguments)
        assert checked.status == 0, checked
    assert read_files(sites.directory) == before

    for site in sites.both:
        await site.start()
    for lun, view in expected.volumes["berlin"].items():
        assert await sites.observe(berlin, lun) == view
    assert await sites.observe(paris, ACTIVE_PASSIVE) == expected.volumes[SPLIT_PARIS][ACTIVE_PASSIVE]
    assert [await Host("other").write(berlin, lun, range(1), "x") for lun in (ACTIVE_ACTIVE, LOCAL)] == [CONFLICT] * 2

    # Only the dirty bits of both sites can make the replicas equal.
    await sites.run(berlin, "pair resync ap --from 30095 --force")
    for pair in ("aa", "ap"):
        await sites.run(berlin, f"pair wait {pair} -t 30")
    assert (await berlin.status(ACTIVE_PASSIVE)).fence is FenceLevel.STATUS
    assert (await berlin.status(QUORUM)).fence is FenceLevel.DATA

    await sites.make_primary(paris)
    if not HAS_ACTIVE_ACTIVE[release]:
        await sites.run(paris, "pair swap aa")
    for lun, view in expected.volumes["paris"].items():
        assert await sites.observe(paris, lun) == view

    # The records of the first start must fit the files too.
    await berlin.stop()
    await berlin.start()
    assert await sites.observe(berlin, LOCAL) == expected.volumes["berlin"][LOCAL]


async def test_empty_state_directory_does_not_pass_for_the_peer_with_its_new_identity(sites):
    berlin, paris = sites.both
    view = unpack_hand_written(sites, "2026-12-25").volumes["paris"][ACTIVE_ACTIVE]
    real = paris.state.rename(sites.directory / "unmounted")
    for site in sites.both:
        await site.start()
    await wait_until(lambda: "its state directory was lost or replaced" in berlin.log, what="the refusal")
    await paris.stop()

    shutil.rmtree(paris.state)
    real.rename(paris.state)
    await paris.start()
    assert (await sites.observe(paris, ACTIVE_ACTIVE)).regions == view.regions


@pytest.mark.parametrize("release", ["2026-12-26", "2026-12-29"])
async def test_loser_of_a_takeover_does_not_serve_under_its_new_identity(sites, release):
    """paris had the P-VOL when it was killed. The verdict at the witness is under the keys of the old identities."""
    berlin, paris = sites.both
    view = sites.unpack(FrozenVersion.of(release)).volumes["berlin"][ACTIVE_ACTIVE]
    await sites.witness.start()

    await berlin.start()
    assert await sites.observe(berlin, ACTIVE_ACTIVE) == view  # the winner needs no peer
    assert "replacement" not in (await berlin.cli("health")).output
    await berlin.stop()

    await paris.start()
    await asyncio.sleep(TAKEOVER_SECONDS)
    assert await sites.node.read(paris, ACTIVE_ACTIVE) is None

    await berlin.start()
    assert (await sites.observe(paris, ACTIVE_ACTIVE)).regions == view.regions
    assert (await berlin.status(ACTIVE_ACTIVE)).role is PairRole.P_VOL
    assert not [site for site in sites.both if "is false" in site.log or "state directory is new" in site.log]


@pytest.mark.parametrize("version", [each for each in ALL_VERSIONS if each.backups.exists()], ids=str)
async def test_backups_are_restored_and_continued(version, tmp_path):
    unpack_backups(version, tmp_path)
    await check_backups_continue(tmp_path)
