"""The udev rules and the LVM filters of stores. ``tests/system/clusters/test_own_machine.py`` boots with them."""

import re
from pathlib import Path

import pytest

from target.cli.paths.hiding import advise_filters, format_hiding_rules

GRANTS = Path("/etc/pairvol/paths.json")


@pytest.mark.parametrize("name", ["disk/by-id/wwn-0x50", "disk/by-partuuid/1-2", "vg0/db", "zvol/tank/db"])
def test_stable_name_gets_a_rule(name: str) -> None:
    assert f'SYMLINK=="{name}",' in format_hiding_rules([f"/dev/{name}"], GRANTS)


@pytest.mark.parametrize(
    "name",
    [
        "sdb",
        "md/127",
        "disk/by-id/dm-name-mpatha",
        "block/8:16",
        "disk/by-path/pci-1",
        "disk/by-uuid/1",
        "disk/by-id/lvm-pv-uuid-1",
        "disk/by-id/a b",
        "vg/a*",
    ],
)
def test_name_that_could_match_another_device_gets_the_settings_instead(name: str) -> None:
    assert not format_hiding_rules([f"/dev/{name}"], GRANTS)
    assert re.search(r"global_filter(?s:.*)mdadm\.conf", advise_filters(f"/dev/{name}", is_service=True))


@pytest.mark.parametrize(
    ("device", "partition", "other"),
    [
        ("sdb", "sdb1", "sdba"),
        ("loop1", "loop1p2", "loop10"),
        ("disk/by-id/a.1", "disk/by-id/a.1-part1", "disk/by-id/a.10"),
    ],
)
def test_filter_rejects_only_the_device_and_its_partitions(device: str, partition: str, other: str) -> None:
    (pattern,) = re.findall(r'"r\|(.*)\|"', advise_filters(f"/dev/{device}", is_service=False))
    assert [bool(re.search(pattern, f"/dev/{name}")) for name in (device, partition, other)] == [True, True, False]
