"""The completeness of the drills, and the samples that the levels run. ``scripts/verify drills`` runs all."""

import sys
from collections.abc import Callable

import pytest

from target.testing.harness.processes import ROOT, run_to_end
from tests.campaigns.drills.disasters import DISASTERS
from tests.campaigns.drills.drill import list_drills
from tests.campaigns.drills.harmless_events import HARMLESS_EVENTS
from tests.campaigns.drills.mutants import MUTANTS
from tests.campaigns.drills.mutation import Mutant
from tests.campaigns.drills.store_faults.drill import list_store_drills

pytestmark = pytest.mark.sample("one case")

QUICK_SAMPLE = (
    "disk-returns-empty/one-site/file/late",
    "site-lost-in-partition/active-active/file/overlooks",
    "array-restarts/active-passive/file/at-once/power-cut/link-down",
)
HARMLESS_SAMPLE = (
    "harmless-late-mount/one-site/file/at-once",
    "harmless-two-pass-copy/one-site/file/at-once",
    "harmless-link-loss-spans-backup/active-active/file/at-once",
)
ROOT_SAMPLE = (
    "secondary-disk-returns-empty/active-active/block-device/late",
    "disk-fills/one-site/file/late",
    "vault-full/one-site/file/late",
    "harmless-new-host-name/one-site/block-device/at-once",
)
STORE_SAMPLE = (
    "store-full/volume-erase/berlin",
    "store-full/snapshot-delete-oldest/berlin",
    "store-full/snapshot-restore-oldest/berlin",
    "store-hung/volume-grow/berlin",
    "store-hung/snapshot-delete-oldest/berlin",
    "store-hung/snapshot-restore-newest/paris",
)
_DEADLINE_SECONDS = 600.0


async def run(*arguments: str) -> str:
    done = await run_to_end(
        [sys.executable, "-m", "tests.campaigns.drills", "--jobs", "1", *arguments], _DEADLINE_SECONDS
    )
    assert done.status == 0, done.output + done.error
    return done.output


def test_names_of_drills_are_unique_and_include_the_samples() -> None:
    names = [str(drill) for drill in (*list_drills(), *list_store_drills())]
    assert len(names) == len(set(names))
    assert {*QUICK_SAMPLE, *HARMLESS_SAMPLE, *ROOT_SAMPLE, *STORE_SAMPLE, *(each.drill for each in MUTANTS)} <= set(
        names
    )


def test_each_disaster_has_a_drill() -> None:
    assert {drill.disaster for drill in list_drills()} == {*DISASTERS, *HARMLESS_EVENTS}


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_matches_the_source(mutant: Mutant) -> None:
    assert (ROOT / mutant.file).read_text().count(mutant.original) == 1


def test_mutant_is_caught_only_by_its_violation_and_without_a_crash() -> None:
    mutant = MUTANTS[0]._replace(violation="NO_LOSS: db has changed")
    expected = "FAILED drill\n    3 NO_LOSS: db has changed\n"

    assert mutant.is_caught_in(expected)
    assert not mutant.is_caught_in("FAILED drill\n    5 RECOVERS: berlin is not healthy\n")
    assert not mutant.is_caught_in(expected + "    1 ENDS: berlin.log has a traceback\n")


@pytest.mark.sample("none")
async def test_quick_sample_recovers_the_best_copy() -> None:
    await run(*QUICK_SAMPLE)


@pytest.mark.sample("none")
async def test_quick_sample_of_harmless_events_needs_no_confirmation() -> None:
    await run(*HARMLESS_SAMPLE)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
async def test_each_simulated_disaster_recovers_the_best_copy() -> None:
    last_drills = {drill.disaster: str(drill) for drill in list_drills() if not (drill.needs_root or drill.is_harmless)}
    await run(*last_drills.values(), "machine-rolled-back/one-site/file/overlooks")


@pytest.mark.suite("campaigns")
async def test_sample_that_needs_root_recovers_the_best_copy(
    require_root: None, require_tool: Callable[[str], str]
) -> None:
    require_tool("losetup")
    done = await run_to_end([str(ROOT / "scripts" / "verify"), "drills", *ROOT_SAMPLE], _DEADLINE_SECONDS)
    assert done.status == 0, done.output + done.error


@pytest.mark.suite("campaigns")
async def test_commands_on_a_full_or_hung_store_end_and_lose_nothing(require_root, require_tool):
    require_tool("bindfs")
    done = await run_to_end([str(ROOT / "scripts" / "verify"), "drills", *STORE_SAMPLE], _DEADLINE_SECONDS)
    assert done.status == 0, done.output + done.error


@pytest.mark.suite("campaigns")
@pytest.mark.slow
async def test_every_point_is_exact_under_random_faults() -> None:
    await run("--random", "10")


@pytest.mark.suite("campaigns")
@pytest.mark.slow
async def test_seed_of_random_faults_is_repeatable() -> None:
    assert await run("--random", "1") == await run("--random", "1")
