"""``pairvol site replace`` and the ``pairvol join`` of an empty machine, with real arrays.

``PAIRVOL_KILL_ROUNDS=30`` raises the number of replacements that are interrupted by SIGKILL.
"""

import asyncio
import os
import random
import shutil
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from storage_model.options.secret import Secret
from storage_model.options.token import JoinToken
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_persistent_reservation import decode_full_status
from target.api.client import Unreachable
from target.configuration.witness import parse_witness
from target.management.setup import commands
from target.replication.witness.etcd import Etcd
from target.state.site_files import SiteFiles
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import pr_out_cdb, write_cdb
from tests.support.credentials import can_read, list_credentials
from tests.support.health_waits import has_text, wait_for_health
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites
from tests.support.operated_array import sense_of

pytestmark = pytest.mark.slow

HOST = "iqn.2026-11.org.example:node1"
KEY = 0xA1
# LUNs
DB = 0
ARCHIVE = 1


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    """Two sites with the active/active volume db, which ``HOST`` may use."""
    async with ManagedSites(tmp_path) as sites:
        await sites.berlin.manage("volume add", name="db", size="4MiB", mode="active/active", group="shop")
        await sites.berlin.manage("host add", name=HOST, volumes=["db"], near="berlin")
        await until_protected(sites.berlin, sites.paris)
        yield sites


async def log_in(site: ManagedSite, survivor: ManagedSite, isid: bytes = b"\x80first") -> IscsiSession:
    """Log in at ``site`` with the CHAP secret that ``survivor`` has."""
    account = SiteFiles(survivor.state).load_catalog().catalog.hosts[HOST].chap
    assert account is not None
    chap = ChapCredentials(account.user, Secret(account.secret.encode()))
    return await IscsiSession.connect(*site.address, site.iqn, HOST, isid, TIMEOUT_SECONDS, chap=chap)


async def execute(session: IscsiSession, cdb: bytes, data: bytes = b"", length: int = 0) -> ScsiOutcome:
    return await execute_with_ua_retry(session, DB, cdb, data, length, TIMEOUT_SECONDS)


async def reserve(session: IscsiSession) -> None:
    for action, keys in ((PrOutAction.REGISTER, KEY), (PrOutAction.RESERVE, KEY << 64)):
        cdb = pr_out_cdb(action, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
        assert (await execute(session, cdb, keys.to_bytes(16) + bytes(8))).status == 0


async def identify(site: ManagedSite, survivor: ManagedSite) -> tuple[bytes, list[tuple[int, bool]]]:
    """Return the device identification page and the reservation that a new session sees at ``site``."""
    session = await log_in(site, survivor, b"\x80probe")
    try:
        page = await execute(session, *build_command("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION, read=1024))
        status = await execute(session, *build_command("PERSISTENT RESERVE IN/READ FULL STATUS", read=1024))
        return bytes(page.data_in), [(each.key, each.holder) for each in decode_full_status(bytes(status.data_in[8:]))]
    finally:
        session.close()


async def until_protected(*arrays: ManagedSite) -> None:
    async def is_protected(array: ManagedSite) -> bool:
        return (await array.status(DB)).protection is Protection.PROTECTED

    for array in arrays:
        await wait_until(partial(is_protected, array), within=TIMEOUT_SECONDS, retry_on=(SessionError, Unreachable))


async def until_state(array: ManagedSite, lun: int, state: PairState) -> None:
    async def is_reached() -> bool:
        return (await array.status(lun)).state is state

    await wait_until(is_reached, within=TIMEOUT_SECONDS, what=f"{array.name}: LUN {lun} in {state.name}")


async def issue_token(survivor: ManagedSite, lost: str) -> str:
    """Run ``site replace``, and repeat it while the failover has not ended."""
    replace = partial(survivor.manage, "site replace", name=lost)
    return (await wait_until(replace, within=TIMEOUT_SECONDS, retry_on=(UserError,)))["token"]


async def test_file_of_a_replacement_becomes_private(sites: ManagedSites) -> None:
    await sites.paris.kill()
    await until_state(sites.berlin, DB, PairState.PSUE)
    token = await issue_token(sites.berlin, "paris")
    (file := sites.directory / "db.img").write_bytes(bytes(4 << 20))
    file.chmod(0o644)

    assert (await ManagedSite(sites.directory, "rome").pairvol("join", token, f"--file=db={file}")).status != 0
    assert file.stat().st_mode & 0o777 == 0o644
    joined = await sites.new_machine("paris").pairvol("join", token, f"--file=db={file}")
    assert f"{file} is now private" in joined.error
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(("kept", "lost"), [("berlin", "paris"), ("paris", "berlin")])
async def test_empty_machine_takes_the_place_of_the_lost_site(sites: ManagedSites, kept: str, lost: str) -> None:
    survivor = sites[kept]
    old = sites[lost]
    await old.manage("volume add", name="archive", size="1MiB", mode="active/passive")
    await survivor.manage("volume add", name="scratch", size="1MiB", mode="local")
    session = await log_in(survivor, survivor)
    await reserve(session)
    before = await identify(old, survivor)
    old_config = await old.manage("config show")
    for name, message in ((lost, "is connected"), (kept, "is this site"), ("rome", f"are {kept} and {lost}")):
        with pytest.raises(UserError, match=message):
            await survivor.manage("site replace", name=name)
    await old.kill()
    await until_state(survivor, DB, PairState.PSUE)
    with pytest.raises(UserError, match="run pairvol pair takeover archive first"):
        await survivor.manage("site replace", name=lost)
    await survivor.cli("pair", "takeover", "archive", "--force")
    printed = (await survivor.cli("site", "replace", lost)).output.split()
    token = next(word for word in printed if word.startswith("pv1"))

    async def write_records() -> None:
        while is_writing:
            data = os.urandom(512)
            assert (await execute(session, write_cdb(random.randrange(8192), 1), data)).status == 0
            await asyncio.sleep(random.uniform(0, 0.02))

    is_writing = True
    writer = asyncio.create_task(write_records())
    new = sites.new_machine(lost, "127.0.0.2")
    with pytest.raises(UserError, match=f"this token is for site {lost}"):
        await ManagedSite(sites.directory, "rome").join(token)
    with pytest.raises(UserError, match="no replicated volume 'scratch'"):
        await commands.join(new.state, new.options, JoinToken.decode(token), {"scratch": "x"})
    file = sites.directory / "db.img"
    file.write_bytes(b"x" * (5 << 20))
    assert f"the data in {file} is overwritten" in (await new.pairvol("join", token, f"--file=db={file}")).error
    refusal = await new.pairvol("join", token, f"--file=db={file}", "--force")
    assert "has 5242880 bytes, but the volume has 4194304" in refusal.error
    file.unlink()
    new.settings = await commands.join(new.state, new.options, JoinToken.decode(token), {"db": str(file)})
    health = (await survivor.cli("health")).output
    assert "the replacement has not connected yet" in health and "resync" not in health
    await new.start()
    await until_protected(survivor, new)
    await until_state(new, ARCHIVE, PairState.PAIR)
    assert "ERROR" not in new.log and "pair db: this array replaces a lost one" in new.log
    assert await identify(new, survivor) == before and before[1] == [(KEY, True)]
    config = await new.manage("config show")
    assert [volume["name"] for volume in config["volumes"]] == ["archive", "db"]
    assert [rule.get("near") for rule in config["access"]] == [rule.get("near") for rule in old_config["access"]]

    connections = old.log.count(" is up")
    await old.start()
    returned = await old.admin_session()
    assert (await execute(returned, write_cdb(0, 1), bytes(512))).status != 0
    returned.close()
    assert old.log.count(" is up") == connections
    is_writing = False
    await writer
    session.close()
    await until_protected(survivor, new)
    await new.stop()
    assert file.read_bytes() == (survivor.state / "db.img").read_bytes()
    with pytest.raises(UserError, match="has been replaced; choose an empty directory"):
        await old.join(await issue_token(survivor, lost))


async def test_token_ends_if_the_lost_site_has_returned(sites: ManagedSites) -> None:
    berlin = sites.berlin
    old = sites.paris
    await old.stop()
    token = await issue_token(berlin, "paris")
    assert [credential["detail"] for credential in await list_credentials(berlin, "token")] == ["replaces paris"]
    await old.start()
    await until_protected(berlin, old)
    assert not await list_credentials(berlin, "token")
    await old.stop()
    with pytest.raises(UserError, match="the token is void, because paris has returned"):
        await sites.new_machine("paris").join(token)


async def test_site_is_replaced_while_a_volume_of_the_survivor_is_dead(sites: ManagedSites) -> None:
    berlin = sites.berlin
    await berlin.manage("volume add", name="archive", size="1MiB", mode="active/passive")
    await sites.paris.stop()
    earlier = await issue_token(berlin, "paris")
    await berlin.stop()
    (berlin.state / "archive.img").unlink()
    await berlin.start()
    new = sites.new_machine("paris")
    with pytest.raises(UserError, match="the replica of archive at berlin is offline"):
        await new.join(earlier)
    with pytest.raises(UserError, match=r"could no longer supply the data of archive.*--accept"):
        await berlin.manage("site replace", name="paris")
    await new.join((await berlin.manage("site replace", name="paris", force=True))["token"])
    await new.start()
    await until_protected(berlin, new)


@pytest.mark.parametrize("informant", ["survivor", "witness"])
async def test_replaced_machine_does_not_serve_its_p_vol(tmp_path: Path, informant: str) -> None:
    async with ManagedSites(tmp_path, has_witness=informant == "witness") as sites:
        berlin = sites.berlin
        old = sites.paris
        await old.manage("volume add", name="db", size="1MiB", mode="active/passive")
        await old.stop()
        await berlin.cli("pair", "takeover", "db", "--force")
        new = sites.new_machine("paris")
        await new.join(await issue_token(berlin, "paris"))
        if informant == "witness":
            await wait_until(partial(has_retirement, sites), within=TIMEOUT_SECONDS)
            await berlin.stop()
        await old.start()
        assert not await can_read(old)
        assert "berlin has replaced this array" in str(await old.manage("health"))


async def test_replica_that_is_offline_when_its_machine_learns_of_the_replacement_stays_unused(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        berlin = sites.berlin
        old = sites.paris
        await old.manage("volume add", name="db", size="1MiB", mode="active/passive")
        await old.stop()
        await berlin.cli("pair", "takeover", "db", "--force")
        await sites.new_machine("paris").join(await issue_token(berlin, "paris"))
        (file,) = old.state.glob("**/db.img")
        moved = file.rename(tmp_path / "unmounted")
        await old.start()
        await wait_until(lambda: "berlin has replaced this array" in old.log, within=TIMEOUT_SECONDS)
        await berlin.stop()
        await old.stop()
        moved.rename(file)
        await old.start()
        assert not await can_read(old)
        assert "rolled back" in str(await old.manage("health"))


async def has_retirement(sites: ManagedSites) -> bool:
    with closing(sqlite3.connect(sites.berlin.state / "metadata.sqlite")) as metadata:
        (identity,) = metadata.execute("SELECT identity FROM retired_peer").fetchone()
    client = Etcd(parse_witness("test", {"endpoints": [sites.witness.direct_url]}).endpoints)
    try:
        return "retired by" in str(await client.read(f"pairvol/mark/{identity}"))
    finally:
        await client.close()


async def test_join_in_the_old_directory_says_that_nothing_was_replaced(sites: ManagedSites) -> None:
    await sites.paris.stop()
    result = await sites.paris.join(await issue_token(sites.berlin, "paris"))
    assert "nothing was replaced, and the token is used up" in result["reason"]
    await wait_until(lambda: "site paris: not replaced" in sites.berlin.log, within=TIMEOUT_SECONDS)


async def test_site_that_has_lost_only_its_metadata_needs_no_token(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await paris.kill()
    for file in paris.state.glob("metadata.sqlite*"):
        file.unlink()
    await paris.start()

    async def is_accepted() -> bool:
        return (await berlin.manage("site replace", name="paris"))["token"] is None

    await wait_until(is_accepted, within=TIMEOUT_SECONDS, interval=0.2, retry_on=(UserError,))
    await until_protected(berlin, paris)


@pytest.mark.parametrize(("kept", "removed", "is_lost"), [("berlin", "paris", False), ("paris", "berlin", True)])
async def test_removed_site_is_locked_out_and_another_can_join(
    sites: ManagedSites, kept: str, removed: str, is_lost: bool
) -> None:
    survivor = sites[kept]
    old = sites[removed]
    await survivor.manage("site rekey link")
    session = await log_in(survivor, survivor)
    if is_lost:
        await old.kill()
        await until_state(survivor, DB, PairState.PSUE)
    with pytest.raises(UserError, match=r"first run pairvol volume set db --local$"):
        await survivor.manage("site remove", name=removed, force=True)
    await survivor.manage("volume set", name="db", mode="local", force=True)
    await survivor.manage("site remove", name=removed, force=True)
    assert (await execute(session, write_cdb(0, 1), b"x" * 512)).status == 0
    session.close()
    assert (await survivor.manage("health"))["level"] == "healthy" and not await list_credentials(survivor, "link")
    if is_lost:
        await old.start()
        assert not await can_read(old)
    else:
        await old.manage("site remove", name=kept, force=True)
        assert (await old.manage("health"))["level"] == "healthy"
    new = sites.new_machine(removed)
    token = commands.issue_token(survivor.state)["token"]
    await new.join(token)
    await new.start()
    await new.until_linked()
    assert "address already in use" not in survivor.log
    await survivor.manage("volume set", name="db", mode="active/active")
    await until_protected(survivor, new)
    assert (new.state / "db.img").read_bytes().startswith(b"x" * 512)


async def replace_site(survivor: ManagedSite, new: ManagedSite, steps: asyncio.Queue[str]) -> None:
    """Follow the procedure from its beginning, and put the name of each step in ``steps`` when it begins."""
    steps.put_nowait("site replace")
    try:
        token = (await survivor.manage("site replace", name=new.site))["token"]
    except UserError:
        if not new.running:  # otherwise the rebuild may have ended, which the last step verifies
            raise
        token = None
    if token is not None:
        steps.put_nowait("join")
        await new.join(token)
    if not new.running:
        await new.start()
    steps.put_nowait("rebuild")
    await until_protected(survivor, new)


async def test_replacement_is_completed_by_repeating_it_after_sigkill(sites: ManagedSites) -> None:
    seed = random.randrange(1 << 32)
    rounds = int(os.environ.get("PAIRVOL_KILL_ROUNDS", "2"))
    print(f"seed {seed}")
    chance = random.Random(seed)
    data = os.urandom(1 << 20)
    session = await log_in(sites.berlin, sites.berlin)
    await reserve(session)
    assert (await execute(session, write_cdb(0, len(data) // 512), data)).status == 0
    session.close()
    before = {site: await identify(sites[site], sites.berlin) for site in ("berlin", "paris")}
    for number in range(rounds):
        kept, lost = chance.sample(["berlin", "paris"], 2)
        step, longest = chance.choice([("site replace", 0.02), ("join", 0.15), ("join", 0.15), *[("rebuild", 1.5)] * 3])
        await sites[lost].kill()
        await until_state(sites[kept], DB, PairState.PSUE)
        survivor = sites[kept]
        new = sites.new_machine(lost)
        steps = asyncio.Queue[str]()
        attempt = asyncio.create_task(replace_site(survivor, new, steps))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while await steps.get() != step:
                pass
        await asyncio.sleep(delay := chance.uniform(0, longest))
        victim = new if step == "rebuild" and chance.random() < 0.5 else survivor
        print(f"round {number}: {lost} is lost; killing {victim.name} {delay:.3f} s into {step}")
        await victim.kill()
        attempt.cancel()
        with suppress(asyncio.CancelledError, UserError, SessionError):
            await attempt
        await victim.start()
        await replace_site(survivor, new, steps)
        assert await identify(new, survivor) == before[lost]
        assert (new.state / "db.img").read_bytes().startswith(data)


@pytest.mark.parametrize("has_backup", [False, True], ids=["replaced", "restored"])
async def test_host_from_before_a_restore_is_stale_at_a_site_that_has_forgotten_it(
    sites: ManagedSites, has_backup: bool
) -> None:
    berlin = sites.berlin
    paris = sites.paris
    backup = sites.directory / "backup"
    if has_backup:
        await paris.stop()
        shutil.copytree(paris.state, backup, ignore=shutil.ignore_patterns("*.sock"))
        await paris.start()
        await until_protected(berlin, paris)
    await berlin.manage("snapshot create", name="db", snapshot="nightly")
    for site in (berlin, paris):
        session = await log_in(site, berlin)
        assert (await execute(session, write_cdb(0, 1), b"x" * 512)).status == 0
        session.close()
    await berlin.manage("snapshot restore", name="db", snapshot="nightly", force=True)
    await paris.kill()
    await until_state(berlin, DB, PairState.PSUE)
    if has_backup:
        shutil.rmtree(paris.state)
        backup.rename(paris.state)
    else:
        paris = sites.new_machine("paris")
        await paris.join(await issue_token(berlin, "paris"))
    await paris.start()
    await sites.linked()
    if has_backup:
        await wait_for_health(berlin, has_text("To keep the data of berlin"))  # not "Once paris is connected"
        resync = await berlin.cli("pair", "resync", "shop", "--from", "berlin", "--force", "--wait")
        assert resync.status == 0, resync.error
    await until_protected(berlin, paris)
    with closing(await log_in(paris, berlin)) as session:
        assert sense_of(await execute(session, write_cdb(0, 1), b"y" * 512)) == (5, 0x2500)
        await berlin.manage("host reattach", name=HOST, force=True)
        assert (await execute(session, write_cdb(0, 1), b"z" * 512)).status == 0


async def test_join_that_the_array_completes_keeps_the_file_of_the_new_replica(tmp_path: Path) -> None:
    """The join and the reconciler both add the volume, and the loser must not delete the store of the winner."""
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        await sites.berlin.manage("volume add", name="db", size="4MiB", mode="active/passive")
        await sites.paris.process.kill()
        token = await issue_token(sites.berlin, "paris")
        await sites.berlin.stop()
        new = sites.new_machine("paris")
        assert (await new.join(token))["status"] == "pending"
        await sites.berlin.start()
        await new.start()
        await wait_until(lambda: "joined berlin" in new.log, within=TIMEOUT_SECONDS)
        await until_state(new, DB, PairState.PAIR)
        assert [path.name for path in new.state.glob("db*.img")] == ["db.img"]
