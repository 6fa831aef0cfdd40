"""Typed requests, plans and steps, with a stand-in for the array."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from storage_model.errors import UserError
from storage_model.formats import Message, Request
from target.api.command import CommandSpec
from target.api.commands.pair import PAIR_USAGE
from target.api.plan import Loss, LossKind, Plan, SpaceNeed
from target.api.protocol import JsonObject
from target.assembly.command_table import COMMANDS
from target.assembly.running_array import create_management
from target.cli.table import load_commands
from target.management.execution.context import CommandHandler, Context, handles, step

pytestmark = pytest.mark.sample("none")

CHANGING = sorted(name for name, command in COMMANDS.items() if not command.is_read_only)
LOSSY = Plan(("erase db",), (Loss(LossKind.DATA, "db", "the data of db is erased"),))


class EraseRequest(Request, frozen=True):
    name: str = "db"


class Erased(Message, frozen=True):
    name: str


@step("test.erase")
async def erase(context: Context, request: EraseRequest) -> Erased:
    await context.change_record(lambda record: record.with_volume(request.name, None))
    return Erased(request.name)


class Bench:
    """A context, and a command that presents a given plan."""

    def __init__(self) -> None:
        array = Mock(report_turns=AsyncMock())
        self.reloader = AsyncMock()
        array.config.site_name = "london"
        array.config.state_dir = None
        self.context = create_management(array, self.reloader).new_context("a test")

    async def run(
        self, plan: Plan | None, meanwhile: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0), **arguments: Any
    ) -> JsonObject:
        @handles(CommandSpec("erase", EraseRequest, Erased))
        async def handler(context: Context, request: EraseRequest) -> Erased:
            if plan is not None:
                await context.present(plan)
            await meanwhile()
            return await context.run(erase, request)

        return await handler.execute(self.context, arguments)


@pytest.fixture
def bench() -> Bench:
    return Bench()


@pytest.mark.parametrize("arguments", [{"nme": "db"}, {"name": 1}, {"force": "no"}, {"name": "\udcff"}], ids=ascii)
async def test_unknown_or_mistyped_argument_is_refused(bench: Bench, arguments: JsonObject) -> None:
    with pytest.raises(UserError, match=r"^erase: "):
        await bench.run(Plan(), **arguments)
    bench.reloader.change_record.assert_not_called()


@pytest.mark.parametrize("force", [False, True])
async def test_dry_run_returns_the_plan_and_changes_nothing(bench: Bench, force: bool) -> None:
    assert Plan.from_json(await bench.run(LOSSY, dry_run=True, force=force)) == LOSSY
    bench.reloader.change_record.assert_not_called()


async def test_loss_is_named_and_needs_force(bench: Bench) -> None:
    with pytest.raises(UserError, match=r"If you confirm this command, the data of db is erased; .* --accept data:db"):
        await bench.run(LOSSY)
    bench.reloader.change_record.assert_not_called()
    assert await bench.run(LOSSY, force=True) == {"name": "db", "is_changed": True}
    bench.reloader.change_record.assert_called_once()


async def test_change_before_the_plan_is_a_bug(bench: Bench) -> None:
    with pytest.raises(RuntimeError, match="has not presented a plan"):
        await bench.run(None, dry_run=True)
    bench.reloader.change_record.assert_not_called()


async def test_space_is_reserved_until_the_command_ends(bench: Bench, tmp_path: Path) -> None:
    plan = Plan(
        space=(SpaceNeed("london", str(tmp_path / "new" / "db.img"), shutil.disk_usage(tmp_path).free * 2 // 3),)
    )
    with pytest.raises(UserError, match="not enough space"):
        await bench.run(plan, meanwhile=lambda: bench.run(plan, force=True))
    with pytest.raises(UserError, match="not enough space"):
        await bench.run(plan + plan, dry_run=True)
    bench.reloader.change_record.assert_not_called()
    await bench.run(plan)


@pytest.mark.parametrize("name", CHANGING)
async def test_changing_command_cannot_complete_without_a_plan(bench: Bench, name: str) -> None:
    command = COMMANDS[name]
    assert isinstance(command, CommandHandler)
    without_plan = CommandHandler(replace(command.spec, request=Request), AsyncMock(return_value={}))
    with pytest.raises(RuntimeError, match="has not presented a plan"):
        await without_plan.execute(bench.context, {})


def test_cli_has_every_command_of_the_array() -> None:
    internal = {PAIR_USAGE.name}
    assert {" ".join(name.split()[:2]) for name in COMMANDS} - internal <= {command.name for command in load_commands()}
