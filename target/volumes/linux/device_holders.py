"""The users of a busy block device that the kernel knows: LVM, md RAID, other mappings and mounts. [IO]"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from storage_model.shell import format_command


class Holder(NamedTuple):
    """A user of a device, and the command that ends its use."""

    description: str
    command: str
    prevention: str = "see global_filter in volumes.md#lvm-and-raid-inside-a-volume"
    """The way to keep it off the device at the next boot."""


def list_holders(path: Path) -> list[Holder]:
    """Return the holders of a device and of its partitions, in the order in which to release them. Blocks."""
    with suppress(OSError):
        number = path.stat().st_rdev
        return list(dict.fromkeys(_walk(Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}"))))
    return []


def _walk(device: Path) -> Iterator[Holder]:
    """Yield the holders of the device with this sysfs directory, the topmost first."""
    for marker in sorted(device.glob("*/partition")):
        yield from _walk(marker.parent)
    for upper in sorted(device.glob("holders/*")):
        yield from _walk(upper)
        yield from _describe(upper)

    number = (device / "dev").read_text().strip()
    if any(line.split()[2] == number.encode() for line in Path("/proc/self/mountinfo").read_bytes().splitlines()):
        node = f"/dev/{device.resolve().name}"
        yield Holder(f"the mounted file system on {node}", format_command("umount {}", node))


def _describe(device: Path) -> Iterator[Holder]:
    if (device / "md").is_dir():
        yield Holder(f"md RAID /dev/{device.name}", format_command("mdadm --stop /dev/{}", device.name))
    elif (device / "dm").is_dir():
        name = (device / "dm/name").read_text(errors="replace").strip()
        uuid = (device / "dm/uuid").read_text(errors="replace").strip()
        if uuid.startswith("mpath-"):
            wwid = uuid.removeprefix("mpath-")
            prevention = f'add wwid "{wwid}" to the section blacklist of /etc/multipath.conf'
            yield Holder(f"multipathd's map {name}", format_command("multipath -f {}", name), prevention)
            return

        description = f"/dev/mapper/{name}"
        if uuid.startswith("LVM-"):
            group = re.split("(?<!-)-(?!-)", name)[0].replace("--", "-")  # the name is GROUP-VOLUME
            description = f"LVM volume group {group}"
        # Not vgchange -an, because a filter may hide the group, or the machine may have one of the same name.
        yield Holder(description, format_command("dmsetup remove {}", name))
