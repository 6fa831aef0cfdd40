"""No command lets a fenced host write, unless the operator confirms the loss of the fence."""

import asyncio
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from target.cli.table import load_commands
from target.command_framework.client import ConnectedCommand
from tests.campaigns.simulation.management.fenced_cluster import FencedCluster
from tests.campaigns.simulation.management.invocations import INVOCATIONS, READ_ONLY_COMMANDS, Invocation
from tests.campaigns.simulation.management.steps import Scenario, expect_loss, kill
from tests.campaigns.simulation.management.world import START_SECONDS, VAULT, World

pytestmark = pytest.mark.sample("none")

_RIVAL = "iqn.2026-11.org.example:rival"
_LOSS = "LOSS: fenced hosts can write to"
_SUBJECT = re.compile(r"\b(db|log|solo|home)\b")

_OTHERS = tuple(
    Invocation(line.split(" --")[0].replace(" ", "-"), line)
    for line in (
        "pair unfence log",
        "cci pairsplit -S log",
        "pair takeover log",
        "pair throttle log 1M",
        "volume accept log",
        "volume activate log",
        "volume unreserve log",
        "volume verify log",
        f"host reattach {_RIVAL} --volume log",
        "site replace paris",
        "site remove paris",
        "site revoke none",
        "site reconnect",
        "config reload",
        "witness set none",
        "job cancel 1",
        "fault log fail",
    )
)
"""The commands that the sweep of interruptions leaves out."""


def _aim(invocation: Invocation, name: str) -> Invocation:
    """Return ``invocation`` for the cluster's volume or group ``name``."""
    prepare = tuple(_SUBJECT.sub(name, line) for line in invocation.prepare)
    line = _SUBJECT.sub(name, invocation.line)
    line = re.sub(r"rename (\w+) shop", r"rename \1 store", line)
    return replace(invocation, name=f"{invocation.name}-{name}", line=line, prepare=prepare)


_AIMED = {
    (aimed.line, aimed.site, aimed.prepare): aimed
    for each in (*INVOCATIONS, *_OTHERS)
    for aimed in (_aim(each, name) for name in ("shop", "quorum", "data"))
}


async def _run_without_fence_loss(world: World, line: str, site: str) -> bool:
    """Run a command, and confirm every loss but that of the fence. Return True if its plan has that one."""
    line = line.replace(" --force", "")
    plan = (await world.pairvol(f"{line} --dry-run", site)).output
    needed = plan.partition("the command needs")[2].rstrip()
    if _LOSS not in plan:
        await world.pairvol(line + needed, site)
        return False

    assert needed == " --force" or " --accept data:shop" in needed, plan
    refusal = await world.pairvol(line + needed.replace(" --accept data:shop", "").replace(" --force", ""), site)
    assert refusal.status and "fenced hosts can write" in refusal.error, refusal
    return True


async def _check_fence(invocation: Invocation, world: World) -> None:
    rival = (await FencedCluster.create(world)).rival
    token = await world.start_vault() if invocation.needs_vault else ""
    writers = rival.keep_writing(0.1)
    for line in invocation.prepare:
        await _run_without_fence_loss(world, line.format(token=token), VAULT if "promote" in line else "berlin")
        await asyncio.sleep(START_SECONDS)

    line = invocation.line.format(token=token, point="latest")
    ends_fence = await _run_without_fence_loss(world, line, invocation.site)
    await asyncio.sleep(START_SECONDS)
    for task in writers:
        task.cancel()
    for site in world.sites:  # a new WWID would hide that the fence has ended
        await world.pairvol(f"host reattach {_RIVAL} --volume shop --force", site)
    await rival.write_everywhere()
    assert not rival.written

    if ends_fence:  # the loss is no false alarm
        await world.must(f"{line} --force", invocation.site)
        await rival.write_everywhere()
        assert rival.written


def test_each_changing_command_is_tried() -> None:
    changing = {each.name for each in load_commands() if isinstance(each, ConnectedCommand)} - READ_ONLY_COMMANDS
    assert {each.command for each in _AIMED.values()} == changing


_REGRESSIONS = (
    "set-group-quorum",
    "set-group-data",
    "remove-local-quorum",
    "to-local-data",
    "cci-pairsplit--S-log-quorum",
)


@pytest.mark.suite("commands")
@pytest.mark.parametrize(
    "invocation",
    [
        pytest.param(each, id=each.name, marks=() if each.name in _REGRESSIONS else pytest.mark.slow)
        for each in _AIMED.values()
    ],
)
def test_fenced_host_cannot_write_without_the_confirmation(
    simulate: Callable[[Scenario], None], invocation: Invocation
) -> None:
    simulate(partial(_check_fence, invocation))


async def _name_fenced_owner(world: World) -> None:
    cluster = await FencedCluster.create(world, rival_site="berlin")
    await kill(world, "paris")

    await expect_loss(world, f"pair takeover shop --owner {_RIVAL}", f"the fenced host {_RIVAL} can write")
    await cluster.rival.write_everywhere()
    assert not cluster.rival.written


def test_takeover_for_a_fenced_owner_needs_a_confirmation(simulate: Callable[[Scenario], None]) -> None:
    simulate(_name_fenced_owner)
