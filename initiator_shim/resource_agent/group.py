"""The disks of a consistency group on this node, as the array behind the shim reports them. [IO]"""

import json
import struct
import time
from collections.abc import Iterable
from contextlib import suppress

from initiator_shim.resource_agent import linux
from initiator_shim.resource_agent.linux import LinuxDisk, MultipathMap
from initiator_shim.resource_agent.ownership import DiskError, DiskPath, NoSession, check_present, read_pair_status

NOT_ATTACHED = "this node has no multipath map of it at its own site; repeat the node's setup from pairvol host add"

# PAIR CONTROL IN, as in ``storage_model.protocol``, which is too slow to import for each action.
_NAMES_BYTES = 256 << 10
_REPORT_PAIR_NAMES = struct.pack(">BB8xI2x", 0xC0, 0x02, _NAMES_BYTES)
_QUORUM_FLAG = 0x01
_UDEV_PROBE_SECONDS = 10.0
_LOGIN_SECONDS = 10.0
"""The wait for a direct session. The unit pairvol-login repeats a failed login after 5 s."""
_POLL_SECONDS = 0.2

type Members = dict[str, MultipathMap | None]
"""The map of each data volume, by name. It is None if this node has not attached the volume."""


def find_quorum_lun(shim: str, group: str) -> int:
    """Return the LUN of the group's quorum disk at the portal ``shim``. Raises DiskError."""
    disks = linux.list_disks(shim)
    problem: DiskError = NoSession(f"this node has no disk at {shim}")
    for disk in disks.values():
        try:
            luns = _list_groups(disk).get(group, {})
            break
        except DiskError as error:  # Linux keeps the device of a removed LUN
            problem = error
    else:
        raise problem

    problem = DiskError(f"this node has no quorum disk of a group {group}; see pairvol host list")
    for _, lun in sorted(luns.items()):  # by name, so that all nodes choose the same disk
        try:
            if lun in disks and _is_quorum_disk(disks[lun]):
                return lun
        except DiskError as error:
            problem = error
    raise problem


def list_members(shim: str, quorum_lun: int) -> tuple[str, Members]:
    """Return the present group of a quorum disk, and those of its data volumes that this node may use.

    Raises DiskError or OSError.
    """
    group, luns = list_luns(shim, quorum_lun)
    disks = linux.list_own_disks(shim, quorum_lun)
    return group, {name: disks[lun].find_map() if lun in disks else None for name, lun in luns.items()}


def list_luns(shim: str, quorum_lun: int) -> tuple[str, dict[str, int]]:
    """Like :func:`list_members`, but return the LUN of each data volume. Raises DiskError."""
    groups = _list_groups(linux.find_disk(shim, quorum_lun))
    group = next((name for name, luns in groups.items() if quorum_lun in luns.values()), None)
    if group is None:
        raise DiskError(f"the quorum disk at LUN {quorum_lun} is no longer replicated; see pairvol status")
    return group, {name: lun for name, lun in groups[group].items() if lun != quorum_lun}


def wait_for_session(shim: str, quorum_lun: int) -> None:
    """Wait until this node has a path to the group's data at the shim's array. Raises DiskError or OSError.

    The direct session can log in seconds later than that through the shim. Without it, a win would move the primaries
    out of the node's reach, and :func:`list_members` would miss a volume that the node uses through the other site.
    """
    _, luns = list_luns(shim, quorum_lun)
    deadline = time.monotonic() + _LOGIN_SECONDS
    while luns:
        disks = linux.list_own_disks(shim, quorum_lun)
        if any(_is_working(disks[lun]) for lun in luns.values() if lun in disks):
            return
        if time.monotonic() >= deadline:
            raise DiskError(f"{min(luns)}: {NOT_ATTACHED}")
        time.sleep(_POLL_SECONDS)


def _is_working(disk: LinuxDisk) -> bool:
    with suppress(DiskError):
        if disk.is_in_map and disk.is_online:
            check_present(disk)
            return True
    return False


def check_closed(maps: Iterable[MultipathMap | None]) -> None:
    """Raise DiskError if this node uses one of the volumes, so that a win could let stale writes through."""
    for multipath_map in maps:
        if multipath_map is not None:
            multipath_map.check_closed(_UDEV_PROBE_SECONDS)


def _list_groups(path: DiskPath) -> dict[str, dict[str, int]]:
    """Return the LUNs of each group, by the names of the group and the volume."""
    report = path.execute(_REPORT_PAIR_NAMES, data_in_length=_NAMES_BYTES)

    # A failover runs this twice, and importing ``storage_model.formats`` would slow down each start.
    groups: dict[str, dict[str, int]] = {}
    try:
        for lun, name, group in json.loads(report.partition(b"\0")[0]):
            groups.setdefault(str(group), {})[str(name)] = int(lun)
    except TypeError, ValueError:
        raise DiskError("the array's list of volumes is too long; give this node fewer volumes") from None
    return groups


def _is_quorum_disk(path: DiskPath) -> bool:
    _, flags = read_pair_status(path)
    return bool(flags & _QUORUM_FLAG)
