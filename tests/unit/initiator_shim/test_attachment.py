"""The udev rules with which the resource agent names a new volume, beside those of the setup script."""

import subprocess
from pathlib import Path

import pytest

from initiator_shim.resource_agent.attachment import declare_name, find_model
from initiator_shim.resource_agent.ownership import DiskError
from target.api.commands.hosts import HostAddResult, HostPaths, HostVolume, Portal
from target.cli.host_setup.script import format_script

DATA = HostVolume("data", 1, "3600a", has_confirmed_reads=True)
LOGS = HostVolume("data-logs", 2, "3600b", has_confirmed_reads=True)


def run_setup(directory: Path, *volumes: HostVolume) -> None:
    site = HostPaths("berlin", "iqn.first", (Portal("192.0.2.1:3260", 1),), volumes, False)
    script = format_script(HostAddResult("iqn.node", None, False, (), None, None, (site,), (), None))
    steps = f"RULES={directory}/70-pairvol-name; multipath() {{ :; }}; each_volume declare_volume"
    subprocess.run(["/bin/sh", "-e"], input=script.replace("set_up_host </dev/null", steps), text=True, check=True)


def read_files(directory: Path) -> dict[str, str]:
    return {file.name: file.read_text() for file in directory.iterdir()}


def test_rules_are_those_that_the_setup_script_would_write(tmp_path: Path) -> None:
    run_setup(tmp_path / "script", DATA, LOGS)
    run_setup(tmp_path / "agent", DATA)
    for _ in range(2):
        assert declare_name(find_model(tmp_path / "agent", [DATA.wwid]), LOGS.name, LOGS.wwid) == LOGS.name
        assert read_files(tmp_path / "agent") == read_files(tmp_path / "script")


@pytest.mark.parametrize(
    ("name", "wwid", "error"),
    [
        ("data", "3600c", "name of another disk"),
        ("../logs", "3600c", "cannot contain"),
        ("new", '3"', "cannot contain"),
    ],
)
def test_taken_or_unsafe_name_is_left_to_the_script(tmp_path: Path, name: str, wwid: str, error: str) -> None:
    run_setup(tmp_path, DATA)
    before = read_files(tmp_path)
    with pytest.raises(DiskError, match=error):
        declare_name(find_model(tmp_path, [DATA.wwid]), name, wwid)
    assert read_files(tmp_path) == before


def test_rules_of_another_group_or_of_the_administrator_are_no_model(tmp_path: Path) -> None:
    run_setup(tmp_path, DATA, LOGS)
    edited = find_model(tmp_path, [DATA.wwid])
    edited.write_text(edited.read_text().partition("\n")[2])
    with pytest.raises(DiskError, match="no other volume"):
        find_model(tmp_path, [DATA.wwid])
