"""A site on a volume whose group and modes Kubernetes sets at each mount, as it does for ``fsGroup``."""

import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.options.secret import SecretSource
from storage_model.process.secret_files import read_secret
from target.api.health_report import Level
from target.state.state_directory import check_is_private
from tests.support.managed_sites import ManagedSites

FS_GROUP = 54321
SHARED_GROUP = 65534  # nogroup


@pytest.fixture(autouse=True)
def pod_groups(require_root: None) -> Iterator[None]:
    before = os.getgroups()
    os.setgroups([FS_GROUP, SHARED_GROUP])
    yield
    os.setgroups(before)


def mount(volume: Path, group: int = FS_GROUP) -> None:
    for path in (volume, *volume.rglob("*")):
        os.chown(path, -1, group)
        path.chmod(path.stat().st_mode | (stat.S_ISGID | 0o770 if path.is_dir() else 0o660))


async def test_next_pod_keeps_the_replica_and_its_snapshots(tmp_path: Path) -> None:
    sites = ManagedSites(tmp_path)
    berlin = sites.berlin
    # Not through the fork server, because the array must inherit the groups.
    berlin.installed_command = "env", sys.executable, "-m", "target", "serve"
    berlin.state.mkdir()
    mount(berlin.state)

    async with sites:
        await berlin.manage("volume add", name="db", size="1M", mode="active/active")
        await berlin.manage("snapshot create", name="db", snapshot="kept")
        await berlin.stop()
        mount(berlin.state)
        await berlin.start()

        await berlin.manage("pair wait", name="db", state="protected")
        assert (await berlin.fetch_health()).level is Level.HEALTHY


def test_secret_that_only_the_pods_group_can_read_is_accepted(tmp_path: Path) -> None:
    (file := tmp_path / "secret").write_text("twelve bytes")
    file.chmod(0o600)
    mount(tmp_path)
    assert read_secret(SecretSource(str(file))).value == b"twelve bytes"


@pytest.mark.parametrize("group", [SHARED_GROUP, FS_GROUP + 1])
def test_group_of_other_users_is_refused(tmp_path: Path, group: int) -> None:
    (file := tmp_path / "secret").touch(0o600)
    mount(tmp_path, group)
    with pytest.raises(UserError, match="writable by other users"):
        check_is_private(tmp_path)
    with pytest.raises(UserError, match="accessible to other users"):
        read_secret(SecretSource(str(file)))
