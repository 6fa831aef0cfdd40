"""The multipath settings of a Linux host."""

from collections.abc import Collection
from typing import NamedTuple

_PATH_SETTINGS = """\
    path_grouping_policy group_by_prio
    prio alua
    path_checker tur
    failback immediate
    no_path_retry queue"""
_OWN_DEVICES = f"""\
  device {{
    vendor "PAIRVOL"
    product ".*"
{_PATH_SETTINGS}
    recheck_wwid yes
  }}
  device {{
    vendor "PAIRVOL"
    product "SNAPSHOT"
    no_path_retry fail
  }}"""
# The vendor and product of a migrated disk would also match the disks that its old target still serves.
_MIGRATED_DEVICE = f"""\
  device {{
    vendor ".*"
    product ".*"
    revision "PVOL"
{_PATH_SETTINGS}
    recheck_wwid %s
  }}"""


class Section(NamedTuple):
    """A file in /etc/multipath/conf.d. If multipath.conf contains ``mark``, the administrator has such a section."""

    file: str
    mark: str
    device_entries: str

    @property
    def text(self) -> str:
        return "\n".join(("devices {", self.device_entries, "}"))


def list_sections(migrated_wwids: Collection[str] = ()) -> list[Section]:
    """Return the settings for a host that has these migrated disks.

    Each file has a fixed text, so that two pairs of sites can share it. A later file overrides an earlier one.
    """
    sections = [Section("50-pairvol.conf", "PAIRVOL", _OWN_DEVICES)]
    # multipathd spells a SCSI name string differently from udev, and would remove each returning path as changed.
    if any(wwid.startswith("8") for wwid in migrated_wwids):
        sections.append(Section("52-pairvol-name-strings.conf", "PVOL", _MIGRATED_DEVICE % "no"))
    elif migrated_wwids:
        sections.append(Section("51-pairvol-migrated.conf", "PVOL", _MIGRATED_DEVICE % "yes"))
    return sections
