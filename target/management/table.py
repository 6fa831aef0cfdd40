"""The tables of management commands, and of the steps that a command may run at the peer. [IO]"""

from dataclasses import dataclass

from storage_model.errors import UserError
from storage_model.management.command import DRY_RUN
from storage_model.protocol.management import JsonObject
from target.management import (
    configuration,
    context,
    exports,
    grants,
    hosts,
    job_commands,
    link,
    monitoring,
    pairs,
    restore,
    site,
    snapshots,
    witness,
)
from target.management.context import Arguments, Command, CommandHandler, Context, Operation, Step
from target.management.volume import accept, add, facts, grow, remove, replace

_MODULES = (
    accept,
    add,
    configuration,
    context,
    exports,
    facts,
    grants,
    grow,
    hosts,
    job_commands,
    link,
    monitoring,
    pairs,
    remove,
    replace,
    restore,
    site,
    snapshots,
    witness,
)
"""The modules that define functions with ``@handles`` or ``@step``."""

UNTYPED_COMMANDS: dict[str, Command] = {}
"""The commands that have no CommandSpec yet. They present no plan, so they refuse a dry run. Add none."""

_UNTYPED_STEPS: dict[str, Command] = {}


@dataclass(frozen=True, slots=True)
class _Untyped:
    name: str
    command: Command
    is_read_only: bool
    local_only: bool

    async def execute(self, context: Context, arguments: JsonObject) -> JsonObject:
        if arguments.get(DRY_RUN):
            raise UserError(f"{self.name} has no --dry-run")
        return await self.command.handler(context, Arguments(self.name, arguments))


def _collect(kind: type[Operation], untyped: dict[str, Command]) -> dict[str, Operation]:
    table: dict[str, Operation] = {
        name: _Untyped(name, row, row.is_read_only, row.local_only) for name, row in untyped.items()
    }
    for module in _MODULES:
        for value in vars(module).values():
            if isinstance(value, kind) and table.setdefault(value.name, value) is not value:
                raise ValueError(f"{value.name} is defined twice")
    return table


COMMANDS = _collect(CommandHandler, UNTYPED_COMMANDS)
PEER_STEPS = _collect(Step, _UNTYPED_STEPS)
