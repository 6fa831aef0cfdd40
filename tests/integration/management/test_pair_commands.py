"""``pairvol pair split``, ``resync``, ``swap``, ``takeover``, ``throttle`` and ``wait`` on two array processes."""

import asyncio
import json
import re
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from storage_model.errors import UserError
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import StatusFlag, VerifyState
from target.testing.harness.processes import ProcessResult
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import BLOCK, ArrayUnderTest, HandWrittenSites
from tests.support.health_waits import has_advice, wait_for_health
from tests.support.management import local_cli, manage

pytestmark = pytest.mark.slow

LUNS = DB, LOG = 0, 1
FIRST_LBA = {"berlin": 100, "paris": 5000}
"""Each site writes to its own region, so that a resync has to undo the writes of one and copy those of the other."""
SITES = tuple(FIRST_LBA)
NEEDS_CONFIRMATION = "; to accept that, repeat it with --accept data:"


class Sites(HandWrittenSites):
    """The active/passive volumes db and log in the group db, with their primary at berlin."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, [PairSpec("db", group="db"), PairSpec("log", group="db")])
        self.name_sites()

    def at(self, site: str) -> ArrayUnderTest:
        return {"berlin": self.a, "paris": self.b}[site]

    async def run(self, site: str, line: str) -> ProcessResult:
        return await local_cli(self.at(site).state, "pair", *line.split())

    async def succeed(self, site: str, line: str) -> str:
        status, output, error = await self.run(site, line)
        assert status == 0, error
        return output

    async def change_nothing(self, site: str, line: str) -> ProcessResult:
        """Run a command that must leave the roles, states, epochs and data of both sites as they are."""
        before = await self._describe()
        result = await self.run(site, line)
        assert await self._describe() == before, result
        return result

    async def refuse(self, site: str, line: str) -> str:
        status, output, error = await self.change_nothing(site, line)
        assert (status, output) == (2, ""), error
        return error

    async def plan(self, site: str, line: str) -> str:
        status, output, error = await self.change_nothing(site, f"{line} --dry-run")
        assert status == 0, error
        return output

    async def _describe(self) -> list[object]:
        statuses = [await array.status(lun) for array in (self.a, self.b) for lun in LUNS]
        return [*((each.role, each.state, each.epoch) for each in statuses), self.list_writers()]

    async def write(self, site: str, lun: int = DB) -> bool:
        return (await self.at(site).write(lun, FIRST_LBA[site], site.encode().ljust(BLOCK))).status == 0

    def list_writers(self) -> list[list[str]]:
        """Return the sites whose writes are in the file of db at berlin, and in that at paris."""
        return [[site for site in SITES if site.encode() in array.file("db")] for array in (self.a, self.b)]

    async def states(self, site: str) -> list[PairState]:
        return [(await self.at(site).status(lun)).state for lun in LUNS]

    async def cut(self) -> None:
        """Cut the link, and wait until both sites have saved the suspension, which follows the link's loss."""
        await super().cut()

        async def is_suspended() -> bool:
            return all([PairState.PAIR not in await self.states(site) for site in SITES])

        await wait_until(is_suspended, what="the suspension at both sites")

    async def split_brain(self) -> None:
        """Make paris the primary by a takeover, and let each site acknowledge a write that the other lacks."""
        await self.cut()
        await self.succeed("paris", "takeover db --force")
        assert await self.write("berlin") and await self.write("paris")
        await self.restore_link()

        async def is_known() -> bool:
            return all([StatusFlag.SPLIT_BRAIN in (await array.status(DB)).flags for array in (self.a, self.b)])

        await wait_until(is_known, what="the split brain at both sites")


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[Sites]:
    async with Sites(tmp_path) as sites:
        await sites.a.control(DB, PairOut.CREATE, PairOption.GROUP)
        for lun in LUNS:
            await sites.mirroring(lun)
        yield sites


def both(state: str, primary: str) -> str:
    return "".join(f"{name}: {state}; the primary site is {primary}\n" for name in ("db", "log"))


@pytest.mark.parametrize("site", SITES)
async def test_split_and_resync_work_at_either_site_and_can_be_repeated(sites: Sites, site: str) -> None:
    assert "would suspend the replication of log, so that only berlin gets" in await sites.plan(site, "split db")
    assert await sites.succeed(site, "split db") == both("split", "berlin")
    assert (await sites.change_nothing(site, "split db")).status == 0
    assert await sites.write("berlin") and not await sites.write("paris")
    assert sites.list_writers() == [["berlin"], []]

    assert "would resync db from berlin to paris" in await sites.plan(site, "resync db")
    assert await sites.succeed(site, "resync db --wait") == both("in sync", "berlin")
    assert sites.list_writers() == 2 * [["berlin"]]
    assert (await sites.change_nothing(site, "resync db")).status == 0


@pytest.mark.parametrize("site", SITES)
async def test_split_secondary_is_readable_only_on_request(sites: Sites, site: str) -> None:
    async def is_readable() -> list[bool]:
        return [(await sites.b.read(lun, 0)).status == 0 for lun in LUNS]

    assert NEEDS_CONFIRMATION in await sites.refuse(site, "split db --writable")
    await sites.succeed(site, "split db --single")
    assert await is_readable() == [False, True]
    assert await sites.write("berlin")

    assert "would allow reads of db at paris" in await sites.plan(site, "split db --readable")
    state = "split, old data readable at paris"
    assert await sites.succeed(site, "split db --readable") == both(state, "berlin")
    assert (await local_cli(sites.at(site).state, "status")).output.count(state) == 2
    error = await sites.refuse(site, "split log --writable --accept data:log")
    assert "if paris may lose its data from the time of the split, overwrite that with pairvol pair resync log" in error
    assert (await sites.change_nothing(site, "split db --readable")).status == 0
    assert await is_readable() == [True, True] and sites.list_writers() == [["berlin"], []]
    assert await sites.succeed(site, "split db") == both("split", "berlin")
    assert await is_readable() == [False, False]

    await sites.succeed(site, "resync db --wait")
    assert sites.list_writers() == 2 * [["berlin"]]
    assert (await local_cli(sites.at(site).state, "cci", "pairsplit", "-g", "db")).status == 0
    assert await is_readable() == [True, True]


async def test_single_selects_the_volume_instead_of_its_group(sites: Sites) -> None:
    assert await sites.succeed("paris", "split db --single") == "db: split; the primary site is berlin\n"
    assert await sites.states("berlin") == [PairState.PSUS, PairState.PAIR]
    assert (await sites.run("berlin", "wait db split --single -t 0")).status == 0
    assert await sites.run("berlin", "wait db split -t 0") == (
        1, "", "pairvol: wait db: timed out after 0 s; log is in sync\n",
    )  # fmt: skip
    await sites.succeed("berlin", "split db")
    await sites.succeed("berlin", "resync db --single --wait")
    assert await sites.states("berlin") == [PairState.PAIR, PairState.PSUS]


@pytest.mark.parametrize("site", SITES)
async def test_resync_discards_writes_to_the_secondary_only_with_force(sites: Sites, site: str) -> None:
    assert "db: split, old data writable at paris" in await sites.succeed(site, "split db --writable --accept data:db")
    assert await sites.write("paris")
    error = await sites.refuse(site, "resync db")
    assert "the writes to db that only paris has are discarded" in error and NEEDS_CONFIRMATION in error
    await sites.succeed(site, "resync db --force --wait")
    assert sites.list_writers() == [[], []]


@pytest.mark.parametrize("site", SITES)
async def test_resync_from_the_secondary_discards_writes_to_the_primary_only_with_force(
    sites: Sites, site: str
) -> None:
    await sites.succeed(site, "split db")
    assert await sites.write("berlin")
    assert "the writes to db that only berlin has are discarded" in await sites.refuse(site, "resync db --from paris")
    output = await sites.succeed(site, "resync db --from paris --force --wait")
    assert output.startswith(both("in sync", "berlin") + "  volume db: the WWID has changed")
    assert sites.list_writers() == [[], []]


@pytest.mark.parametrize("site", SITES)
@pytest.mark.parametrize(("source", "loser"), [SITES, SITES[::-1]])
async def test_resync_after_a_split_brain_keeps_exactly_the_data_of_the_source(
    sites: Sites, site: str, source: str, loser: str
) -> None:
    await sites.split_brain()
    assert f"pairvol pair resync db --from {source}" in await sites.refuse(site, "resync db --force")
    assert "--from rome: no such site" in await sites.refuse(site, "resync db --from rome --force")
    loss = f"the writes to db that only {loser} has are discarded"
    assert loss in await sites.refuse(site, f"resync db --from {source}")
    plan = await sites.plan(site, f"resync db --from {source} --force")
    assert f"would resync db from {source} to {loser}\n" in plan and f"LOSS: {loss}\n" in plan

    await sites.succeed(site, f"resync db --from {source} --force --wait")
    assert sites.list_writers() == 2 * [[source]] and sites.equal(DB)
    assert await sites.states(site) == 2 * [PairState.PAIR]


async def test_swap_moves_the_primary_without_loss_and_needs_the_peer(sites: Sites) -> None:
    assert await sites.write("berlin")
    status, _, error = await sites.change_nothing("berlin", "swap db")
    assert status == 0 and "add --to paris" in error
    assert "would make paris the primary site of db" in await sites.plan("paris", "swap db")
    await sites.succeed("paris", "swap db")
    assert await sites.succeed("berlin", "wait db") == both("in sync", "paris")
    assert await sites.write("paris") and not await sites.write("berlin")
    assert sites.list_writers() == 2 * [["berlin", "paris"]]

    await sites.cut()
    assert "paris is not connected; if it is lost, run pairvol pair takeover db" in await sites.refuse(
        "berlin", "swap db"
    )


async def test_swap_and_verify_run_at_either_site(sites: Sites) -> None:
    assert "--to rome: no such site; use berlin or paris" in await sites.refuse("berlin", "swap db --to rome")
    assert "would make paris the primary site of db" in await sites.plan("berlin", "swap db --to paris")
    assert await sites.succeed("berlin", "swap db --to paris") == both("in sync", "paris")
    assert await sites.change_nothing("berlin", "swap db --to paris") == (0, both("in sync", "paris"), "")
    assert await sites.write("paris") and not await sites.write("berlin")
    await sites.succeed("paris", "swap db --single --to berlin")
    await sites.succeed("paris", "wait db")
    for site in SITES:  # each has one primary
        status, output, error = await local_cli(sites.at(site).state, "volume", "verify", "db")
        assert (status, output.count("compared, equal")) == (0, 2), error
    await sites.cut()
    for array in (sites.a, sites.b):
        await array.until(LOG, PairState.PSUE)
    assert "paris is not connected; see pairvol health" in await sites.refuse("berlin", "swap db --to paris")


@pytest.mark.parametrize("adviser", ["verify", "health"])
async def test_advised_repair_of_a_mismatch_keeps_the_writes_of_hosts(sites: Sites, adviser: str) -> None:
    with (sites.a.state / "db.vol").open("r+b") as file:
        file.seek(1 << 20)
        file.write(b"rot")
    advice = (await local_cli(sites.b.state, "volume", "verify", "db")).output.replace("SITE", "paris")
    if adviser == "health":
        (finding,) = json.loads((await local_cli(sites.a.state, "health", "--json")).output)["findings"]
        (advice,) = (fix["command"] for fix in finding["fixes"] if "paris" in fix["condition"])
    for line in re.findall(r"pairvol pair ([^,&\n]+)", advice):
        await sites.succeed("paris", line)
        if line.startswith("split"):
            writers = [site for site in SITES if await sites.write(site)]
    await sites.mirroring(DB)
    assert writers and sites.list_writers() == [writers, writers]
    assert sites.equal(DB) and b"rot" not in sites.a.file("db")


async def test_swap_does_not_discard_writes(sites: Sites) -> None:
    await sites.succeed("berlin", "split db --writable --accept data:db")
    assert await sites.write("berlin") and await sites.write("paris")
    for line in ("swap db", "takeover db", "takeover db --force"):
        assert "both replicas were written" in await sites.refuse("paris", line)
    assert "--incomplete applies only" in await sites.refuse("paris", "takeover db --force --incomplete")
    assert "both replicas were written" in await sites.refuse("berlin", "swap db --to paris")


async def test_resync_image_is_discarded_only_with_force(sites: Sites) -> None:
    await sites.succeed("berlin", "split db")
    for lba in range(0, 4096, 128):
        assert (await sites.a.write(DB, lba, b"b" * BLOCK)).status == 0
    await sites.succeed("berlin", "throttle db 64KiB")
    await sites.succeed("berlin", "resync db")
    loss = "the resync image of db is discarded, which leaves paris only inconsistent data"
    for line in ("pair split db --writable", "cci pairsplit -g db -rw", "cci pairsplit -g db -S"):
        status, _, error = await local_cli(sites.a.state, *line.split())
        assert status and loss in error, error
    assert (await sites.b.status(DB)).image is not None
    await sites.succeed("berlin", "split db --writable --force")
    assert (await sites.b.status(DB)).image is None


async def test_takeover_needs_force_only_without_the_peer(sites: Sites) -> None:
    await sites.succeed("paris", "takeover db")
    assert await sites.succeed("berlin", "wait db") == both("in sync", "paris")
    await sites.cut()
    loss = "any writes to db that only paris has are missing at berlin"
    error = await sites.refuse("berlin", "takeover db")
    assert loss in error and NEEDS_CONFIRMATION in error
    assert f"LOSS: {loss}; none is on record" in await sites.plan("berlin", "takeover db --force")
    assert not await sites.write("berlin")
    await sites.succeed("berlin", "takeover db --force")
    assert await sites.write("berlin") and await sites.write("berlin", LOG)
    assert (await sites.change_nothing("berlin", "takeover db")).status == 0


async def test_superseded_replica_is_served_only_with_incomplete(sites: Sites) -> None:
    await sites.split_brain()
    await sites.cut()
    assert "use --incomplete" in await sites.refuse("berlin", "takeover db --force")
    assert NEEDS_CONFIRMATION in await sites.refuse("berlin", "takeover db --incomplete")
    await sites.succeed("berlin", "takeover db --incomplete --force")
    await sites.a.reattach()  # because the WWID is new
    assert (await sites.a.status(DB)).role is PairRole.P_VOL and await sites.write("berlin")


@pytest.mark.parametrize(("survivor", "lost"), [SITES, SITES[::-1]])
async def test_resync_rebuilds_a_peer_that_has_lost_its_state(sites: Sites, survivor: str, lost: str) -> None:
    assert await sites.write("berlin")
    await sites.at(lost).kill()
    shutil.rmtree(sites.at(lost).state)
    await sites.at(lost).start()
    line = f"resync db --from {survivor} --accept data:db"
    await wait_for_health(sites.at(survivor), has_advice(f"pair {line}"))
    await sites.refuse(survivor, f"resync db --from {lost} --force")
    assert (await sites.refuse(survivor, line.removesuffix(" --accept data:db"))).count(NEEDS_CONFIRMATION) == 1
    assert f"would resync db from {survivor} to {lost}" in await sites.plan(survivor, line)
    await sites.succeed(survivor, f"{line} --wait")
    assert sites.list_writers() == 2 * [["berlin"]] and await sites.states(survivor) == 2 * [PairState.PAIR]


async def test_throttle_holds_a_copy_back_and_wait_reports_its_end(sites: Sites) -> None:
    await sites.succeed("berlin", "split db")
    for lba in range(0, 8192, 2048):
        assert (await sites.a.write(DB, lba, b"x" * (1 << 20))).status == 0
    assert "would set the copy rate of log to 64K" in await sites.plan("berlin", "throttle db 64K")
    assert (await sites.a.status(DB)).copy_rate == 0
    assert "copy rate of db: at most 64.0 KiB/s\n" in await sites.succeed("paris", "throttle db 64K")
    assert [(await sites.at(site).status(lun)).copy_rate for site in SITES for lun in LUNS] == 4 * [64 << 10]

    await sites.succeed("berlin", "resync db")
    for site in SITES:  # as if an automatic resync had been first
        await sites.succeed(site, "resync db --single --from berlin")
        assert "the pair is copying" in (await sites.run(site, "resync db --single --from paris --force")).error
    waiting = asyncio.create_task(sites.run("paris", "wait db --json"))
    status, _, error = await sites.run("berlin", "wait db -t 0.3")
    assert status == 1 and "timed out after 0.3 s; db is copying" in error and not waiting.done()
    await sites.succeed("berlin", "throttle db unlimited")
    assert [volume["state"] for volume in (await waiting).json()["volumes"]] == 2 * ["in sync"] and sites.equal(DB)


async def list_jobs(sites: Sites, site: str) -> dict[str, Any]:
    return {job["command"]: job for job in (await manage(sites.at(site).state, "job list"))["jobs"]}


async def fill_and_throttle(sites: Sites) -> None:
    """Give db data that takes a minute to copy or to compare."""
    for lba in range(0, 8192, 2048):
        assert (await sites.a.write(DB, lba, b"x" * (1 << 20))).status == 0
    await manage(sites.a.state, "pair throttle", name="db", rate="64K")


async def test_resync_is_a_job_without_a_command_and_cancel_names_the_split(sites: Sites) -> None:
    await manage(sites.a.state, "pair split", name="db", single=True)
    await fill_and_throttle(sites)
    await manage(sites.a.state, "pair resync", name="db", single=True)
    for site in SITES:
        (job,) = (await list_jobs(sites, site)).values()
        assert (job["command"], job["progress"]["text"]) == ("resync db", "copying db")
        with pytest.raises(UserError, match=r"cannot be cancelled; to stop the copy, run pairvol pair split db$"):
            await manage(sites.at(site).state, "job cancel", id=job["id"])
    assert re.search(
        r"resync db +the array +copying db: \d+%, ", (await local_cli(sites.a.state, "job", "list")).output
    )
    await manage(sites.a.state, "pair split", name="db", single=True)
    assert await list_jobs(sites, "berlin") == {}


async def test_cancel_aborts_a_verify_and_its_id_does_not_pass_to_the_next(sites: Sites) -> None:
    await fill_and_throttle(sites)
    await manage(sites.b.state, "volume verify", name="db", single=True, no_wait=True)
    first = (await list_jobs(sites, "berlin"))["verify db"]
    assert first["progress"]["total_bytes"] == (await sites.a.status(DB)).size_bytes
    await manage(sites.a.state, "job cancel", id=first["id"])

    async def is_aborted() -> bool:
        return (await sites.a.status(DB)).verify is VerifyState.ABORTED

    await wait_until(is_aborted, within=20, what="the end of the verify")
    waiting = asyncio.create_task(local_cli(sites.b.state, "volume", "verify", "db", "--single"))

    async def find_next() -> Any:
        return (await list_jobs(sites, "berlin")).get("verify db")

    assert (await wait_until(find_next, within=30, what="the second verify"))["id"] != first["id"]
    (command,) = (await list_jobs(sites, "paris")).values()
    await manage(sites.b.state, "job cancel", id=command["id"])
    assert "cancelled by" in (await waiting).error
    await wait_until(is_aborted, within=20, what="the end of the verify at the other site")


async def test_throttle_that_does_not_reach_the_primary_says_so(sites: Sites) -> None:
    await sites.a.kill()
    _, output, error = await sites.run("paris", "throttle db 64K")
    assert "while paris is the primary site" in output and "no effect until a swap; set the rate at berlin" in error


async def test_wait_for_an_impossible_state_or_an_unknown_name_is_refused(sites: Sites) -> None:
    assert "db has no automatic failover, so it never becomes protected" in await sites.refuse(
        "paris", "wait db protected"
    )
    assert "did you mean log?" in await sites.refuse("paris", "wait logs")


async def test_site_in_place_of_a_volume_is_explained(sites: Sites) -> None:
    advice = "pairvol: paris is a site; give a volume or a group (db)"
    assert await sites.refuse("berlin", "swap paris") == f"{advice}, followed by --to paris\n"
    assert await sites.refuse("berlin", "resync paris") == f"{advice}\n"  # --from paris may be the wrong direction
