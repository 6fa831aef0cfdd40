"""The tables of management commands, of the steps that they may run at the peer, and of their intents. [IO]"""

from typing import Any

from target.backup.commands.table import BACKUP_MODULES
from target.health import commands as health
from target.management.commands import (
    api_access,
    array_pairs,
    configuration,
    credentials,
    exports,
    group_rename,
    hosts,
    jobs,
    link,
    link_address,
    monitoring,
    pairs,
    reattach,
    restore,
    site,
    snapshot_schedules,
    snapshots,
    unfence,
    volume_facts,
    witness,
)
from target.management.commands.volume import (
    accept,
    add,
    add_stores,
    added_space,
    grow,
    move,
    pairing,
    remove,
    reservations,
)
from target.management.commands.volume import set as volume_set
from target.management.execution import context
from target.management.execution.context import CommandHandler, Handlers, Intent, Operation, Step

_MODULES = (
    accept,
    add,
    add_stores,
    added_space,
    api_access,
    configuration,
    context,
    exports,
    volume_facts,
    credentials,
    group_rename,
    grow,
    health,
    hosts,
    jobs,
    link,
    link_address,
    monitoring,
    array_pairs,
    pairing,
    pairs,
    reattach,
    remove,
    reservations,
    volume_set,
    move,
    restore,
    snapshot_schedules,
    site,
    snapshots,
    unfence,
    witness,
    *BACKUP_MODULES,
)
"""The modules that define functions with ``@handles``, ``@step`` or ``@intent``."""


def _collect[OperationT: Operation | Intent[Any]](kind: type[OperationT]) -> dict[str, OperationT]:
    table: dict[str, OperationT] = {}
    for module in _MODULES:
        for value in vars(module).values():
            if isinstance(value, kind) and table.setdefault(value.name, value) is not value:
                raise ValueError(f"{value.name} is defined twice")
    return table


COMMANDS: dict[str, CommandHandler[Any, Any]] = _collect(CommandHandler)
PEER_STEPS: dict[str, Step[Any, Any]] = _collect(Step)
INTENTS: dict[str, Intent[Any]] = _collect(Intent)
HANDLERS = Handlers(COMMANDS, PEER_STEPS, INTENTS)
