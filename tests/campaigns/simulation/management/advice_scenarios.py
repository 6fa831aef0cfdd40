"""The reports and the advice that an administrator gets during a recovery.

Each scenario starts with the volumes of ``invocations.SETUP``, and asserts its expectations.
"""

import asyncio
import os
import re
from unittest.mock import patch

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from storage_model.nexus import ITNexus
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairVerb, Side
from storage_model.process.locations import ISCSI_SOCKET
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.standards.scsi_task import ScsiStatus
from target.api.advice import format_chain
from target.api.commands.hosts import advise_reattach, format_setup_line
from target.health import advice as planned_advice
from target.management.pair_control.group_advice import (
    advise_recreation,
)
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.invocations import NODE
from tests.campaigns.simulation.management.steps import (
    BAD_DATA,
    GOOD_DATA,
    NEW_DATA,
    SETTLE_SECONDS,
    Scenario,
    back_up,
    expect_loss,
    expect_refusal,
    fill,
    find_advice,
    has_data,
    kill,
    list_advice,
    query,
)
from tests.campaigns.simulation.management.world import MACHINES, START_SECONDS, World
from tests.campaigns.simulation.witness import WITNESS
from tests.support.cdbs import read_cdb
from tests.support.operated_array import BLOCK

SCENARIOS: list[Scenario] = []
_TIMEOUT_SECONDS = 5.0


def scenario(function: Scenario) -> Scenario:
    SCENARIOS.append(function)
    return function


async def _read_status(world: World, name: str, site: str) -> ScsiStatus:
    """Return the status of one READ."""

    async def run() -> ScsiStatus:
        path = str(world.sites[site].disk.root / ISCSI_SOCKET)
        isid = b"\x80" + os.urandom(5)
        session = await IscsiSession.connect(path, 0, None, ADMIN_INITIATOR_NAME, isid, _TIMEOUT_SECONDS)
        outcome = await execute_with_ua_retry(session, lun, read_cdb(0, 1), b"", BLOCK, _TIMEOUT_SECONDS)
        await session.logout()
        return ScsiStatus(outcome.status)

    lun = world.sites[site].array.volumes.groups.members[name].lun
    return await Process("host", world.network.machine("host"), world.loop).start(run())


async def _leave_berlin_stale(world: World) -> None:
    """Let paris write to db alone, and lose it before berlin returns."""
    await kill(world, "berlin")
    await fill(world, "db", BAD_DATA, "paris")
    await kill(world, "paris")
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(4 * START_SECONDS)


def _read_wwid(world: World, name: str, site: str = "berlin") -> str:
    return world.sites[site].array.volumes[name].unit.identity.linux_wwid


@scenario
async def disconnected_replica_is_not_in_sync(world: World) -> None:
    await kill(world, "berlin")
    await fill(world, "db", GOOD_DATA, "paris")
    world.set_connected("berlin", "paris", is_connected=False)
    world.sites["berlin"].start()
    await asyncio.sleep(0.5)
    for name in ("db", "log"):
        for state in ("in-sync", "protected"):
            assert (reply := await world.pairvol(f"pair wait {name} {state} -t 0")).status, reply
    world.set_connected("berlin", "paris", is_connected=True)
    assert "db: in sync" in await world.must("pair wait db in-sync -t 60")
    assert (world.sites["berlin"].disk.root / "db.img").read_bytes() == GOOD_DATA


@scenario
async def empty_file_of_a_volume_with_snapshots_is_a_lost_disk(world: World) -> None:
    berlin = world.sites["berlin"]
    await back_up(world, "solo")
    await world.must("snapshot create solo first")
    await berlin.stop()
    (berlin.disk.root / "solo.img").unlink()
    await berlin.start_and_wait()
    assert "touch" not in (await world.pairvol("health")).output
    (berlin.disk.root / "solo.img").touch()
    await world.pairvol("config reload")
    assert "solo.img is empty" in (await world.pairvol("health")).output
    await find_advice(world, "backup restore solo latest --accept data:solo ")
    await expect_loss(world, "volume accept solo", "get other data")
    await expect_refusal(world, "volume accept solo --same-data --force", "is empty")
    await world.must("backup restore solo latest --force")
    assert await has_data(world, "solo", GOOD_DATA)


@scenario
async def empty_file_of_a_volume_with_snapshots_can_be_accepted(world: World) -> None:
    berlin = world.sites["berlin"]
    await fill(world, "solo", GOOD_DATA)
    await world.must("snapshot create solo first")
    old_wwid = _read_wwid(world, "solo")
    await berlin.stop()
    os.truncate(berlin.disk.root / "solo.img", 0)
    await berlin.start_and_wait()
    await expect_loss(world, "volume accept solo", "get other data")
    output = await world.must("volume accept solo --force")
    assert format_setup_line() in output and _read_wwid(world, "solo") in output
    assert await has_data(world, "solo", bytes(len(GOOD_DATA))) and _read_wwid(world, "solo") != old_wwid


@scenario
async def takeover_with_a_new_wwid_prints_the_steps_and_health_names_a_refused_host(world: World) -> None:
    await _leave_berlin_stale(world)
    old_wwid = _read_wwid(world, "db")
    output = await world.must("pair takeover db --force --incomplete")
    command = advise_reattach(NODE, ["db"]).format()
    assert format_setup_line() in output and old_wwid in output and _read_wwid(world, "db") in output
    assert command in output
    server = world.sites["berlin"].array.server
    server.nexus_established(nexus := ITNexus(NODE, bytes(6)))
    await server.nexus_lost(nexus, logged_out=True)
    await world.sites["berlin"].stop()
    await world.sites["berlin"].start_and_wait()
    assert command in await list_advice(world)
    await world.must(command.removeprefix("pairvol "))
    assert command not in await list_advice(world)


async def _take_over_from_running_berlin(world: World) -> None:
    """Cut the link, and let berlin write to the active/passive volume log. Then take over at paris, with a new WWID."""
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await fill(world, "log", NEW_DATA)
    await asyncio.sleep(START_SECONDS)  # until the witness has shown paris that it is stale
    await world.must("pair takeover log --force --incomplete", "paris")
    await asyncio.sleep(START_SECONDS)
    assert _read_wwid(world, "log") != _read_wwid(world, "log", "paris")
    assert await has_data(world, "log", None)


@scenario
async def primary_stops_after_a_takeover_with_a_new_wwid_and_can_be_the_resync_source(world: World) -> None:
    await _take_over_from_running_berlin(world)
    await fill(world, "log", BAD_DATA, "paris")
    health = (await world.pairvol("health")).output
    assert "if paris has taken over, you must choose the data to keep" in health and "paris resyncs" not in health
    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(SETTLE_SECONDS)
    await find_advice(world, "pair resync log --from berlin --accept data:log ")
    await world.must("pair resync log --from berlin --force --wait")
    assert await has_data(world, "log", NEW_DATA) and await has_data(world, "log", NEW_DATA, "paris")


@scenario
async def primary_that_a_takeover_has_stopped_serves_its_wwid_again_after_its_own_takeover(world: World) -> None:
    wwid = _read_wwid(world, "log")
    await _take_over_from_running_berlin(world)
    await kill(world, "paris")
    await find_advice(world, "pair takeover log --accept data:log ")
    await world.must("pair takeover log --force")
    await asyncio.sleep(SETTLE_SECONDS)  # the witness still has the takeover of paris
    assert await has_data(world, "log", NEW_DATA) and _read_wwid(world, "log") == wwid


@scenario
async def each_further_takeover_stops_the_other_site(world: World) -> None:
    await _take_over_from_running_berlin(world)
    await fill(world, "log", BAD_DATA, "paris")
    for site, data, other in [("berlin", NEW_DATA, "paris"), ("paris", BAD_DATA, "berlin")] * 2:
        await world.must("pair takeover log --force --incomplete", site)
        await asyncio.sleep(START_SECONDS)
        assert await has_data(world, "log", data, site) and await has_data(world, "log", None, other)


@scenario
async def site_that_a_second_takeover_has_stopped_can_be_the_source_of_the_new_pair(world: World) -> None:
    await _take_over_from_running_berlin(world)
    await fill(world, "log", BAD_DATA, "paris")
    await world.must("pair takeover log --force --incomplete")
    await asyncio.sleep(START_SECONDS)
    assert "fenced: paris had taken over" in (await world.pairvol("health", "paris")).output
    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "log", NEW_DATA) and await has_data(world, "log", None, "paris")
    for command in (await find_advice(world, "cci pairsplit -S log --force --advice ", "paris")).split(" && "):
        await world.must(command.removeprefix("pairvol "), "paris")
    await asyncio.sleep(START_SECONDS)
    assert await has_data(world, "log", BAD_DATA) and await has_data(world, "log", BAD_DATA, "paris")


async def _resolve_two_takeovers(world: World, source: str, data: bytes) -> None:
    """Take over at both sites while neither reaches the witness, and then follow the advice at ``source``."""
    await world.must("volume set log --fence data")
    world.set_connected("berlin", "paris", is_connected=False)
    for site in "berlin", "paris":
        world.network.block(MACHINES[site], WITNESS)
    for site, written in ("paris", BAD_DATA), ("berlin", NEW_DATA):
        await asyncio.sleep(SETTLE_SECONDS)
        await world.must("pair takeover log --force", site)
        await fill(world, "log", written, site)
    assert await has_data(world, "log", BAD_DATA, "paris")

    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "log", NEW_DATA) and await has_data(world, "log", None, "paris")

    for command in (await find_advice(world, "cci pairsplit -S log --force --advice ", source)).split(" && "):
        await world.must(command.removeprefix("pairvol "), source)
    await asyncio.sleep(START_SECONDS)
    assert await has_data(world, "log", data) and await has_data(world, "log", data, "paris")


@scenario
async def link_stops_the_earlier_takeover_whose_data_can_be_kept(world: World) -> None:
    await _resolve_two_takeovers(world, "paris", BAD_DATA)


@scenario
async def link_stops_the_earlier_takeover_whose_data_can_be_discarded(world: World) -> None:
    await _resolve_two_takeovers(world, "berlin", NEW_DATA)


@scenario
async def takeovers_at_both_sites_give_different_wwids(world: World) -> None:
    original = _read_wwid(world, "log")
    await _take_over_from_running_berlin(world)
    await world.must("pair takeover log --force --incomplete")
    assert len({original, _read_wwid(world, "log"), _read_wwid(world, "log", "paris")}) == 3


@scenario
async def former_primary_that_lacks_later_writes_takes_over_only_with_a_new_wwid(world: World) -> None:
    original = _read_wwid(world, "log")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("pair takeover log --force", "paris")
    await fill(world, "log", NEW_DATA, "paris")
    await asyncio.sleep(START_SECONDS)  # until the witness has shown berlin that it is stale
    assert (await world.pairvol("pair takeover log --force")).status != 0
    await find_advice(world, "pair takeover log --incomplete --accept data:log ")
    await world.must("pair takeover log --force --incomplete")
    assert _read_wwid(world, "log") != original


@scenario
async def backups_continue_after_a_resync_that_changes_the_primary_and_the_wwid(world: World) -> None:
    original = _read_wwid(world, "log")
    await back_up(world, "log")
    await world.must("pair split log")
    await fill(world, "log", BAD_DATA)
    await asyncio.sleep(SETTLE_SECONDS)
    control = world.sites["paris"].array.volumes["log"].control
    assert control is not None
    await control.request(PairRequest(PairVerb.SWAP_RECOVER, control.serial, good_side=Side.S_VOL, force=True))
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("backup run log", "paris")
    assert _read_wwid(world, "log", "paris") != original
    assert "newer data" not in (await world.pairvol("health", "paris")).output


@scenario
async def secondary_without_the_restored_wwid_fails_its_paths_until_the_resync(world: World) -> None:
    await back_up(world, "db")
    await world.must("pair swap db --to paris")
    await world.must("pair wait db protected")
    await _leave_berlin_stale(world)
    await world.must("pair takeover db --force --incomplete")
    (point, *_) = (await query(world, "backup list db"))["points"]
    await world.must(f"backup restore db {point['point']} --force")
    await world.sites["paris"].start_and_wait()
    await asyncio.sleep(START_SECONDS)
    assert await _read_status(world, "db", "paris") is ScsiStatus.CHECK_CONDITION
    for site in world.sites:
        health = (await world.pairvol("health", site)).output
        assert "SPLIT BRAIN" in health and "refused at paris" in health and "both sites now use" not in health, health
    assert format_setup_line() in await world.must("pair resync db --from berlin --force --wait")
    await world.must("pair split db")
    assert await has_data(world, "db", GOOD_DATA, "paris")


@scenario
async def resync_after_two_takeovers_names_the_commands_that_work(world: World) -> None:
    await world.must("pair swap db")
    await world.must("pair wait db protected")
    await _leave_berlin_stale(world)
    await world.must("pair takeover db --force --incomplete")
    await world.sites["paris"].start_and_wait()
    await asyncio.sleep(4 * START_SECONDS)
    await find_advice(world, "cci pairsplit -S db --force")
    await expect_refusal(
        world, "pair resync db --from paris --force", f"run at paris: {format_chain(advise_recreation('db'))}"
    )


@scenario
async def advised_takeover_is_refused_after_a_resync_and_in_the_next_outage(world: World) -> None:
    await kill(world, "berlin")
    old = await find_advice(world, "pair takeover log --accept data:log --advice ", "paris")
    await world.sites["berlin"].start_and_wait()
    await world.must("pair wait log in-sync -t 60")
    await expect_refusal(world, old, "this advice is out of date", "paris")

    await kill(world, "berlin")
    await expect_refusal(world, old, "this advice is out of date", "paris")

    new = await find_advice(world, "pair takeover log", "paris")
    await world.sites["paris"].stop()
    await world.sites["paris"].start_and_wait()
    await world.must(new, "paris")
    await fill(world, "log", NEW_DATA, "paris")


@scenario
async def advised_resync_outlasts_a_link_flap_but_not_the_other_choice(world: World) -> None:
    await _take_over_from_running_berlin(world)
    await fill(world, "log", BAD_DATA, "paris")
    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(START_SECONDS)
    choices = {site: await find_advice(world, f"pair resync log --from {site} --accept") for site in world.sites}

    for is_connected in (False, True):
        world.set_connected("berlin", "paris", is_connected=is_connected)
        await asyncio.sleep(START_SECONDS)
    await world.must(f"{choices['berlin']} --wait", "paris")

    await world.must("pair split log --readable")
    await expect_refusal(world, choices["paris"], "this advice is out of date")
    assert await has_data(world, "log", NEW_DATA)


@scenario
async def advice_confirms_the_loss_of_writes_only_once_there_are_some(world: World) -> None:
    await world.must("pair split log --writable --accept data:log")
    early = await find_advice(world, "pair resync log")
    assert early == "pair resync log"

    await fill(world, "log", NEW_DATA, "paris")
    await expect_loss(world, early, "that only paris has")
    await world.must(await find_advice(world, "pair resync log --accept data:log --advice "))


@scenario
async def advised_restore_of_one_volume_of_a_group_runs_as_printed(world: World) -> None:
    berlin = world.sites["berlin"]
    for name in "tables", "wal":
        await world.must(f"volume add {name} 1M --local --group shop")
    await back_up(world, "shop", "tables", "wal")
    await berlin.stop()
    (berlin.disk.root / "wal.img").unlink()
    await berlin.start_and_wait()

    await world.must(await find_advice(world, "backup restore wal"))
    assert await has_data(world, "wal", GOOD_DATA) and await has_data(world, "tables", BAD_DATA)


@scenario
async def advised_restore_of_a_local_volume_is_refused_once_its_store_is_back(world: World) -> None:
    berlin = world.sites["berlin"]
    store = berlin.disk.root / "solo.img"
    await back_up(world, "solo")
    await fill(world, "solo", NEW_DATA)
    await berlin.stop()
    away = store.rename(store.with_suffix(".away"))
    await berlin.start_and_wait()
    restore = await find_advice(world, "backup restore solo")

    away.rename(store)
    await world.must("config reload")
    await expect_refusal(world, restore, "this advice is out of date")
    assert await has_data(world, "solo", NEW_DATA)


@scenario
async def takeover_after_a_power_loss_names_the_unflushed_writes(world: World) -> None:
    await fill(world, "log", NEW_DATA)
    for crash in [site.freeze(loses_power=True) for site in world.sites.values()]:
        crash()
    await asyncio.sleep(SETTLE_SECONDS)
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(START_SECONDS)

    await expect_loss(world, "pair takeover log", "writes that were unflushed when berlin lost power")
    assert "you accept the loss of unflushed writes" in (await world.pairvol("health")).output
    await world.must(await find_advice(world, "pair takeover log --accept data:log"))


@scenario
async def accepted_loss_of_redundancy_does_not_overwrite_a_wrong_file(world: World) -> None:
    wrong = world.sites["paris"].disk.root / "home.img"
    wrong.write_bytes(GOOD_DATA)
    move = f"volume move log --site paris --file {wrong} --accept redundancy:log"

    reply = await world.pairvol(f"{move} --accept data:log", "paris")
    assert reply.error.endswith(f"to accept that, add --accept data:{wrong}\n"), reply
    assert "only one replica" not in reply.error and wrong.read_bytes() == GOOD_DATA

    await world.must(f"{move} --accept data:{wrong}", "paris")


@scenario
async def advised_takeover_is_refused_at_the_other_site(world: World) -> None:
    for site in world.sites:
        world.network.block(MACHINES[site], WITNESS)
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await find_advice(world, "pair takeover db --accept data:db --advice ")
    takeover = await find_advice(world, "pair takeover db --accept data:db --advice ", "paris")

    await world.must(takeover, "paris")
    await expect_refusal(world, takeover, "is for another site")


@scenario
async def advised_move_keeps_the_snapshots_of_a_store_that_is_back(world: World) -> None:
    paris = world.sites["paris"]
    store = paris.disk.root / "log.img"
    await world.must("snapshot create log first", "paris")
    await world.must("pair split log")
    await paris.stop()
    away = store.rename(store.with_suffix(".away"))
    await paris.start_and_wait()
    move = await find_advice(world, "volume move log --site paris --accept snapshots:log", "paris")

    away.rename(store)
    await asyncio.sleep(SETTLE_SECONDS)
    await expect_refusal(world, move, "this advice is out of date", "paris")


@scenario
async def health_of_one_volume_confirms_its_advice_beyond_the_limit(world: World) -> None:
    await world.must("volume add wal 1M --active-passive")
    await kill(world, "berlin")
    with patch.object(planned_advice, "MAX_PLANNED_ADVICE", 1):
        for name in ("log", "wal"):
            assert f"takeover {name} --accept data:{name}" in (await world.pairvol(f"health {name}", "paris")).output


@scenario
async def dry_runs_of_advice_do_not_evaluate_the_array_again(world: World) -> None:
    await world.must("pair split log --writable --accept data:log")
    await kill(world, "paris")
    array = world.sites["berlin"].array
    with patch.object(array, "report", wraps=array.report) as report:
        await find_advice(world, "pair resync log")
    assert report.call_count == 1


@scenario
async def advice_for_replaced_disks_has_exactly_the_confirmations_of_its_plan(world: World) -> None:
    async def check(start: str) -> None:
        line = await find_advice(world, start)
        losses = (await query(world, f"{line} --dry-run"))["losses"]
        assert {f"{each['kind']}:{each['object']}" for each in losses} == set(re.findall(r"--accept (\S+)", line))

    berlin, paris = world.sites.values()
    token = await world.start_vault()
    await paris.stop()
    for name in ("db", "solo"):
        await fill(world, name, NEW_DATA)
        await world.must(f"snapshot create {name} first")
        await world.must(f"backup add {name} {token} --every 52w")
    await asyncio.sleep(START_SECONDS)
    await berlin.stop()
    for store in (berlin.disk.root / "db.img", berlin.disk.root / "solo.img"):
        store.unlink()
        store.write_bytes(BAD_DATA)

    await berlin.start_and_wait()
    for start in ("volume accept solo", "backup restore solo", "backup restore db"):
        await check(start)
    await paris.start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await check("volume move db --site")


@scenario
async def no_restore_is_advised_while_a_resync_can_bring_newer_data(world: World) -> None:
    await back_up(world, "log")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await fill(world, "log", GOOD_DATA)
    await world.must("backup run log")
    await fill(world, "log", NEW_DATA)
    await world.must("pair takeover log --incomplete --force", "paris")
    await asyncio.sleep(SETTLE_SECONDS)
    restore = await find_advice(world, "backup restore log", "paris")

    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(SETTLE_SECONDS)
    await expect_refusal(world, restore, "this advice is out of date", "paris")
    await world.must(await find_advice(world, "pair resync log --from berlin") + " --wait")
    assert await has_data(world, "log", NEW_DATA, "paris")
