"""The commands that give a volume an existing file close that file to other users."""

import os
import stat

import pytest

from storage_model.errors import UserError
from target.volumes.linux.acl import ACL_XATTR, READ, get_user_permissions, set_user_permissions
from target.volumes.opening.private_files import check_can_be_private, make_private, read_acl, read_shared_bits
from tests.support.array_command import ANY
from tests.support.array_process import running_array
from tests.support.management import local_cli
from tests.support.other_user import OTHER_USER

pytestmark = pytest.mark.sample("none")


def create(path, mode=0o644, size=1 << 20):
    path.write_bytes(bytes(size))
    path.chmod(mode)
    return path


async def test_only_the_accepted_file_of_a_writable_volume_becomes_private(tmp_path):
    state = tmp_path / "state"
    file = create(tmp_path / "db.img", 0o664)

    async def run(line, path, status=0):
        result = await local_cli(state, "volume", *line.split(), "--file", str(path))
        assert result.status == status, result
        return stat.S_IMODE(path.stat().st_mode), f"{path} is now private" in result.error

    async with running_array(tmp_path, *ANY, "--state-dir", str(state), "--volume", "1M"):
        assert await run("add db --dry-run", file) == (0o664, False)
        assert await run("add volume0", file, status=2) == (0o664, False)
        assert await run("add db", file) == (0o600, True)
        assert await run("add db", file) == (0o600, False)
        assert await run("add cd --write-protected", create(tmp_path / "cd.iso")) == (0o644, False)


def test_named_acl_entry_stays(tmp_path):
    file = create(tmp_path / "db.img")
    os.setxattr(file, ACL_XATTR, set_user_permissions(b"", 0o644, OTHER_USER, READ))
    assert read_shared_bits(file) == 0o044
    make_private(file)
    assert read_shared_bits(file) == 0
    assert get_user_permissions(read_acl(file), file.stat().st_mode, OTHER_USER) == READ


def test_file_of_another_owner_is_refused_only_if_everybody_can_use_it(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: OTHER_USER)
    check_can_be_private(create(tmp_path / "group.img", 0o660))
    with pytest.raises(UserError, match=f"open to every user .* sudo chown {OTHER_USER} "):
        check_can_be_private(create(tmp_path / "all.img", 0o666))
