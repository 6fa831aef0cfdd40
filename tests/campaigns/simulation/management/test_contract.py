"""Every changing command keeps the contract in ``tests/campaigns/simulation/management/contract.py``."""

import sys

import pytest

from target.cli.table import load_commands
from target.command_framework.client import ApiCommand
from target.testing.harness.processes import run_to_end
from tests.campaigns.simulation.management.contract import ACTIONS, CHECKED
from tests.campaigns.simulation.management.invocations import NOT_INTERRUPTED, READ_ONLY_COMMANDS

pytestmark = pytest.mark.sample("none")

SAMPLE = ("add", "remove", "host-add", "snapshot-delete", "schedule", "reload")


async def check(*names: str) -> None:
    command = [sys.executable, "-m", "tests.campaigns.simulation.management.contract", *names]
    assert await run_to_end(command, 600) == (0, "", "")


def test_each_changing_command_is_checked_unless_the_simulator_cannot_run_it() -> None:
    changing = {each.name for each in load_commands() if isinstance(each, ApiCommand)} - READ_ONLY_COMMANDS
    assert changing - {each.command for each in CHECKED} <= NOT_INTERRUPTED.keys()
    assert {*ACTIONS, *SAMPLE} <= {each.name for each in CHECKED}


async def test_sample_of_commands_keeps_the_contract() -> None:
    await check(*SAMPLE)


@pytest.mark.suite("commands")
@pytest.mark.slow
async def test_all_commands_keep_the_contract() -> None:
    await check()
