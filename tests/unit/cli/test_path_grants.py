"""The grants of paths to the array's user. ``tests/system/systemd`` tests them with the real service."""

import os
import struct
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from storage_model.errors import ErrorCode, UserError
from storage_model.process.locations import SECRETS_DIRECTORY, SITE_RECORD_FILE
from target.catalog.settings import VolumeSettings
from target.cli.paths.grants import (
    Holder,
    Installation,
    PathGrant,
    format_mount_order,
    format_udev_rules,
    granted_for_command,
    granted_for_reload,
    open_grants,
)
from target.cli.paths.needs import Need, list_ceph_needs
from target.cli.paths.permissions import PathUse, ServiceAccount
from target.configuration.site_record import SiteRecord, Store, VolumeRecord
from target.volumes.companions.companion_files import is_placeholder
from target.volumes.linux.acl import ACL_XATTR, READ, SEARCH, WRITE, get_user_permissions, set_user_permissions
from target.volumes.opening.private_files import read_shared_bits

ACCOUNT = ServiceAccount("array", 54321, 54321)


def test_wider_mask_gives_other_users_nothing() -> None:
    no_id = 0xFFFFFFFF
    entries = (1, 6, no_id), (2, 6, 1000), (4, 6, no_id), (0x10, 4, no_id), (0x20, 0, no_id)  # the mask is r--
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *each) for each in entries)
    granted = set_user_permissions(acl, 0o640, ACCOUNT.uid, READ | WRITE)
    assert get_user_permissions(granted, 0o660, ACCOUNT.uid) == READ | WRITE
    assert get_user_permissions(granted, 0o660, 1000) == READ
    assert struct.pack("<HHI", 4, READ, no_id) in granted


def test_service_is_ordered_after_every_possible_mount_of_a_store() -> None:
    grants = (
        PathGrant("/srv/my-data/db.img", PathUse.VOLUME, Holder.SITE, {}),
        PathGrant("/.a b\n%", PathUse.DIRECTORY, Holder.SITE, {}),
        PathGrant("/dev/vg0/db", PathUse.VOLUME, Holder.SITE, {}),
        PathGrant("/mnt/dry-run.img", PathUse.VOLUME, Holder.COMMAND, {}),
        PathGrant("/etc/pairvol/array.toml", PathUse.INPUT, Holder.CONFIG, {}),
    )
    units = r"\x2ea\x20b\x0a\x25", "srv", r"srv-my\x2ddata"
    assert format_mount_order(grants).splitlines()[1:] == ["[Unit]", *(f"After={each}.mount" for each in units)]
    assert not format_mount_order(grants[2:])


def test_udev_rules_name_only_devices_and_cannot_be_injected() -> None:
    paths = "/srv/db.img", "/dev/loop3", '/dev/disk/by-id/a", RUN+="x'
    rules = format_udev_rules(PathGrant(path, PathUse.VOLUME, Holder.SITE, {}) for path in paths).splitlines()[1:]
    matches = [rule.split(", ")[2] for rule in rules]
    assert matches == ['SYMLINK=="disk/by-id/a***RUN+**x"', 'KERNEL=="loop3"', 'SYMLINK=="loop3"']


def test_keyring_of_the_ceph_user_is_found_unless_others_can_change_the_configuration(tmp_path: Path) -> None:
    conf = tmp_path / "ceph.conf"
    conf.write_text(f"[client]\n keyring = /none,{tmp_path}/$cluster.$name.key ; a comment\n[osd]\nkeyring = {conf}\n")
    conf.chmod(0o644)
    (keyring := tmp_path / "ceph.client.rbd.key").touch()
    assert [each.path for each in list_ceph_needs(ACCOUNT, str(conf), "rbd")] == [str(conf), str(keyring)]
    conf.chmod(0o666)
    with pytest.raises(UserError, match="other users than root can change it"):
        list_ceph_needs(ACCOUNT, str(conf), "rbd")


class Machine:
    """An installation in ``root``, with the directory ``private`` of root, which has the file ``old``."""

    def __init__(self, root: Path) -> None:
        root.chmod(0o755)
        files = (root / name for name in ("state", "array.toml", "paths.json", "udev.rules", "lock", "mounts.conf"))
        self.installation = Installation(ACCOUNT, *files)
        self.private = root / "private"
        self.private.mkdir(0o700)
        self.old = self.private / "old"
        self.old.write_text("data")
        self.old.chmod(0o640)
        self.problems: list[UserError] = []

    async def run(self, *needs: Need, error: UserError | None = None, is_dry_run: bool = False) -> None:
        """Run a command, during which the array's user must be able to read each of ``needs``."""
        async with granted_for_command(self.installation, needs, self.problems.append, is_dry_run=is_dry_run):
            assert all(can("-r", each.path) for each in needs)
            if error is not None:
                raise error

    async def record(self, *files: Path) -> None:
        """Write a site record with these volume files, as the array does, and apply it."""
        volumes = {each.name: VolumeRecord(VolumeSettings(0, 512, 512), Store(file=str(each))) for each in files}
        await self.record_volumes(volumes)

    async def record_volumes(self, volumes: dict[str, VolumeRecord]) -> None:
        (directory := self.installation.state_dir / SECRETS_DIRECTORY).mkdir(parents=True, exist_ok=True)
        (directory / SITE_RECORD_FILE).write_text(SiteRecord(volumes=volumes).encode())
        await self.start()

    async def start(self) -> None:
        async with open_grants(self.installation) as grants:
            await grants.apply(is_start=True)
        self.problems += grants.problems

    def describe(self) -> object:
        paths = self.private, *sorted(self.private.iterdir())
        state = [(each.name, each.stat().st_mode, each.stat().st_uid, os.listxattr(each)) for each in paths]
        return state, self.installation.grant_file.exists()


def as_array(*command: str | Path) -> bool:
    return subprocess.run(command, user=ACCOUNT.uid, group=ACCOUNT.gid, extra_groups=[], cwd="/").returncode == 0


def can(test: str, path: str | Path) -> bool:
    return as_array("test", test, path)


def volume(path: Path) -> Need:
    return Need(str(path), PathUse.VOLUME, may_create=True)


@pytest.fixture
def machine(require_root: None) -> Iterator[Machine]:
    with tempfile.TemporaryDirectory() as root:  # pytest's directories are private, and are shared with other tests
        yield Machine(Path(root))


async def test_dry_run_and_refusal_change_nothing(machine: Machine) -> None:
    (empty := machine.private / "empty").touch(0o600)
    before = machine.describe()
    needs = volume(machine.old), volume(empty), volume(machine.private / "new")
    await machine.run(*needs, Need(str(machine.private), PathUse.DIRECTORY), is_dry_run=True)
    assert machine.describe() == before
    with pytest.raises(UserError, match="refused"):
        await machine.run(*needs, error=UserError("refused"))
    assert machine.describe() == before
    with pytest.raises(UserError, match="no such directory"):
        await machine.run(*needs, volume(machine.private / "none/new"))
    assert machine.describe() == before and not machine.problems


async def test_command_with_an_unknown_outcome_keeps_its_volume(machine: Machine) -> None:
    new = machine.private / "new"
    with pytest.raises(UserError):
        await machine.run(volume(new), error=UserError("lost", code=ErrorCode.UNREACHABLE))
    await machine.record()  # as during a move, which records the file last
    assert can("-w", new) and is_placeholder(new)


async def test_grant_ends_with_its_volume_and_leaves_the_data_and_other_grants(machine: Machine) -> None:
    new = machine.private / "new"
    await machine.run(volume(machine.old), volume(new))
    await machine.record(machine.old, new)
    assert not can("-r", machine.private) and not can("-w", machine.private)
    assert as_array("sh", "-c", f"echo data >{new}; chmod 666 {new}; echo side >{new}.snapshots/1")
    await machine.run(volume(new), is_dry_run=True)
    assert can("-w", new)
    await machine.record(machine.old)
    assert can("-w", machine.old) and not can("-r", new) and not can("-x", f"{new}.snapshots")
    assert new.read_text() == "data\n"
    await machine.run(volume(new))
    assert can("-w", new) and can("-w", f"{new}.snapshots/1") and not machine.problems


async def test_damaged_record_revokes_nothing(machine: Machine) -> None:
    await machine.run(volume(machine.old))
    await machine.record(machine.old)
    (machine.installation.state_dir / SECRETS_DIRECTORY / SITE_RECORD_FILE).write_text("{")
    await machine.start()
    assert can("-w", machine.old)


@pytest.mark.parametrize("link", [os.symlink, os.link])
@pytest.mark.parametrize("name", ["disk", "disk.key", "disk.snapshots/1"])
async def test_planted_link_is_refused(machine: Machine, link: Callable[[Path, Path], None], name: str) -> None:
    (store := machine.private / "store").mkdir()
    (store / "disk.snapshots").mkdir()
    (store / "disk").write_text("data")
    await machine.run(Need(str(store), PathUse.DIRECTORY), volume(store / "disk"))
    (store / name).unlink(missing_ok=True)
    link(machine.old, store / name)
    await machine.start()
    assert not can("-r", machine.old)


async def test_hand_written_volume_is_created_once_and_a_refused_reload_changes_nothing(machine: Machine) -> None:
    def configure(name: str) -> None:
        config.write_text(f'[[volumes]]\nsize = "1M"\nfile = "{machine.private / name}"\n')
        config.chmod(0o600)

    config = machine.installation.config_file
    configure("first")
    await machine.start()
    assert can("-r", config) and can("-w", machine.private / "first")
    before = machine.describe()
    configure("second")
    with pytest.raises(UserError):
        async with granted_for_reload(machine.installation, machine.problems.append, is_dry_run=False):
            raise UserError("refused")
    assert machine.describe() == before
    configure("first")
    (machine.private / "first").unlink()  # as if its file system were not mounted
    await machine.start()
    assert not (machine.private / "first").exists()


async def test_link_in_a_revoked_side_directory_is_not_followed(machine: Machine) -> None:
    new = machine.private / "new"
    async with granted_for_command(machine.installation, [volume(new)], machine.problems.append, is_dry_run=True):
        assert as_array("ln", "-s", machine.old, f"{new}.snapshots/1")
    os.link(machine.old, f"{new}.snapshots/2")  # as the array can without fs.protected_hardlinks
    await machine.run(volume(new))
    assert can("-w", f"{new}.snapshots") and not can("-r", machine.old)


async def test_links_in_a_revoked_store_are_refused_unless_root_has_made_them(machine: Machine) -> None:
    (store := machine.private / "store").mkdir(0o755)
    (store / "of-root").symlink_to(machine.old)
    await machine.run(Need(str(store), PathUse.DIRECTORY))
    await machine.record(store / "disk")
    assert as_array("ln", "-s", machine.old, store / "soft")
    assert not as_array("mv", store / "of-root", store / "moved")
    await machine.record()
    with pytest.raises(UserError, match="symbolic link"):
        await machine.run(volume(store / "soft"))
    await machine.run(volume(store / "of-root"), is_dry_run=True)
    os.link(machine.old, store / "hard")
    with pytest.raises(UserError, match="hard links"):
        await machine.run(volume(store / "hard"))
    assert not can("-r", machine.old)


@pytest.mark.parametrize("name", ["disk", "disk.key", "disk.snapshots"])
async def test_renamed_file_of_root_is_not_granted(machine: Machine, name: str) -> None:
    (store := machine.private / "store").mkdir()
    (store / "disk").write_text("data")
    (other := store / "other").mkdir(0o700)
    (other / "secret").touch(0o600)
    (store / "secret").touch(0o600)
    os.chown(store, ACCOUNT.uid, ACCOUNT.gid)
    await machine.run(volume(store / "disk"))
    await machine.record(store / "disk")
    assert as_array("mv", other if name == "disk.snapshots" else store / "secret", store / name)
    await machine.start()
    assert not can("-r", store / name)
    if name == "disk":
        await machine.record()
        assert (store / name).exists()  # although it looks like an erased volume
    else:
        await machine.run(volume(store / "disk"))
        assert not can("-r", store / name)


async def test_companions_of_root_stay_granted_until_their_volume_ends(machine: Machine) -> None:
    Path(f"{machine.old}.snapshots").mkdir(0o700)
    companions = [Path(f"{machine.old}{suffix}") for suffix in (".key", ".snapshots/1")]
    for each in companions:
        each.touch(0o600)
    machine.old.chmod(0o600)
    before = machine.describe()
    for _ in range(2):
        await machine.run(volume(machine.old))
        await machine.record(machine.old)
        assert all(can("-w", each) for each in companions)
    await machine.record()
    assert machine.describe() == before and not os.listxattr(companions[1])


async def test_killed_command_keeps_its_volume_but_no_temporary_grant(machine: Machine) -> None:
    new = machine.private / "new"
    unused_process = 1 << 23  # above PID_MAX_LIMIT
    async with open_grants(machine.installation) as grants:
        await grants.add(volume(new), Holder.COMMAND, unused_process)
        await grants.add(Need(str(machine.old), PathUse.INPUT, is_temporary=True), Holder.COMMAND, unused_process)
    await machine.record()
    assert can("-w", new) and can("-w", f"{new}.snapshots") and not can("-r", machine.old)


async def test_entry_of_the_administrator_is_restored(machine: Machine) -> None:
    acl = set_user_permissions(b"", 0o700, ACCOUNT.uid, SEARCH)
    os.setxattr(machine.private, ACL_XATTR, acl)
    await machine.run(Need(str(machine.private), PathUse.DIRECTORY), is_dry_run=True)
    assert os.getxattr(machine.private, ACL_XATTR) == acl


async def test_ceph_keyring_is_granted_only_while_its_user_is_recorded(machine: Machine) -> None:
    def store_of(user: str) -> VolumeRecord:
        return VolumeRecord(VolumeSettings(0, 512, 512), Store(rbd="pool/a", ceph_conf=str(conf), ceph_user=user))

    conf = machine.private / "ceph.conf"
    conf.write_text(f"[client]\nkeyring = {machine.private}/$id\n")
    conf.chmod(0o600)
    for user in ("admin", "first", "second"):
        (machine.private / user).touch(0o600)
    for user in ("first", "second"):
        await machine.run(*list_ceph_needs(ACCOUNT, str(conf), user))
    await machine.record_volumes({"a": store_of("first"), "b": store_of("second")})
    with pytest.raises(UserError, match="refused"):
        await machine.run(*list_ceph_needs(ACCOUNT, str(conf), None), error=UserError("refused"))
    assert not can("-r", machine.private / "admin")
    await machine.record_volumes({"a": store_of("first")})
    assert can("-r", conf) and can("-r", machine.private / "first") and not can("-r", machine.private / "second")


async def test_syntax_error_revokes_nothing(machine: Machine) -> None:
    config = machine.installation.config_file
    config.touch(0o600)
    for ending in ("", "["):
        config.write_text(f'[[volumes]]\nfile = "{machine.old}"\n{ending}')
        await machine.start()
        assert can("-r", config) and can("-w", machine.old)


@pytest.mark.parametrize("has_mount_point", [False, True])
async def test_revocation_waits_for_an_absent_file_system(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, has_mount_point: bool
) -> None:
    away = machine.private.with_name("away")
    if has_mount_point:
        is_mount = os.path.ismount
        monkeypatch.setattr(
            os.path, "ismount", lambda path: not away.exists() if Path(path) == machine.private else is_mount(path)
        )
    machine.old.chmod(0o600)
    before = machine.describe()
    await machine.run(volume(machine.old))
    await machine.record(machine.old)
    machine.private.rename(away)
    if has_mount_point:
        machine.private.mkdir()
    await machine.record()
    assert "cannot revoke" in str(machine.problems[0])
    away.replace(machine.private)
    await machine.start()
    assert machine.describe() == before


@pytest.mark.parametrize(("mode", "group"), [(0o644, 0), (0o666, 0), (0o664, ACCOUNT.gid)])
async def test_volume_file_becomes_private_once_the_site_has_recorded_it(machine, mode, group):
    os.chown(machine.old, 0, group)
    machine.old.chmod(mode)
    await machine.run(volume(machine.old))
    assert machine.old.stat().st_mode & 0o004
    await machine.record(machine.old)
    assert read_shared_bits(machine.old) == (0o060 if group else 0)
    assert can("-w", machine.old) and not machine.problems
