"""The credentials of the sites, ``witness remove``, and the return of a site whose certificate was revoked."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.testing.harness.waiting import wait_until
from tests.support.credentials import can_read, list_credentials
from tests.support.health import list_commands
from tests.support.health_waits import has_advice, wait_for_health
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites

pytestmark = pytest.mark.slow

HOST = "iqn.2026-11.org.example:node1"


async def test_revoked_token_is_refused(tmp_path: Path) -> None:
    berlin = ManagedSite(tmp_path, "berlin")
    paris = ManagedSite(tmp_path, "paris")
    token = berlin.init()
    try:
        await berlin.start()
        (credential,) = await list_credentials(berlin, "token")
        await berlin.manage("site revoke", name=credential["name"], dry_run=True)
        assert (await berlin.cli(*credential["revoke"].split()[1:])).status == 0
        assert not await list_credentials(berlin, "token")
        with pytest.raises(UserError, match="has not issued this join token"):
            await paris.join(token)
    finally:
        await berlin.stop()


async def test_each_listed_command_changes_its_credential(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path) as sites:
        berlin = sites.berlin
        paris = sites.paris
        await berlin.manage("volume add", name="db", size="1MiB", mode="active/active")
        secret = (await berlin.manage("host add", name=HOST, volumes=["db"]))["chap"]["secret"]
        await paris.cli("snapshot", "create", "db", "night")
        await paris.manage("snapshot export", name="db", snapshot="night", host=HOST, force=True)
        listed = (await berlin.manage("site list --credentials"))["grants"]
        both = ["berlin", "paris"]
        kinds = [
            ("link", both),
            ("link", both),
            ("witness", both),
            ("host", both),
            ("export", ["paris"]),
        ]
        assert [(credential["kind"], credential["sites"]) for credential in listed] == kinds
        link, _, witness, host, export = listed
        assert link["expires_at"] and secret not in (await berlin.cli("site", "list", "--credentials")).output
        with pytest.raises(UserError, match="db would no longer fail over automatically"):
            await berlin.manage("witness remove")
        for command in (
            link["rotate"],
            export["revoke"],
            host["revoke"],
            witness["revoke"] + " --force",
        ):
            completed = await berlin.cli(*command.split()[1:])
            assert completed.status == 0, completed
        remaining = (await paris.manage("site list --credentials"))["grants"]
        assert [credential["kind"] for credential in remaining] == ["link", "link"]
        assert remaining[0]["detail"] != link["detail"]
        await sites.witness.stop()
        await paris.kill()
        await wait_until(partial(can_read, berlin), within=TIMEOUT_SECONDS, what="service without the witness")


@pytest.mark.parametrize(("restored_site", "current_site"), [("berlin", "paris"), ("paris", "berlin")])
async def test_backup_from_before_a_rekey_is_held_until_the_advice_has_repaired_it(
    tmp_path: Path, restored_site: str, current_site: str
) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        restored = sites[restored_site]
        current = sites[current_site]
        backup = tmp_path / "backup"
        await restored.manage("volume add", name="db", size="1MiB", mode="active/passive")
        await restored.stop()
        shutil.copytree(restored.state, backup)
        await restored.start()
        await sites.linked()
        revoked = {credential["detail"] for credential in await list_credentials(current, "link")}
        await current.manage("site rekey link")
        await restored.kill()
        shutil.rmtree(restored.state)
        backup.rename(restored.state)
        await restored.start()
        assert not await can_read(restored)
        # Health knows the cause only after the array has fetched the greeting of its peer.
        health = await wait_for_health(restored, has_advice("site set --trust"))
        (advice,) = list_commands(health)
        with pytest.raises(UserError, match="has seen a later state of this array"):
            await restored.manage("site replace", name=current_site)
        with pytest.raises(UserError, match="does not present that certificate"):
            await restored.manage("site set --trust", fingerprint=min(revoked))
        following = (await restored.manage("site set --trust", fingerprint=advice.split()[-1]))["next_command"]
        assert (await current.cli(*following.split()[1:])).status == 0
        await sites.linked()
        assert not await can_read(restored)
        assert revoked.isdisjoint(credential["detail"] for credential in await list_credentials(current, "link"))
        health = await wait_for_health(current, has_advice("pair resync"))
        resync = next(each for each in list_commands(health) if each.startswith("pairvol pair resync"))
        assert (await current.cli(*resync.split()[1:], "--wait")).status == 0
        assert await can_read(restored) and "QUARANTINED -> UP_TO_DATE" not in restored.log
