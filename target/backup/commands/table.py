"""The modules of this feature that define functions with ``@handles``, ``@step`` or ``@intent``. [IO]"""

from target.backup import service
from target.backup.commands import restore, schedules, stored_points, vault_policy
from target.backup.restore import damaged_volumes, in_place, new_volumes
from target.backup.source import linked_trackers
from target.backup.vault import flatten

BACKUP_MODULES = (
    damaged_volumes,
    flatten,
    in_place,
    linked_trackers,
    service,
    new_volumes,
    restore,
    schedules,
    stored_points,
    vault_policy,
)
