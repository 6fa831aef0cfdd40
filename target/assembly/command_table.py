"""The tables of management commands, of the steps that they may run at the peer, and of their intents. [IO]"""

from typing import Any, TypeVar

from target.api.protocol import command_path
from target.backup.commands import restore as backup_restore
from target.backup.commands import schedules, stored_points, vault_policy
from target.backup.restore import damaged_volumes
from target.backup.restore import in_place as backup_in_place
from target.backup.restore import new_volumes as restored_volumes
from target.backup.source import linked_trackers as backup_tracking
from target.backup.vault import flatten
from target.management.commands import (
    api_access,
    array_pairs,
    configuration,
    credentials,
    exports,
    hosts,
    jobs,
    link,
    monitoring,
    pairs,
    reattach,
    restore,
    site,
    snapshots,
    witness,
)
from target.management.commands.volume import accept, add, facts, grow, image_import, move, remove
from target.management.commands.volume import set as volume_set
from target.management.execution import context
from target.management.execution.context import CommandHandler, Intent, Operation, Step

_OperationT = TypeVar("_OperationT", bound=Operation | Intent[Any])
_MODULES = (
    accept,
    add,
    api_access,
    image_import,
    backup_in_place,
    backup_restore,
    backup_tracking,
    damaged_volumes,
    configuration,
    context,
    exports,
    facts,
    flatten,
    credentials,
    grow,
    hosts,
    jobs,
    link,
    monitoring,
    array_pairs,
    pairs,
    reattach,
    remove,
    volume_set,
    move,
    restore,
    restored_volumes,
    schedules,
    site,
    snapshots,
    stored_points,
    vault_policy,
    witness,
)
"""The modules that define functions with ``@handles``, ``@step`` or ``@intent``."""


def _collect(kind: type[_OperationT]) -> dict[str, _OperationT]:
    table: dict[str, _OperationT] = {}
    for module in _MODULES:
        for value in vars(module).values():
            if isinstance(value, kind) and table.setdefault(value.name, value) is not value:
                raise ValueError(f"{value.name} is defined twice")
    return table


COMMANDS: dict[str, CommandHandler[Any, Any]] = _collect(CommandHandler)
COMMANDS_BY_PATH = {command_path(name): command for name, command in COMMANDS.items()}
PEER_STEPS: dict[str, Step[Any, Any]] = _collect(Step)
INTENTS: dict[str, Intent[Any]] = _collect(Intent)
