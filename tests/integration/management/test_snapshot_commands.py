"""``pairvol snapshot create``, ``list``, ``restore`` and ``delete`` on two array processes."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from storage_model.errors import UserError
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState
from target.api.client import Unreachable
from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.support import pausing_array
from tests.support.array_process import identity
from tests.support.cdbs import write_cdb
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.operated_array import BLOCK

pytestmark = pytest.mark.slow

MIB = 1 << 20
HOST = "iqn.2026-11.org.example:node1"
OFFSETS = (0, 2 * MIB, 5 * MIB)
NOT_READY = (2, 0x0407)


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    sites = ManagedSites(tmp_path)
    sites.berlin.module = sites.paris.module = pausing_array.__name__
    async with sites:
        yield sites


async def add_group(sites: ManagedSites, mode: str) -> None:
    """Add the group shop, with db at LUN 0 and logs at LUN 1, and fill both with "a"."""
    for name in ("db", "logs"):
        await sites.berlin.manage("volume add", name=name, size="8M", mode=mode, group="shop")
    await fill(sites.berlin, b"a")


async def write(session: IscsiSession, lun: int, offset_bytes: int, byte: bytes) -> tuple[int, int] | None:
    """Write one block, and return the sense key and code if that fails."""
    while (outcome := await session.execute(lun, write_cdb(offset_bytes // BLOCK, 1), byte * BLOCK, 0)).status:
        if outcome.sense[2] & 0xF != 6:
            return outcome.sense[2] & 0xF, int.from_bytes(outcome.sense[12:14])
    return None


async def try_write(site: ManagedSite, lun: int = 0) -> tuple[int, int] | None:
    session = await site.admin_session()
    try:
        return await write(session, lun, 7 * MIB, b"x")
    finally:
        await session.logout()


async def fill(site: ManagedSite, byte: bytes) -> None:
    session = await site.admin_session()
    assert not any([await write(session, lun, offset, byte) for lun in (0, 1) for offset in OFFSETS])
    await session.logout()


def contents(site: ManagedSite, name: str) -> bytes:
    """Return the first byte at each of ``OFFSETS``."""
    data = (site.state / f"{name}.img").read_bytes()
    return bytes(data[offset] for offset in OFFSETS)


async def start_paused_restore(site: ManagedSite, snapshot: str) -> asyncio.Task[object]:
    (site.state / "pause").touch()
    count = site.log.count(pausing_array.PAUSED)
    task = asyncio.create_task(restore(site, snapshot))
    await wait_until(lambda: site.log.count(pausing_array.PAUSED) > count or task.done(), within=60, what="the pause")
    assert not task.done(), task.result()
    return task


async def restore(site: ManagedSite, snapshot: str) -> object:
    return await site.manage("snapshot restore", name="shop", snapshot=snapshot, force=True)


async def list_wwids(site: ManagedSite) -> list[str]:
    return [each["wwid"] for each in (await site.manage("volume list"))["volumes"]]


async def kill(site: ManagedSite, command: asyncio.Task[object]) -> None:
    await site.kill()
    with suppress(Unreachable):
        await command


async def until_protected(sites: ManagedSites) -> None:
    async def is_protected() -> bool:
        statuses = [await site.status(lun) for site in (sites.berlin, sites.paris) for lun in (0, 1)]
        return all(each.protection is Protection.PROTECTED for each in statuses)

    await wait_until(is_protected, within=60, what="protection")


async def test_restore_of_an_active_active_group_survives_a_kill_and_admits_no_write(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await add_group(sites, "active/active")
    created = await berlin.cli("snapshot", "create", "shop", "one", "--site", "paris")
    assert created.output == "snapshot one of shop created at paris: db, logs\n"
    await fill(berlin, b"b")
    wwids = await list_wwids(berlin)

    await berlin.manage("host add", name=HOST, volumes=["db"], chap=False)
    host = await berlin.connect(HOST)
    refused = await paris.cli("snapshot", "restore", "shop", "one")
    assert (refused.status, refused.error.count("\n")) == (2, 1)
    assert "all writes to db, logs since snapshot one of shop are lost" in refused.error
    assert "the WWIDs change, so hosts must add the disks again" in refused.error
    assert f"these hosts lose db, logs until you reattach them: {HOST} at berlin" in refused.error
    refused = await paris.cli("snapshot", "restore", "shop", "one", "--keep-wwid", "--force")
    assert f"hosts are logged in: {HOST} at berlin; log them out" in refused.error
    assert (await paris.status(0)).role is PairRole.S_VOL
    await host.logout()

    command = await start_paused_restore(paris, "one")
    assert [await try_write(site, lun) for site in (berlin, paris) for lun in (0, 1)] == [NOT_READY] * 4
    await kill(paris, command)
    assert await try_write(berlin) is not None  # no failover
    await paris.start()
    await sites.linked()
    assert await try_write(paris) == NOT_READY
    assert await try_write(berlin) is not None
    assert (await berlin.cli("pair", "resync", "shop", "--from", "berlin", "--force")).status != 0
    assert [each["state"] for each in (await berlin.manage("snapshot list"))["snapshots"]] == ["restoring"]
    assert "the restore of a snapshot has not finished" in (await paris.cli("health")).output
    assert (contents(paris, "logs"), contents(berlin, "db")) == (b"bbb", b"bbb")

    (paris.state / "pause").unlink()
    await until_protected(sites)
    assert {contents(site, name) for site in (berlin, paris) for name in ("db", "logs")} == {b"aaa"}
    assert "snapshot resync-image of shop: created" in berlin.log
    assert (await paris.cli("volume", "verify", "shop")).status == 0
    assert await list_wwids(berlin) == await list_wwids(paris) and len({*wwids, *await list_wwids(paris)}) == 4
    assert "snapshot restore shop (snapshot one) by" in (await berlin.cli("events", "shop")).output

    await paris.stop()
    await paris.start()
    await until_protected(sites)
    assert "rolled back" not in paris.log + berlin.log


async def test_restore_prints_the_commands_for_hosts_only_if_the_wwids_change(sites: ManagedSites) -> None:
    berlin = sites.berlin
    await berlin.manage("volume add", name="db", size="1MiB", mode="local")
    await berlin.manage("snapshot create", name="db", snapshot="one")
    kept = await berlin.cli("snapshot", "restore", "db", "one", "--force", "--keep-wwid")
    assert kept.status == 0 and "--script" not in kept.output
    output = (await berlin.cli("snapshot", "restore", "db", "one", "--force")).output
    line = output.splitlines()[-1].replace("IQN", "node1").replace("HOST", "node1")
    assert f"berlin$ {line}" in (ROOT / "target/docs/restoring.md").read_text()  # which a Linux guest runs


async def test_overlooked_host_is_rejected_at_both_sites_until_the_printed_command(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await add_group(sites, "active/active")
    await berlin.manage("host add", name=HOST, volumes=["db"], chap=False)
    await berlin.manage("snapshot create", name="shop", snapshot="one")
    at_paris = await paris.connect(HOST)
    assert await write(at_paris, 0, 0, b"b") is None
    command = f"pairvol host reattach {HOST} --volume db,logs --accept host_disk:{HOST}"
    assert command in (await berlin.cli("snapshot", "restore", "shop", "one", "--dry-run")).output
    assert command in (await berlin.cli("snapshot", "restore", "shop", "one", "--force")).output
    await at_paris.logout()

    sessions = [await site.connect(HOST) for site in (berlin, paris)]
    for session in sessions:
        await identity(session, 0)
        assert await write(session, 0, 0, b"c") == (5, 0x2500)
    assert f"pairvol host reattach {HOST} --volume db --accept host_disk:{HOST}" in (await berlin.cli("health")).output
    refused = await berlin.cli(*command.split()[1:-2])
    assert f"{HOST} corrupts db at berlin, db at paris if it has not detached" in refused.error
    assert contents(berlin, "db") == contents(paris, "db") == b"aaa"

    assert "reattach_command='pairvol host reattach" in (await berlin.cli("host", "set", HOST, "--script")).output
    done = await berlin.cli(*command.split()[1:])
    assert f"pairvol host set {HOST} --script" in done.output
    assert "reattach_command=''" in (await berlin.cli("host", "set", HOST, "--script")).output
    assert [await write(session, 0, 0, b"d") for session in sessions] == [None, None]
    assert not (await paris.manage("host reattach", name=HOST.partition(":")[2]))["is_changed"]


async def test_host_that_logged_out_before_a_restore_needs_no_reattach(sites: ManagedSites) -> None:
    berlin = sites.berlin
    await add_group(sites, "active/active")
    await berlin.manage("host add", name=HOST, volumes=["db"], chap=False)
    await berlin.manage("snapshot create", name="shop", snapshot="one")
    session = await berlin.connect(HOST)
    assert await write(session, 0, 0, b"b") is None
    await session.logout()
    await berlin.manage("snapshot restore", name="shop", snapshot="one", force=True)
    assert await write(await berlin.connect(HOST), 0, 0, b"c") is None
    assert "is not rejected and needs no reattach" in (await berlin.cli("host", "reattach", HOST)).output


async def test_restore_at_the_s_vol_keeps_the_roles_and_a_lost_snapshot_is_never_served(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await add_group(sites, "active/passive")
    await paris.manage("snapshot create", name="shop", snapshot="one")
    await fill(berlin, b"b")
    await berlin.manage("snapshot create", name="shop", snapshot="two")
    wwids = await list_wwids(berlin)
    options = ("--force", "--keep-wwid", "--json")
    result = json.loads((await paris.cli("snapshot", "restore", "shop", "one", *options)).output)
    assert list(result["wwids"].values()) == await list_wwids(berlin) == wwids
    assert (result["pairs"], result["notes"]) == ({"db": "in sync", "logs": "in sync"}, [])
    assert result["restored_bytes"] == 2 * len(OFFSETS) * 65536
    assert {contents(site, name) for site in (berlin, paris) for name in ("db", "logs")} == {b"aaa"}
    assert (await berlin.status(1)).role is PairRole.P_VOL

    await kill(berlin, await start_paused_restore(berlin, "two"))
    for side_file in (berlin.state / "logs.img.snapshots").iterdir():
        side_file.write_bytes(b"damaged")
    await berlin.start()
    await sites.linked()
    assert await try_write(berlin) == NOT_READY
    with pytest.raises(UserError, match=r"invalid: .*damaged.*half-restored volumes, run pairvol snapshot delete shop"):
        await restore(berlin, "two")
    with pytest.raises(UserError, match=r"the data of db is replaced with that of paris.*data of logs is"):
        await berlin.manage("snapshot delete", name="shop", snapshot="two")
    await berlin.manage("snapshot delete", name="shop", snapshot="two", force=True)
    assert (await berlin.cli("pair", "wait", "shop")).status == 0
    assert (contents(berlin, "db"), await list_wwids(berlin)) == (b"aaa", wwids)


async def test_armed_quorum_disk_is_armed_again_after_a_restore(sites: ManagedSites) -> None:
    berlin = sites.berlin
    await berlin.manage("volume add", name="shop", size="8M", mode="active/passive", quorum=True)
    if (await berlin.status(0)).state is PairState.PAIR:
        await berlin.cli("pair", "split", "shop")
    await berlin.manage("snapshot create", name="shop", snapshot="one")
    epoch = (await berlin.status(0)).epoch
    result = await berlin.manage("snapshot restore", name="shop", snapshot="one", force=True)
    assert (result["pairs"], result["notes"]) == ({"shop": "armed"}, [])
    assert (await berlin.status(0)).epoch == epoch + 3  # the split, the resync and the new arbiter


async def test_command_suggested_by_the_peer_names_its_site(sites: ManagedSites) -> None:
    await add_group(sites, "active/passive")
    at_paris = {"name": "shop", "snapshot": "one", "site": "paris"}
    await sites.berlin.manage("snapshot create", **at_paris)
    await sites.berlin.manage("host add", name=HOST, volumes=["db"], chap=False)
    await sites.berlin.manage("snapshot export", host=HOST, force=True, **at_paris)
    with pytest.raises(UserError, match=r"first run pairvol snapshot unexport shop one --site paris$"):
        await sites.berlin.manage("snapshot delete", **at_paris)


async def test_bad_input_gets_one_line_with_the_fix(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await add_group(sites, "active/passive")
    await berlin.manage("snapshot create", name="shop", snapshot="one")
    for verb, arguments, expected in (
        ("create", {"name": "shpo"}, "berlin serves no volume or group shpo.*did you mean shop"),
        ("create", {}, "already has a snapshot one; choose another name"),
        ("create", {"snapshot": "a/b"}, "is not a name"),
        ("create", {"snapshot": "resync-image"}, "is reserved"),
        ("create", {"site": "rome"}, "no such site; use berlin or paris"),
        (
            "restore",
            {"snapshot": "other"},
            "shop has no snapshot other at berlin; see .* list shop, and if it is at paris",
        ),
        ("restore", {"name": "db"}, "covers all of shop; give shop instead of db"),
        ("restore", {"site": "paris"}, "run the command there"),
        ("restore", {"abort": True}, "is not being restored"),
        ("delete", {"name": "db"}, "covers all of shop"),
        ("delete", {"site": "paris"}, "one of shop exists only at berlin, not at paris; omit --site paris"),
        ("delete", {"name": "shpo"}, "did you mean shop"),
    ):
        with pytest.raises(UserError, match=expected):
            await berlin.manage(f"snapshot {verb}", **{"name": "shop", "snapshot": "one"} | arguments)

    await berlin.manage("volume add", name="scratch", size="1M", mode="local")
    assert "unknown" not in (await berlin.cli("status")).output
    for line, expected in {
        "volume remove scratch": "volume scratch exists only at berlin, not at paris; run the command there",
        "volume grow scratch 2M": "exists only at berlin",
        "volume verify scratch": "exists only at berlin",
        "snapshot create scratch one": "exists only at berlin",
        "snapshot restore shop one": "snapshot one of shop exists only at berlin",
        "events shopp": "no event names shopp: did you mean shop?",
    }.items():
        status, _, error = await paris.cli(*line.split())
        assert status == 2 and expected in error, (line, error)

    assert (await berlin.cli("pair", "split", "db", "--writable", "--accept", "data:db")).status == 0
    with pytest.raises(UserError, match="pair db was suspended without pair logs"):
        await paris.manage("snapshot create", name="shop", snapshot="two")
    assert "pair db is suspended" in (await paris.manage("snapshot create", name="db", snapshot="two"))["notes"][0]
    with pytest.raises(UserError, match="has a writable secondary, whose changes would be lost"):
        await restore(berlin, "one")
    listed = (await berlin.cli("snapshot", "list", "shop")).output.splitlines()
    assert [line.split()[:3] for line in listed[1:]] == [["shop", "one", "berlin"], ["db", "two", "paris"]]

    await paris.kill()
    with pytest.raises(UserError, match=r"snapshot one of shop at berlin is lost; .*--accept"):
        await berlin.manage("snapshot delete", name="shop", snapshot="one")
    await berlin.manage("snapshot delete", name="shop", snapshot="one", force=True)
    result = await berlin.manage("snapshot list")
    assert result["snapshots"] == [] and "the snapshots of paris are not listed" in result["notes"][0]
