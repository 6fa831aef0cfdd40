"""The holders of a busy block device, read from a copy of its sysfs directory. Real ones: ``test_own_machine.py``."""

from pathlib import Path

from target.volumes.linux.device_holders import Holder, _walk

_UNUSED_NUMBER = "4095:0"


def add_mapping(below: Path, node: str, name: str, uuid: str) -> Path:
    device = below / "holders" / node
    (device / "dm").mkdir(parents=True)
    (device / "dev").write_text(f"{_UNUSED_NUMBER}\n")
    (device / "dm/name").write_text(f"{name}\n")
    (device / "dm/uuid").write_text(f"{uuid}\n")
    return device


def test_multipath_map_below_lvm_is_released_last_and_names_its_blacklist_entry(tmp_path: Path) -> None:
    (tmp_path / "dev").write_text(f"{_UNUSED_NUMBER}\n")
    multipath = add_mapping(tmp_path, "dm-0", "mpatha", "mpath-35000c500a1b2c3d4")
    add_mapping(multipath, "dm-1", "shop--vg-data", "LVM-abc")

    assert list(_walk(tmp_path)) == [
        Holder("LVM volume group shop-vg", "dmsetup remove shop--vg-data"),
        Holder(
            "multipathd's map mpatha",
            "multipath -f mpatha",
            'add wwid "35000c500a1b2c3d4" to the section blacklist of /etc/multipath.conf',
        ),
    ]
