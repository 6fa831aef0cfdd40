"""The means that keep the array's machine from activating the LVM or md RAID that hosts put on a block device. [IO]

An active volume group or RAID holds the device, so the array could not open it after a reboot. Both are activated by
udev rules that test ``ID_FS_TYPE``, and an earlier rule of ours clears that property. If no such rule is possible, the
operator gets the settings for LVM and mdadm instead.
"""

import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from storage_model.quoting import escape_controls

_STABLE_NAME = re.compile(r"/dev/(disk/by-(id|partuuid)|(?!disk/)[^/]+)/.+")
"""A link that names one device at each boot, such as an ID or a logical volume.

A kernel name and a slot (``by-path``) can pass to another disk, and hosts choose labels and UUIDs.
"""
_EXCEPTIONS = re.compile(r"^/dev/(block/|cciss/|drbd/|md/\d)|/lvm-pv-uuid-|[/-]mpath[a-z]+(-part\d+)?$")
"""The links among those that are numbered in order of discovery, or that udev adds after our rule."""
_LITERAL = re.compile(r"[A-Za-z0-9/:.+_=@#-]+")
"""A name that udev does not read as a pattern."""
_RULES = """\
# Written by pairvol. Keeps LVM and mdadm from activating the hosts' data on the devices of pairvol path list.
SUBSYSTEM!="block", GOTO="pairvol_end"
# A copy of these rules in an initramfs would outlast the volumes.
TEST!="{grant_file}", GOTO="pairvol_end"
ENV{{DEVTYPE}}=="partition", IMPORT{{parent}}="PAIRVOL_STORE"
{matches}
ENV{{PAIRVOL_STORE}}=="1", ENV{{ID_FS_TYPE}}="", ENV{{ID_FS_USAGE}}=""
LABEL="pairvol_end"
"""
# LVM 2.03.16 ignores a link in its filter at boot, and mdadm 4.2 assembles any RAID despite AUTO homehost -all.
_FILTER_ADVICE = """\
if a host puts LVM or md RAID on {path}, this machine can activate that at boot, and the volume is then offline.
No udev rule can hide it, because {reason}.
To prevent it, list this machine's own volume groups and RAIDs. Any that you omit no longer start at boot.
1. In the section activation of /etc/lvm/lvm.conf, with your groups in place of vg0 and vg1, or [] for none:
     auto_activation_volume_list = [ "vg0", "vg1" ]
   First in the filter of its section devices, unless the device's name can pass to another disk:
     global_filter = [ "r|^{pattern}$|" ]
2. In mdadm.conf, the lines of mdadm --detail --scan that are not a host's RAID, and then:
     AUTO -all
     ARRAY <ignore> UUID=00000000:00000000:00000000:00000000
3. Run update-initramfs -u, or dracut -f."""


def format_hiding_rules(devices: Iterable[str], grant_file: Path) -> str:
    """Return the udev rules for those of the paths ``devices`` that are stable, and for their partitions; or ""."""
    links = sorted({path.removeprefix("/dev/") for path in devices if _can_hide(path)})
    matches = "\n".join(f'SYMLINK=="{link}", ENV{{PAIRVOL_STORE}}="1"' for link in links)
    return _RULES.format(grant_file=grant_file, matches=matches) if links else ""


def advise_filters(path: str, *, is_service: bool) -> str:
    """Return the settings that hide the block device ``path``, or "" if the udev rules do. Blocks."""
    if not is_service:
        reason = "the array does not run as the service pairvol"
    elif not _can_hide(path):
        reason = "that name is not a stable ID, such as those in /dev/disk/by-id"
    elif _may_initramfs_activate():
        reason = "the initramfs runs first"
    else:
        return ""
    pattern = escape_controls(_format_pattern(path))
    return _FILTER_ADVICE.format(path=escape_controls(path), reason=reason, pattern=pattern)


def _can_hide(path: str) -> bool:
    return bool(_STABLE_NAME.fullmatch(path) and _LITERAL.fullmatch(path)) and not _EXCEPTIONS.search(path)


def _may_initramfs_activate() -> bool:
    has_initramfs = any(Path("/boot").rglob("initr*"))
    return has_initramfs and any(shutil.which(each, path="/usr/sbin:/sbin") for each in ("lvm", "mdadm"))


def _format_pattern(path: str) -> str:
    """Return LVM's regular expression for a device and its partitions. That of loop1 must not match loop10."""
    literal = re.sub(r"[.+*?(){}$]", r"[\g<0>]", path)
    if Path(path).parent != Path("/dev"):
        return f"{literal}(-part[0-9]+)?"
    return f"{literal}(p[0-9]+)?" if path[-1].isdigit() else f"{literal}[0-9]*"
