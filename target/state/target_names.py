"""The default target names of an array without a state directory, and the disks that each name has had. [IO]

Such an array cannot remember which host has used which disk. A host logs in again by itself after a restart, and would
write its cache to whatever the LUN has then. **Under one name, a LUN therefore never gets a second disk.** The array
keeps its latest name that allows its disks, and otherwise takes a new one, so that such a login fails.

The record is a file of the user, named after the serial number. Without it, the name follows from the images alone,
which is safe because those images belong to that name in any record.
"""

import fcntl
import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, count
from pathlib import Path

from storage_model.formats import Stored
from storage_model.process.atomic_files import write_atomically
from storage_model.process.locations import user_state_home
from target.configuration.array_identity import iqn_from_images

log = logging.getLogger("pairvol.array")

_SEVERAL_DISKS = "several"
"""The disk of a LUN that a reload has given a second one. It equals no disk."""


class TargetName(Stored, frozen=True):
    """A target name, and the disk that each LUN has ever had under it."""

    iqn: str
    disks: dict[int, str]

    def allows(self, disks: Mapping[int, str]) -> bool:
        return all(self.disks.get(lun, disk) == disk for lun, disk in disks.items())

    def with_disks(self, disks: Mapping[int, str]) -> TargetName:
        added = {lun: disk if self.allows({lun: disk}) else _SEVERAL_DISKS for lun, disk in disks.items()}
        return TargetName(self.iqn, self.disks | added)


class TargetNames(Stored, frozen=True):
    """The names of one serial number, starting with the one that was used last."""

    names: tuple[TargetName, ...] = ()


def choose_target_name(serial: str, images: Mapping[int, str], disks: Mapping[int, str]) -> str:
    """Return the name for a start with ``disks``, by LUN, and record them. ``images`` are those in stores. Blocks."""
    own_iqn = iqn_from_images(serial, images)
    try:
        with _locking(serial) as path:
            names = _load(path)
            name = next((each for each in names if each.allows(disks)), None)
            if name is None:
                # The name of these images is taken if it has had other disks at the remaining LUNs.
                taken = {each.iqn for each in names}
                others = (iqn_from_images(f"{serial} {number}", disks) for number in count())
                name = TargetName(next(iqn for iqn in chain([own_iqn], others) if iqn not in taken), {})
            _save(path, names, name.with_disks(disks))
            return name.iqn
    except (OSError, ValueError) as error:
        log.info("target name: cannot be recorded in %s: %s; it changes with each image", _locate(serial), error)
        return own_iqn


def record_disks(serial: str, iqn: str, disks: Mapping[int, str]) -> None:
    """Record the ``disks`` that a reload is adding under the name ``iqn``. Blocks; raises OSError or ValueError."""
    with _locking(serial) as path:
        names = _load(path)
        name = next((each for each in names if each.iqn == iqn), TargetName(iqn, {}))
        _save(path, names, name.with_disks(disks))


def _locate(serial: str) -> Path:
    return user_state_home() / "pairvol-targets" / f"{serial}.json"


@contextmanager
def _locking(serial: str) -> Iterator[Path]:
    """Yield the path of the record, and exclude other arrays meanwhile."""
    path = _locate(serial)
    if not path.is_absolute():
        raise ValueError("the user has no home directory")
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield path
    finally:
        os.close(descriptor)


def _load(path: Path) -> tuple[TargetName, ...]:
    try:
        return TargetNames.decode(path.read_bytes()).names
    except FileNotFoundError:
        return ()


def _save(path: Path, names: tuple[TargetName, ...], latest: TargetName) -> None:
    if names[:1] != (latest,):
        with write_atomically(path) as file:
            file.write(TargetNames((latest, *(each for each in names if each.iqn != latest.iqn))).encode().encode())
