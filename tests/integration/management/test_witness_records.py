"""The records that the sites keep at the witness: stale replicas, restored machines, and forgeries."""

import shutil
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from storage_model.pair.tiebreak import takeover_logs
from storage_model.protocol.pair_status import StatusFlag
from target.api.health_report import Kind
from target.configuration.witness import parse_witness
from target.replication.witness.etcd import Etcd
from target.state.metadata_store import MetadataStore
from target.state.stored_format import METADATA_FILE
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.credentials import can_read, list_credentials
from tests.support.health_waits import has_finding, lacks_finding, wait_for_health
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites

pytestmark = pytest.mark.slow

HOST = "iqn.2026-11.org.example:node1"


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    """Two sites with a witness, and with only the active/passive volume db, whose primary is at berlin."""
    async with ManagedSites(tmp_path) as sites:
        await sites.berlin.manage("volume add", name="db", size="1MiB", mode="active/passive")
        yield sites


@pytest.fixture
async def witness(sites: ManagedSites) -> AsyncIterator[Etcd]:
    async with Etcd(parse_witness("test", {"endpoints": [sites.witness.direct_url]}).endpoints) as client:
        yield client


def read_identity(site: ManagedSite) -> str:
    """Return the identity of a site that is not running."""
    store = MetadataStore(site.state / METADATA_FILE, "", given=False)
    try:
        return store.identity
    finally:
        store.close()


async def until_flag(site: ManagedSite, flag: StatusFlag) -> None:
    async def is_set() -> bool:
        return flag in (await site.status(0)).flags

    await wait_until(is_set, within=TIMEOUT_SECONDS, interval=0.2, what=f"{flag.name} at {site.site}")


async def until_changed(witness: Etcd, key: str, old: str | None) -> None:
    async def has_changed() -> bool:
        return await witness.read(key) != old

    await wait_until(has_changed, within=TIMEOUT_SECONDS, what=f"a new record {key}")


def read_log_key(sites: ManagedSites) -> str:
    """Return the key of the first entry in the takeover log of db. Neither site is running."""
    arrays = "-".join(sorted(read_identity(site)[:12] for site in (sites.berlin, sites.paris)))
    with closing(MetadataStore(sites.berlin.state / METADATA_FILE, "", given=False)) as store:
        (name,) = takeover_logs(store.load_pair("db"))
    return f"pairvol/{arrays}/{name}/db/1"


async def write(site: ManagedSite) -> bool:
    session = await site.admin_session()
    try:
        return (await execute_with_ua_retry(session, 0, write_cdb(0, 1), b"x" * 512, 0, TIMEOUT_SECONDS)).status == 0
    finally:
        session.close()


async def test_takeover_of_a_secondary_that_the_witness_shows_to_be_stale_needs_incomplete(
    sites: ManagedSites, witness: Etcd
) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await paris.stop()
    assert await write(berlin)
    await berlin.stop()
    key = read_log_key(sites)
    await berlin.start()
    await until_changed(witness, key, None)
    await berlin.kill()
    await paris.start()
    await until_flag(paris, StatusFlag.STALE)
    assert (await paris.cli("pair", "takeover", "db", "--force")).status
    assert not (await paris.cli("pair", "takeover", "db", "--force", "--incomplete")).status


async def test_superseded_primary_serves_nothing_although_it_reaches_only_the_witness(
    sites: ManagedSites, witness: Etcd
) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await berlin.stop()
    await paris.stop()
    key = read_log_key(sites)
    await paris.start()
    plan = await paris.cli("pair", "takeover", "db", "--dry-run")
    assert "not even a witness can prove that this replica is current" in " ".join(plan.output.split())
    assert not (await paris.cli("pair", "takeover", "db", "--force")).status
    await until_changed(witness, key, None)
    await paris.stop()
    await berlin.start()
    assert not await can_read(berlin)
    await paris.start()
    assert not (await berlin.cli("pair", "wait", "db", "in-sync")).status


async def test_restored_primary_serves_nothing_until_a_takeover_accepts_the_loss(
    sites: ManagedSites, witness: Etcd, tmp_path: Path
) -> None:
    berlin = sites.berlin
    await berlin.stop()
    key = f"pairvol/mark/{read_identity(berlin)}"
    shutil.copytree(berlin.state, tmp_path / "backup")
    for _ in range(2):  # the backup may have a counter that had not reached the witness yet
        before = await witness.read(key)
        await berlin.start()
        await until_changed(witness, key, before)
        await berlin.stop()
    await sites.paris.kill()
    shutil.rmtree(berlin.state)
    (tmp_path / "backup").rename(berlin.state)
    await berlin.start()
    assert not await can_read(berlin)
    await until_flag(berlin, StatusFlag.QUARANTINED)
    assert (await berlin.cli("pair", "takeover", "db", "--force")).status
    assert not (await berlin.cli("pair", "takeover", "db", "--force", "--incomplete")).status
    await berlin.stop()
    await berlin.start()
    assert await can_read(berlin)


async def test_forged_revocation_removes_no_host_and_is_reported_until_the_witness_is_set_again(
    sites: ManagedSites, witness: Etcd
) -> None:
    berlin = sites.berlin
    await berlin.manage("host add", name=HOST, volumes=["db"])
    await berlin.stop()
    key = f"pairvol/catalog/{read_identity(berlin)}"
    old = await witness.read(key) or ""
    await witness.compare_and_swap(key, old or None, '{"horizon":999} ' + old.rpartition(" ")[2])
    await berlin.start()
    await wait_for_health(berlin, has_finding(Kind.WITNESS_FALSE_RECORD))
    assert await list_credentials(berlin, "host")
    await sites.linked()
    assert not (await berlin.cli("witness", "set", sites.witness.direct_url)).status
    await wait_for_health(berlin, lacks_finding(Kind.WITNESS_FALSE_RECORD))
