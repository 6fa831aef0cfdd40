"""``pairvol pair split``, ``resync``, ``swap``, ``takeover``, ``throttle`` and ``wait`` on two array processes."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from storage_model.errors import UserError
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_status import StatusFlag, VerifyState
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSites
from tests.support.management import reattach
from tests.support.operated_array import BLOCK, OPERATOR
from tests.support.pair_commands import DB, LOG, LUNS, NEEDS_CONFIRMATION, SITES, PairCommands

pytestmark = pytest.mark.slow


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    async with ManagedSites(tmp_path, has_witness=False, has_cable=True, has_operator=True) as sites:
        yield sites


@pytest.fixture
async def group(sites: ManagedSites) -> PairCommands:
    """The active/passive volumes db and log in the group db, with their primary at berlin."""
    for name in ("db", "log"):
        await sites.add_pair(name, group="db")
    return PairCommands(sites.berlin, sites.paris)


async def suspend(sites: ManagedSites, group: PairCommands) -> None:
    """Cut the link, and wait until both sites have saved the suspension, which follows the link's loss."""
    await sites.cut_link()

    async def is_suspended() -> bool:
        return all([PairState.PAIR not in await group.states(site) for site in SITES])

    await wait_until(is_suspended, what="the suspension at both sites")


async def cause_split_brain(sites: ManagedSites, group: PairCommands) -> None:
    """Make paris the primary by a takeover, and let each site acknowledge a write that the other lacks."""
    await suspend(sites, group)
    await group.succeed("paris", "takeover db --force")
    assert await group.write("berlin") and await group.write("paris")
    await sites.restore_link()

    async def is_known() -> bool:
        return all([StatusFlag.SPLIT_BRAIN in (await sites[site].status(DB)).flags for site in SITES])

    await wait_until(is_known, what="the split brain at both sites")


def both(state: str, primary: str) -> str:
    return "".join(f"{name}: {state}; the primary site is {primary}\n" for name in ("db", "log"))


@pytest.mark.parametrize("site", SITES)
async def test_split_and_resync_work_at_either_site_and_can_be_repeated(group: PairCommands, site: str) -> None:
    assert "would suspend the replication of log, so that only berlin gets" in await group.plan(site, "split db")
    assert await group.succeed(site, "split db") == both("split", "berlin")
    assert (await group.change_nothing(site, "split db")).status == 0
    assert await group.write("berlin") and not await group.write("paris")
    assert group.list_writers() == [["berlin"], []]

    assert "would resync db from berlin to paris" in await group.plan(site, "resync db")
    assert await group.succeed(site, "resync db --wait") == both("in sync", "berlin")
    assert group.list_writers() == 2 * [["berlin"]]
    assert (await group.change_nothing(site, "resync db")).status == 0


@pytest.mark.parametrize("site", SITES)
async def test_split_secondary_is_readable_only_on_request(group: PairCommands, site: str) -> None:
    async def is_readable() -> list[bool]:
        return [(await group.paris.read(lun, 0)).status == 0 for lun in LUNS]

    assert NEEDS_CONFIRMATION in await group.refuse(site, "split db --writable")
    await group.succeed(site, "split db --single")
    assert await is_readable() == [False, True]
    assert await group.write("berlin")

    assert "would allow reads of db at paris" in await group.plan(site, "split db --readable")
    state = "split, old data readable at paris"
    assert await group.succeed(site, "split db --readable") == both(state, "berlin")
    assert (await group.at(site).cli("status")).output.count(state) == 2
    error = await group.refuse(site, "split log --writable --accept data:log")
    assert "if paris may lose its data from the time of the split, overwrite that with pairvol pair resync log" in error
    assert (await group.change_nothing(site, "split db --readable")).status == 0
    assert await is_readable() == [True, True] and group.list_writers() == [["berlin"], []]
    assert await group.succeed(site, "split db") == both("split", "berlin")
    assert await is_readable() == [False, False]

    await group.succeed(site, "resync db --wait")
    assert group.list_writers() == 2 * [["berlin"]]
    assert (await group.at(site).cli("cci", "pairsplit", "-g", "db")).status == 0
    assert await is_readable() == [True, True]


async def test_single_selects_the_volume_instead_of_its_group(group: PairCommands) -> None:
    assert await group.succeed("paris", "split db --single") == "db: split; the primary site is berlin\n"
    assert await group.states("berlin") == [PairState.PSUS, PairState.PAIR]
    assert (await group.run("berlin", "wait db split --single -t 0")).status == 0
    assert await group.run("berlin", "wait db split -t 0") == (
        1, "", "pairvol: wait db: timed out after 0 s; log is in sync\n",
    )  # fmt: skip
    await group.succeed("berlin", "split db")
    await group.succeed("berlin", "resync db --single --wait")
    assert await group.states("berlin") == [PairState.PAIR, PairState.PSUS]


@pytest.mark.parametrize("site", SITES)
async def test_resync_discards_writes_to_the_secondary_only_with_force(group: PairCommands, site: str) -> None:
    assert "db: split, old data writable at paris" in await group.succeed(site, "split db --writable --accept data:db")
    assert await group.write("paris")
    error = await group.refuse(site, "resync db")
    assert "the writes to db that only paris has are discarded" in error and NEEDS_CONFIRMATION in error
    await group.succeed(site, "resync db --force --wait")
    assert group.list_writers() == [[], []]


@pytest.mark.parametrize("site", SITES)
async def test_resync_from_the_secondary_discards_writes_to_the_primary_only_with_force(
    group: PairCommands, site: str
) -> None:
    await group.succeed(site, "split db")
    assert await group.write("berlin")
    assert "the writes to db that only berlin has are discarded" in await group.refuse(site, "resync db --from paris")
    output = await group.succeed(site, "resync db --from paris --force --wait")
    assert output.startswith(both("in sync", "berlin") + "  volume db: the WWID has changed")
    assert group.list_writers() == [[], []]


@pytest.mark.parametrize("site", SITES)
@pytest.mark.parametrize(("source", "loser"), [SITES, SITES[::-1]])
async def test_resync_after_a_split_brain_keeps_exactly_the_data_of_the_source(
    sites: ManagedSites, group: PairCommands, site: str, source: str, loser: str
) -> None:
    await cause_split_brain(sites, group)
    assert f"pairvol pair resync db --from {source}" in await group.refuse(site, "resync db --force")
    assert "--from rome: no such site" in await group.refuse(site, "resync db --from rome --force")
    loss = f"the writes to db that only {loser} has are discarded"
    assert loss in await group.refuse(site, f"resync db --from {source}")
    plan = await group.plan(site, f"resync db --from {source} --force")
    assert f"would resync db from {source} to {loser}\n" in plan and f"LOSS: {loss}\n" in plan

    await group.succeed(site, f"resync db --from {source} --force --wait")
    assert group.list_writers() == 2 * [[source]] and sites.has_equal_replicas("db")
    assert await group.states(site) == 2 * [PairState.PAIR]


async def test_swap_moves_the_primary_without_loss_and_needs_the_peer(sites: ManagedSites, group: PairCommands) -> None:
    assert await group.write("berlin")
    status, _, error = await group.change_nothing("berlin", "swap db")
    assert status == 0 and "add --to paris" in error
    assert "would make paris the primary site of db" in await group.plan("paris", "swap db")
    await group.succeed("paris", "swap db")
    assert await group.succeed("berlin", "wait db") == both("in sync", "paris")
    assert await group.write("paris") and not await group.write("berlin")
    assert group.list_writers() == 2 * [["berlin", "paris"]]

    await suspend(sites, group)
    assert "paris is not connected; if it is lost, run pairvol pair takeover db" in await group.refuse(
        "berlin", "swap db"
    )


async def test_swap_and_verify_run_at_either_site(sites: ManagedSites, group: PairCommands) -> None:
    assert "--to rome: no such site; use berlin or paris" in await group.refuse("berlin", "swap db --to rome")
    assert "would make paris the primary site of db" in await group.plan("berlin", "swap db --to paris")
    assert await group.succeed("berlin", "swap db --to paris") == both("in sync", "paris")
    assert await group.change_nothing("berlin", "swap db --to paris") == (0, both("in sync", "paris"), "")
    assert await group.write("paris") and not await group.write("berlin")
    await group.succeed("paris", "swap db --single --to berlin")
    await group.succeed("paris", "wait db")
    for site in SITES:  # each has one primary
        status, output, error = await group.at(site).cli("volume", "verify", "db")
        assert (status, output.count("compared, equal")) == (0, 2), error
    await suspend(sites, group)
    for array in (group.berlin, group.paris):
        await array.until(LOG, PairState.PSUE)
    assert "paris is not connected; see pairvol health" in await group.refuse("berlin", "swap db --to paris")


@pytest.mark.parametrize("adviser", ["verify", "health"])
async def test_advised_repair_of_a_mismatch_keeps_the_writes_of_hosts(
    sites: ManagedSites, group: PairCommands, adviser: str
) -> None:
    with (group.berlin.state / "db.img").open("r+b") as file:
        file.seek(1 << 20)
        file.write(b"rot")
    advice = (await group.paris.cli("volume", "verify", "db")).output.replace("SITE", "paris")
    if adviser == "health":
        (finding,) = json.loads((await group.berlin.cli("health", "--json")).output)["findings"]
        (advice,) = (fix["command"] for fix in finding["fixes"] if "paris" in fix["condition"])
    for line in re.findall(r"pairvol pair ([^,&\n]+)", advice):
        await group.succeed("paris", line)
        if line.startswith("split"):
            writers = [site for site in SITES if await group.write(site)]
    await sites.mirroring(DB)
    assert writers and group.list_writers() == [writers, writers]
    assert sites.has_equal_replicas("db") and b"rot" not in group.berlin.file("db")


async def test_swap_does_not_discard_writes(group: PairCommands) -> None:
    await group.succeed("berlin", "split db --writable --accept data:db")
    assert await group.write("berlin") and await group.write("paris")
    for line in ("swap db", "takeover db", "takeover db --force"):
        assert "both replicas were written" in await group.refuse("paris", line)
    assert "--incomplete applies only" in await group.refuse("paris", "takeover db --force --incomplete")
    assert "both replicas were written" in await group.refuse("berlin", "swap db --to paris")


async def test_resync_image_is_discarded_only_with_force(group: PairCommands) -> None:
    await group.succeed("berlin", "split db")
    for lba in range(0, 4096, 128):
        assert (await group.berlin.write(DB, lba, b"b" * BLOCK)).status == 0
    await group.succeed("berlin", "throttle db 64KiB")
    await group.succeed("berlin", "resync db")
    loss = "the resync image of db is discarded, which leaves paris only inconsistent data"
    for line in ("pair split db --writable", "cci pairsplit -g db -rw", "cci pairsplit -g db -S"):
        status, _, error = await group.berlin.cli(*line.split())
        assert status and loss in error, error
    assert (await group.paris.status(DB)).image is not None
    await group.succeed("berlin", "split db --writable --force")
    assert (await group.paris.status(DB)).image is None


async def test_takeover_needs_force_only_without_the_peer(sites: ManagedSites, group: PairCommands) -> None:
    await group.succeed("paris", "takeover db")
    assert await group.succeed("berlin", "wait db") == both("in sync", "paris")
    await suspend(sites, group)
    loss = "any writes to db that only paris has are missing at berlin"
    error = await group.refuse("berlin", "takeover db")
    assert loss in error and NEEDS_CONFIRMATION in error
    assert f"LOSS: {loss}; none is on record" in await group.plan("berlin", "takeover db --force")
    assert not await group.write("berlin")
    await group.succeed("berlin", "takeover db --force")
    assert await group.write("berlin") and await group.write("berlin", LOG)
    assert (await group.change_nothing("berlin", "takeover db")).status == 0


async def test_superseded_replica_is_served_only_with_incomplete(sites: ManagedSites, group: PairCommands) -> None:
    await cause_split_brain(sites, group)
    await suspend(sites, group)
    assert "use --incomplete" in await group.refuse("berlin", "takeover db --force")
    assert NEEDS_CONFIRMATION in await group.refuse("berlin", "takeover db --incomplete")
    await group.succeed("berlin", "takeover db --incomplete --force")
    await reattach(group.berlin.state, OPERATOR)  # because the WWID is new
    assert (await group.berlin.status(DB)).role is PairRole.P_VOL and await group.write("berlin")


async def test_throttle_holds_a_copy_back_and_wait_reports_its_end(sites: ManagedSites, group: PairCommands) -> None:
    await group.succeed("berlin", "split db")
    for lba in range(0, 8192, 2048):
        assert (await group.berlin.write(DB, lba, b"x" * (1 << 20))).status == 0
    assert "would set the copy rate of log to 64K" in await group.plan("berlin", "throttle db 64K")
    assert (await group.berlin.status(DB)).copy_rate == 0
    assert "copy rate of db: at most 64.0 KiB/s\n" in await group.succeed("paris", "throttle db 64K")
    assert [(await group.at(site).status(lun)).copy_rate for site in SITES for lun in LUNS] == 4 * [64 << 10]

    await group.succeed("berlin", "resync db")
    for site in SITES:  # as if an automatic resync had been first
        await group.succeed(site, "resync db --single --from berlin")
        assert "the pair is copying" in (await group.run(site, "resync db --single --from paris --force")).error
    waiting = asyncio.create_task(group.run("paris", "wait db --json"))
    status, _, error = await group.run("berlin", "wait db -t 0.3")
    assert status == 1 and "timed out after 0.3 s; db is copying" in error and not waiting.done()
    await group.succeed("berlin", "throttle db unlimited")
    assert [volume["state"] for volume in (await waiting).json()["volumes"]] == 2 * [
        "in sync"
    ] and sites.has_equal_replicas("db")


async def list_jobs(group: PairCommands, site: str) -> dict[str, Any]:
    return {job["command"]: job for job in (await group.at(site).manage("job list"))["jobs"]}


async def fill_and_throttle(group: PairCommands) -> None:
    """Give db data that takes a minute to copy or to compare."""
    for lba in range(0, 8192, 2048):
        assert (await group.berlin.write(DB, lba, b"x" * (1 << 20))).status == 0
    await group.berlin.manage("pair throttle", name="db", rate="64K")


async def test_resync_is_a_job_without_a_command_and_cancel_names_the_split(group: PairCommands) -> None:
    await group.berlin.manage("pair split", name="db", single=True)
    await fill_and_throttle(group)
    await group.berlin.manage("pair resync", name="db", single=True)
    for site in SITES:
        (job,) = (await list_jobs(group, site)).values()
        assert (job["command"], job["progress"]["text"]) == ("resync db", "copying db")
        with pytest.raises(UserError, match=r"cannot be cancelled; to stop the copy, run pairvol pair split db$"):
            await group.at(site).manage("job cancel", id=job["id"])
    assert re.search(r"resync db +the array +copying db: \d+%, ", (await group.berlin.cli("job", "list")).output)
    await group.berlin.manage("pair split", name="db", single=True)
    assert await list_jobs(group, "berlin") == {}


async def test_cancel_aborts_a_verify_and_its_id_does_not_pass_to_the_next(group: PairCommands) -> None:
    await fill_and_throttle(group)
    await group.paris.manage("volume verify", name="db", single=True, no_wait=True)
    first = (await list_jobs(group, "berlin"))["verify db"]
    assert first["progress"]["total_bytes"] == (await group.berlin.status(DB)).size_bytes
    await group.berlin.manage("job cancel", id=first["id"])

    async def is_aborted() -> bool:
        return (await group.berlin.status(DB)).verify is VerifyState.ABORTED

    await wait_until(is_aborted, within=20, what="the end of the verify")
    waiting = asyncio.create_task(group.paris.cli("volume", "verify", "db", "--single"))

    async def find_next() -> Any:
        return (await list_jobs(group, "berlin")).get("verify db")

    assert (await wait_until(find_next, within=30, what="the second verify"))["id"] != first["id"]
    (command,) = (await list_jobs(group, "paris")).values()
    await group.paris.manage("job cancel", id=command["id"])
    assert "cancelled by" in (await waiting).error
    await wait_until(is_aborted, within=20, what="the end of the verify at the other site")


async def test_throttle_that_does_not_reach_the_primary_says_so(group: PairCommands) -> None:
    await group.berlin.kill()
    _, output, error = await group.run("paris", "throttle db 64K")
    assert "while paris is the primary site" in output and "no effect until a swap; set the rate at berlin" in error


async def test_wait_for_an_impossible_state_or_an_unknown_name_is_refused(group: PairCommands) -> None:
    assert "db has no automatic failover, so it never becomes protected" in await group.refuse(
        "paris", "wait db protected"
    )
    assert "did you mean log?" in await group.refuse("paris", "wait logs")


async def test_site_in_place_of_a_volume_is_explained(group: PairCommands) -> None:
    advice = "pairvol: paris is a site; give a volume or a group (db)"
    assert await group.refuse("berlin", "swap paris") == f"{advice}, followed by --to paris\n"
    assert await group.refuse("berlin", "resync paris") == f"{advice}\n"  # --from paris may be the wrong direction
