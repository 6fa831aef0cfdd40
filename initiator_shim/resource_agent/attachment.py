"""The attachment of a volume that has joined the group since the node's setup script ran. [IO]

The script has set the node up for the group's other volumes, so a new one needs only a scan, an entry in multipath's
list of WWIDs, and udev rules for its name. Those are a copy of another member's. A volume that needs a decision is left
to the script: one whose name or LUN belongs to another disk, and a migrated disk, which has its own multipath settings.
"""

import re
import time
from collections.abc import Callable
from pathlib import Path

from initiator_shim.resource_agent import group, journal, linux
from initiator_shim.resource_agent.linux import LinuxDisk
from initiator_shim.resource_agent.ownership import DiskError
from storage_model.process.atomic_files import write_atomically

TIMEOUT_SECONDS = 35.0
"""The time for all volumes of a start, whose timeout is 60 s. A silent site can block multipathd for over 20 s."""
NAMES = Path("/dev/pairvol")
_RULES = Path("/etc/udev/rules.d")
_POLL_SECONDS = 0.05
_PLAIN_WORD = re.compile(r"\w[\w#+.:=@,-]*")  # a udev rule has no quoting
_MIGRATED_REVISION = "PVOL"  # as in ``storage_model.disk_identity``, which is too slow to import


def lacks_name(name: str) -> bool:
    """Return True if the node names volumes, but not this one. With ``find_multipaths``, a rescan leaves it so."""
    return NAMES.exists() and not (NAMES / name).exists() and not any(NAMES.glob(f"{name}@*"))


def attach(shim: str, quorum_lun: int, name: str, deadline: float) -> None:
    """Give the group's volume ``name`` a map with a path to the shim's array, and its name in /dev/pairvol.

    Repeating it is harmless. Raises DiskError or OSError.
    """
    _, luns = group.list_luns(shim, quorum_lun)
    if (lun := luns.get(name)) is None:
        raise DiskError("it has left the group")
    disks = linux.list_own_disks(shim, quorum_lun)
    attached = [disks[each] for each in luns.values() if each in disks and disks[each].find_map()]
    model = find_model(_RULES, [each.read_udev_wwid() for each in attached])

    attached[0].scan(lun)
    disk = _wait_for("its disk", lambda: linux.list_own_disks(shim, quorum_lun).get(lun), deadline)
    wwid = _identify(disk)
    link = NAMES / declare_name(model, name, wwid)

    # Until multipath knew the WWID, LVM was free to activate the volume on this single path.
    disk.remove_bypassing_holders()
    disk.list_wwid(wwid)
    multipath_map = _wait_for("its multipath map", disk.try_create_map, deadline)
    _wait_for(str(multipath_map.path), multipath_map.path.exists, deadline)
    if not link.exists():  # the map is older than the rules
        multipath_map.map_partitions()
    _wait_for(str(link), link.exists, deadline)
    journal.info(f"{name}: attached as {link}")


def _identify(disk: LinuxDisk) -> str:
    wwid = disk.query_wwid()
    if wwid != disk.read_udev_wwid():
        raise DiskError(f"{disk.path} is an earlier disk at its LUN")
    if disk.revision == _MIGRATED_REVISION:
        raise DiskError("a migrated disk needs its own multipath settings")
    return wwid


def find_model(directory: Path, wwids: list[str]) -> Path:
    """Return the rules that the setup script has written for one of ``wwids``. Raises DiskError or OSError."""
    for file in sorted(directory.glob("70-pairvol-name-*.rules")):
        text = file.read_text()
        if text.startswith("# Written by the script") and _parse_wwid(text) in wwids:
            return file
    raise DiskError("the setup script has attached no other volume of the group")


def declare_name(model: Path, name: str, wwid: str) -> str:
    """Write rules like those in ``model``, unless ``wwid`` has some, and return its name. Raises DiskError, OSError."""
    if not (_PLAIN_WORD.fullmatch(name) and _PLAIN_WORD.fullmatch(wwid)):
        raise DiskError("a udev rule cannot contain its name or its WWID")
    file = model.with_name(f"70-pairvol-name-{name}.rules")
    namesakes = [*file.parent.glob(file.name), *file.parent.glob(f"{file.stem}@*.rules")]
    for each in namesakes:
        if _parse_wwid(each.read_text()) == wwid:
            return _parse_name(each)
    if namesakes:
        raise DiskError(f"{NAMES / name} is the name of another disk")

    text = model.read_text()
    text = text.replace(_parse_wwid(text), wwid).replace(f'"pairvol/{_parse_name(model)}', f'"pairvol/{name}')
    with write_atomically(file, mode=0o644) as output:
        output.write(text.encode())
    return name


def _parse_wwid(rules: str) -> str:
    return rules.partition("\n# wwid ")[2].partition("\n")[0]


def _parse_name(file: Path) -> str:
    return file.stem.removeprefix("70-pairvol-name-")


def _wait_for[T](description: str, find: Callable[[], T | None], deadline: float) -> T:
    while not (found := find()):
        if time.monotonic() >= deadline:
            raise DiskError(f"{description} has not appeared")
        time.sleep(_POLL_SECONDS)
    return found
