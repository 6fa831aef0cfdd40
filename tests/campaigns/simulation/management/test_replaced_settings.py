"""A command that replaces a setting lists the protection that ends with it, and no other loss."""

import json
from collections.abc import Callable

import pytest

from tests.campaigns.simulation.management.catalog_scenarios import OTHER, Scenario
from tests.campaigns.simulation.management.world import VAULT, World

pytestmark = pytest.mark.sample("none")

STEPS = (
    ("backup add log {token} --every 1h", ""),
    ("backup add log {token} --every 5min", ""),
    ("backup add log --every 1h", ""),
    ("backup add log {token} --every 1w", "redundancy:log"),
    ("backup run log", ""),
    ("backup vault --quota 1G", ""),
    ("backup vault --quota 1", "redundancy:default"),
    ("backup vault --quota 2", ""),
    ("snapshot schedule log --every 1h --keep 24", ""),
    ("snapshot schedule log --every 1d --keep 7", "snapshots:log"),
    ("snapshot schedule log --every 1d --keep 14", ""),
    (f"host add {OTHER} --volume db --no-chap", ""),
    (f"host set {OTHER} --chap --mutual", ""),
    (f"host add {OTHER} --volume log", ""),
    (f"host set {OTHER} --no-mutual", f"security:{OTHER}"),
    (f"host add {OTHER} --no-chap", f"security:{OTHER}"),
    ("volume set log --auto-failover", ""),
    ("volume set log --fence data", "redundancy:log"),
    ("volume set log --fence status", "redundancy:log"),
    ("volume set log --fence never", "redundancy:log"),
    ("volume set log --fence data", ""),
    ("volume add wal 1M --auto-failover", ""),
    ("volume set wal --group log", "redundancy:wal"),
    ("volume set wal --group other", "redundancy:log/wal"),
)
"""Consecutive command lines, each with the confirmation that it needs."""


async def _replace_settings(world: World) -> None:
    async def list_confirmations(line: str, site: str) -> str:
        plan = json.loads(await world.must(f"{line} --dry-run --json", site))
        return " ".join({f"{each['kind']}:{each['object']}" for each in plan["losses"]})

    token = await world.start_vault()
    for template, confirmation in STEPS:
        line = template.format(token=token)
        site = VAULT if line.startswith("backup vault") else "berlin"
        assert await list_confirmations(line, site) == confirmation, template
        await world.must(f"{line} --accept {confirmation}" if confirmation else line, site)
        assert not await list_confirmations(line, site), f"repeated: {template}"


def test_only_a_weaker_setting_needs_a_confirmation(simulate: Callable[[Scenario], None]) -> None:
    simulate(_replace_settings)


async def _name_groups(world: World) -> None:
    for line, is_new in (
        ("volume add wal 1M --active-passive --group lgo", True),
        ("volume add wal 1M --active-passive --group lgo", False),
        ("volume set wal --group log", False),
        ("volume set wal --group shop", True),
        ("volume add mail 1M --local --group office", True),
        ("volume set solo --group office", False),
        ("volume add files 1M --active-passive", False),
    ):
        outputs = await world.must(f"{line} --dry-run"), await world.must(line)
        assert [("the new group" in each) for each in outputs] == [is_new, is_new], outputs


def test_plan_and_result_name_a_new_group(simulate: Callable[[Scenario], None]) -> None:
    simulate(_name_groups)
