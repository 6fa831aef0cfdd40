"""The catalog and the groups at two sites: lost sites, backups, partitions, and the conflicts that follow a merge.

Each scenario starts with the volumes of ``invocations.SETUP``, and asserts its expectations.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from target.state.site_files import SiteFiles
from tests.campaigns.simulation.management.invocations import NODE
from tests.campaigns.simulation.management.state_disk import read_image
from tests.campaigns.simulation.management.steps import query
from tests.campaigns.simulation.management.world import ADDRESSES, World
from tests.campaigns.simulation.management.writer import Writer

type Scenario = Callable[[World], Coroutine[Any, Any, None]]
SCENARIOS: list[Scenario] = []
OTHER = "iqn.2026-11.org.example:other"
_SETTLE_SECONDS = 12.0
"""The time in which the sites notice a fault or its repair, and finish what follows from it."""


def scenario(function: Scenario) -> Scenario:
    SCENARIOS.append(function)
    return function


async def _describe(world: World, site: str, key: str) -> dict[str, object]:
    return {each["name"]: each[key] for each in (await query(world, "volume list", site))["volumes"]}


async def _list_hosts(world: World, site: str) -> dict[str, list[str]]:
    own, *_ = (await query(world, "host list", site))["sites"]
    return {host["name"]: host["volumes"] for host in own["hosts"] if host["managed"]}


async def _count_snapshots(world: World, name: str, site: str = "berlin") -> int:
    listed = (await query(world, "snapshot list", site))["snapshots"]
    return sum((each["site"], each["name"], each["state"]) == (site, name, "valid") for each in listed)


async def _expect_refusal(world: World, line: str, text: str, site: str = "berlin") -> None:
    reply = await world.pairvol(line, site)
    assert reply.status and text in reply.error, reply


async def _expect_finding(world: World, kind: str, text: str, site: str = "berlin") -> list[str]:
    """Return the commands that health advises for its finding of ``kind`` that has ``text``."""
    findings = (await query(world, "health", site))["findings"]
    found = [each for each in findings if each["kind"] == kind and text in f"{each['text']} {each['detail']}"]
    assert len(found) == 1, findings
    return [fix["command"] for fix in found[0]["fixes"]]


async def _follow(world: World, commands: str, site: str = "berlin") -> None:
    for command in commands.split(" && "):
        await world.must(command.removeprefix("pairvol "), site)


async def _expect_healthy(world: World) -> None:
    await asyncio.sleep(_SETTLE_SECONDS)
    for site in world.sites:
        await world.must("health", site)


async def _kill(world: World, site: str) -> None:
    world.sites[site].freeze(loses_power=False)()
    await asyncio.sleep(_SETTLE_SECONDS)


async def _start(world: World, site: str) -> None:
    world.sites[site].start()
    await asyncio.sleep(_SETTLE_SECONDS)


@asynccontextmanager
async def _partitioned(world: World) -> AsyncIterator[None]:
    """Cut the link during the block. Afterwards, the sites have merged their catalogs."""
    ends = tuple(ADDRESSES.values())
    world.network.block(*ends)
    world.network.block(*reversed(ends))
    await asyncio.sleep(_SETTLE_SECONDS)
    yield
    world.network.unblock(*ends)
    world.network.unblock(*reversed(ends))
    await asyncio.sleep(_SETTLE_SECONDS)


async def _write(world: World) -> Writer:
    """Write to each volume of the host NODE, and return the host."""
    writer = Writer(world, await query(world, f"host add {NODE}"))
    writer.start()
    await asyncio.sleep(2)
    await writer.stop()
    return writer


# A lost or restored site


@scenario
async def restored_site_catches_up_with_all_commands(world: World) -> None:
    await world.must(f"host add {OTHER} --volume db")
    await world.must("volume add old 1M --active-active --group db")
    backup = read_image(world.sites["paris"].disk.root)
    await world.must(f"host remove {OTHER}")
    await world.must("volume remove old --erase --force")
    await world.must("volume grow db 2M")
    await world.must("volume add new 1M --active-active --group db")
    await world.must(f"host set {NODE} --group db")
    writer = await _write(world)
    await _kill(world, "paris")
    world.sites["paris"].disk.replace_contents(backup)
    await _start(world, "paris")
    assert await _describe(world, "paris", "size") == {"db": "2MiB", "log": "1MiB", "new": "1MiB"}
    assert await _list_hosts(world, "paris") == {NODE: ["db", "log", "new"]}
    for group in ("db", "log"):
        await world.pairvol(f"pair resync {group} --from berlin --force --wait")
    await _expect_healthy(world)
    await world.must("volume verify db")
    assert await writer.check("new") == "complete"


@scenario
async def survivor_stops_replicating_and_the_returning_site_keeps_only_its_file(world: World) -> None:
    wwid = (await _describe(world, "berlin", "wwid"))["db"]
    await _kill(world, "paris")
    writer = await _write(world)
    await _expect_refusal(world, "volume set db --local", "paris, which is not connected and may be serving db")
    await world.must("volume set db --local --force")
    await _start(world, "paris")
    assert "db" not in await _describe(world, "paris", "mode")
    assert (world.sites["paris"].disk.root / "db.img").exists()
    await world.must("volume set db --active-active")
    for site in world.sites:
        assert (await _describe(world, site, "wwid"))["db"] == wwid
    assert await writer.check("db") == "complete"


@scenario
async def removal_by_the_survivor_waits_for_a_decision_about_the_snapshots_of_its_peer(world: World) -> None:
    await world.must("snapshot create log monday --site paris")
    await _kill(world, "paris")
    await world.must("volume set log --local --force")
    await _start(world, "paris")
    await _expect_refusal(world, "volume add log 1M --active-passive", "an earlier command for volume log has not")
    assert await _count_snapshots(world, "log", "paris") == 1
    (command,) = await _expect_finding(world, "not_applied", "has snapshots of it", "paris")
    await _follow(world, command, "paris")
    await _expect_healthy(world)
    assert (await _describe(world, "berlin", "mode"))["log"] == "local"


@scenario
async def site_that_returns_alone_locks_out_removed_hosts_through_the_witness(world: World) -> None:
    await world.must(f"host add {OTHER} --volume db")
    await _kill(world, "paris")
    await world.must(f"host remove {OTHER} --force")
    await world.must(f"host remove {NODE} --volume db --force")
    await _kill(world, "berlin")
    await _start(world, "paris")
    assert await _list_hosts(world, "paris") == {NODE: ["log"]}


@scenario
async def volume_does_not_become_local_if_its_secondary_would_be_kept(world: World) -> None:
    await _expect_refusal(world, "volume set log --local --force", "not the primary replica", "paris")
    await _write(world)
    await _expect_refusal(world, "volume remove log --erase", "the data of volume log at paris is erased")
    await world.must("volume remove log --erase --force")
    assert not [site for site in world.sites.values() if (site.disk.root / "log.img").exists()]


@scenario
async def namesake_at_the_peer_becomes_a_replica_only_if_its_hosts_are_confirmed(world: World) -> None:
    await world.must("volume add solo 1M --local", "paris")
    await world.must(f"host add {OTHER} --volume solo", "paris")
    await _write(world)
    await _expect_refusal(world, "volume set solo --active-active", f"{OTHER} gets access to the data of solo")
    await world.must("volume add mail 1M --local", "paris")
    await _expect_refusal(world, "volume add new 1M --active-active --group mail", "a volume outside that group")


# Conflicts


@scenario
async def overridden_host_setting_is_reported_until_the_advised_command(world: World) -> None:
    async with _partitioned(world):
        await world.must(f"host set {NODE} --address 192.0.2.1 --force")
        await world.must(f"host set {NODE} --address 192.0.2.2 --force", "paris")
    for site in world.sites:
        (command,) = await _expect_finding(world, "overridden", "192.0.2.1", site)
    await _follow(world, command)
    await _expect_healthy(world)


@scenario
async def mutual_chap_from_one_site_and_no_chap_from_the_other_is_a_conflict(world: World) -> None:
    async with _partitioned(world):
        await world.must(f"host set {NODE} --mutual --force")
        await world.must(f"host set {NODE} --no-chap --force", "paris")
    command, _ = await _expect_finding(world, "conflict", "has mutual CHAP, which requires CHAP")
    await _follow(world, command)
    await _expect_healthy(world)


@scenario
async def repeated_command_does_not_fill_the_history(world: World) -> None:
    def count_changes() -> int:
        return len(SiteFiles(world.sites["berlin"].disk.root).load_catalog().history)

    await world.must(f"host set {NODE} --near paris")
    before = count_changes()
    await world.must(f"host set {NODE} --near paris")
    assert count_changes() == before


@scenario
async def ended_schedule_is_not_revived_by_a_concurrent_change(world: World) -> None:
    await world.must("snapshot schedule log --every 5s --keep 50")
    async with _partitioned(world):
        await world.must("snapshot schedule log --off")
        await world.must("snapshot schedule log --every 6s --keep 1 --force", "paris")
        count = await _count_snapshots(world, "log")
    assert await _count_snapshots(world, "log") == count > 1
    (command,) = await _expect_finding(world, "overridden", "--keep 1")
    await _follow(world, command)
    await _expect_healthy(world)


@scenario
async def overridden_schedule_deletes_no_snapshot_until_it_is_confirmed(world: World) -> None:
    async with _partitioned(world):
        await _expect_refusal(world, "snapshot schedule log --every 1d --keep 2", "earlier schedule has left at paris")
        await world.must("snapshot schedule log --every 1d --keep 2 --force")
        await world.must("snapshot schedule log --every 3s --keep 2 --force", "paris")
    assert await _count_snapshots(world, "log") > 2
    (command,) = await _expect_finding(world, "overridden", "--every 1d")
    await _expect_refusal(world, command.removeprefix("pairvol "), "all but 2 of the")
    await _follow(world, f"{command} --force")
    await _expect_healthy(world)
    assert await _count_snapshots(world, "log") <= 3  # one more exists from its creation to the next expiry


@scenario
async def schedules_on_a_volume_and_on_its_group_are_a_conflict(world: World) -> None:
    await world.must("volume add wal 1M --active-passive --group log")
    async with _partitioned(world):
        await world.must("snapshot schedule log --every 3s --keep 1 --force")
        await world.must("snapshot schedule wal --every 1d --keep 1 --force", "paris")
    assert await _count_snapshots(world, "log") > 2
    command, _ = await _expect_finding(world, "conflict", "the schedule of log includes volume wal")
    await _follow(world, command)
    await _expect_healthy(world)
    await _expect_refusal(world, "snapshot schedule wal --every 1d --keep 1", "the schedule of log includes volume wal")


@scenario
async def schedule_of_a_volume_that_the_other_site_has_removed_is_a_conflict(world: World) -> None:
    async with _partitioned(world):
        await world.must("volume remove log --force")
        await world.must("snapshot schedule log --every 1d --keep 1 --force", "paris")
    (command,) = await _expect_finding(world, "conflict", "no such volume or group")
    await _follow(world, command)
    await _expect_healthy(world)


async def _add_while_paris_adds_a_local_volume(world: World, local_volume: str) -> None:
    """Lose paris just before it stores the replicated volume ``new``, and let it add ``local_volume`` alone."""
    backup = read_image(world.sites["paris"].disk.root)
    await world.must("volume add new 1M --active-passive --lun 9")
    await _kill(world, "paris")
    world.sites["paris"].disk.replace_contents(backup)
    async with _partitioned(world):
        await _start(world, "paris")
        await world.must(f"volume add {local_volume}", "paris")


@scenario
async def local_volume_with_the_name_of_a_replicated_one_is_a_conflict(world: World) -> None:
    await _add_while_paris_adds_a_local_volume(world, "new 1M --local")
    _, command = await _expect_finding(world, "conflict", "and of a local one at paris")
    await _follow(world, command, "paris")
    await asyncio.sleep(_SETTLE_SECONDS)
    assert (await _describe(world, "paris", "mode"))["new"] == "active/passive"


@scenario
async def local_volume_with_the_lun_of_a_replicated_one_is_a_conflict(world: World) -> None:
    await _add_while_paris_adds_a_local_volume(world, "mail 1M --local --lun 9")
    _, command = await _expect_finding(world, "conflict", "LUN 9 at paris belongs to both mail and new")
    await _follow(world, command, "paris")
    await asyncio.sleep(_SETTLE_SECONDS)
    assert (await _describe(world, "paris", "lun"))["new"] == 9
    assert (world.sites["paris"].disk.root / "mail.img").exists()


async def _cut_link_during_addition(world: World, lun: int, line_at_paris: str) -> None:
    """Cut the link when only berlin has stored the replicated volume ``new``, and run a command at paris."""

    def cut() -> None:
        world.set_connected("berlin", "paris", is_connected=False)

    world.on_step = cut
    await world.pairvol(f"volume add new 1M --active-passive --lun {lun}")
    world.on_step = lambda: None
    assert "new" in world.sites["berlin"].array.remote.catalog.volumes
    async with _partitioned(world):
        await world.must(line_at_paris, "paris")


@scenario
async def export_with_the_lun_of_a_replicated_volume_is_a_conflict(world: World) -> None:
    await world.must("volume remove solo --force")
    await world.must(f"host add {OTHER} --volume db")
    await world.must("snapshot create log first --site paris")
    await _cut_link_during_addition(world, 253, f"snapshot export log first --host {OTHER}")
    _, command = await _expect_finding(world, "conflict", "LUN 253 at paris belongs to both an exported snapshot")
    await _follow(world, command, "paris")
    await _expect_healthy(world)


@scenario
async def first_advice_for_a_namesake_keeps_both_volumes(world: World) -> None:
    await _cut_link_during_addition(world, 9, "volume add new 2M --local")
    await world.must("snapshot create new first", "paris")
    command, _ = await _expect_finding(world, "conflict", "and of a local one at paris")
    await _follow(world, command)
    await _expect_healthy(world)
    assert [(await _describe(world, site, "size"))["new"] for site in world.sites] == ["1MiB", "2MiB"]
    assert await _count_snapshots(world, "new", "paris") == 1


@scenario
async def replicas_that_both_sites_made_local_conflict_in_wwid_and_then_in_lun(world: World) -> None:
    writer = await _write(world)
    wwid = (await _describe(world, "berlin", "wwid"))["log"]
    await world.must("snapshot create log first --site paris")
    async with _partitioned(world):
        await world.must("pair takeover log --force", "paris")
        for site in world.sites:
            await world.must("volume set log --local --force", site)
    data = (world.sites["paris"].disk.root / "log.img").read_bytes()

    await _expect_finding(world, "conflict", "log at paris and log at berlin are separate volumes", "paris")
    command, _ = await _expect_finding(world, "conflict", "with one WWID")
    await _follow(world, command, "paris")
    await _kill(world, "paris")
    await _start(world, "paris")

    await asyncio.sleep(_SETTLE_SECONDS)
    assert [(await _describe(world, site, "wwid"))["log"] == wwid for site in world.sites] == [True, False]
    assert await _count_snapshots(world, "log", "paris") == 1
    assert (world.sites["paris"].disk.root / "log.img").read_bytes() == data
    assert await writer.check("log") == "complete"

    for site in world.sites:
        (finding,) = (await query(world, "health", site))["findings"]
        assert f"belongs to both log at {site} and log at" in finding["text"]


@scenario
async def wwid_that_both_sites_imported_is_a_conflict(world: World) -> None:
    async with _partitioned(world):
        for name, site in world.sites.items():
            file = site.disk.root / "imported.img"
            await world.must(f"volume add at-{name} 1M --local --file {file} --wwid 36{'1' * 31}", name)
    await _expect_refusal(world, "volume set at-berlin --active-passive", "at-paris at paris has the WWID of")
    await _expect_refusal(world, "volume set db --new-wwid", "shares its WWID")
    _, command = await _expect_finding(world, "conflict", "with one WWID")
    await _follow(world, command)
    await _expect_healthy(world)


# Groups


async def _add_local_group(world: World) -> None:
    await world.must("volume set solo --group shop")
    await world.must("volume add wal 1M --local --group shop")
    await world.must(f"host set {NODE} --group shop")


@scenario
async def local_group_is_mapped_snapshotted_and_restored_as_a_whole(world: World) -> None:
    wwids = await _describe(world, "berlin", "wwid")
    await _add_local_group(world)
    assert wwids.items() <= (await _describe(world, "berlin", "wwid")).items()
    assert (await _describe(world, "berlin", "group"))["wal"] == "shop"
    assert {each["name"] for each in (await query(world, "health"))["volumes"] if each["group"] == "shop"} == {
        "solo",
        "wal",
    }
    assert (await _list_hosts(world, "berlin"))[NODE] == ["db", "log", "solo", "wal"]
    writer = await _write(world)
    assert (await query(world, "snapshot create shop first"))["volumes"] == ["solo", "wal"]
    await world.must("snapshot create wal alone")
    await _expect_refusal(world, "snapshot restore wal alone", "group shop is no longer consistent")
    writer.start()
    await asyncio.sleep(2)
    await writer.stop()
    await world.must("snapshot restore shop first --force")
    for volume in ("solo", "wal"):
        assert "other writes" in await writer.check(volume)
    await world.must("events shop")
    await _expect_refusal(world, "volume add shop 1M --local", "is the name of a group")
    await _expect_refusal(world, "volume add new 1M --active-active --group shop", "consists of local volumes")
    await _expect_refusal(world, "volume add new 1M --local --group db", "consists of active/active volumes")


@scenario
async def local_group_with_an_offline_volume_has_no_partial_snapshot(world: World) -> None:
    await _add_local_group(world)
    await _kill(world, "berlin")
    (world.sites["berlin"].disk.root / "wal.img").unlink()
    await _start(world, "berlin")
    await _expect_refusal(world, "snapshot create shop first", "volume wal is offline")
    await _expect_refusal(world, "snapshot schedule shop --every 1h --keep 2", "volume wal of group shop is offline")


@scenario
async def group_keeps_its_schedule_while_it_is_replicated_and_made_local_volume_by_volume(world: World) -> None:
    await _add_local_group(world)
    await world.must("snapshot schedule shop --every 5s --keep 1")
    await world.must("volume set solo --active-passive")
    await _expect_refusal(world, "volume set wal --active-active", "both active/active and active/passive")
    await asyncio.sleep(_SETTLE_SECONDS)
    newest = (await query(world, "snapshot list shop"))["snapshots"][-1]
    assert sorted(newest["volumes"]) == ["solo", "wal"], newest
    command, _ = await _expect_finding(world, "conflict", "group shop is only partly replicated")
    await _follow(world, command)
    await _expect_healthy(world)

    await _expect_refusal(world, "volume set wal --local", "snapshots of shop no longer include volume wal")
    await world.must("volume set wal --local --group shop --force")
    await world.must("volume set solo --local --force")
    await _expect_healthy(world)
    groups = await _describe(world, "berlin", "group")
    assert groups["solo"] == groups["wal"] == "shop", groups
    await world.must("volume set wal --group wal --force")
    assert (await _describe(world, "berlin", "group"))["wal"] == "wal"


@scenario
async def takeover_and_resync_of_a_part_of_a_group_list_the_tear_as_a_loss(world: World) -> None:
    await world.must("volume add wal 1M --active-passive --group log")
    await world.must(f"host set {NODE} --group log")
    writer = await _write(world)
    async with _partitioned(world):
        writer.start()
        await asyncio.sleep(2)
        await writer.stop()
        await _expect_refusal(world, "pair takeover wal", "group log is no longer consistent", "paris")
        await world.must("pair takeover log --force --incomplete", "paris")
    await _expect_refusal(world, "pair resync wal --from berlin", "with the data of berlin in wal and that of paris")
    commands = await _expect_finding(world, "split_brain", "")
    assert sorted(each.partition(" --accept")[0] for each in commands) == [
        f"pairvol pair resync log --from {site}" for site in world.sites
    ]


@scenario
async def swap_and_takeover_of_one_volume_move_its_group_with_automatic_failover(world: World) -> None:
    await world.must("witness remove --force")
    for name in ("files", "wal"):
        await world.must(f"volume add {name} 1M --auto-failover --group shop")
    await _expect_refusal(world, "pair swap wal --single", "changes its primary site only as a whole", "paris")
    assert "primary site of files" in await world.must("pair swap wal --dry-run", "paris")
    await world.must("pair swap wal", "paris")

    await _kill(world, "paris")
    await _expect_refusal(world, "pair takeover wal", "any writes to files that only paris has")
    await world.must("pair takeover wal --force")
    await world.sites["paris"].start_and_wait()
    await world.must("pair wait shop -t 60")


@scenario
async def witness_remove_reports_the_removal(world: World) -> None:
    assert (await world.must("witness remove --force")).startswith("the witness is removed\n")
