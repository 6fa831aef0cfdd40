"""The permission check of secret files, with POSIX ACLs, and its use for every kind of secret."""

import errno
import os
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

from initiator_shim.chap_arguments import load_chap_credentials
from storage_model.errors import UserError
from storage_model.options.secret import Secret, SecretSource, check_secret_file
from storage_model.process.secret_files import read_secret
from target.cli.arguments import parse_arguments
from target.configuration.credentials import load_witness
from target.configuration.witness import parse_witness
from target.volumes.encrypted_volume import KeyFile
from tests.support.link_certificates import Authority

OWNER = 0x01
USER = 0x02
OWNING_GROUP = 0x04
GROUP = 0x08
MASK = 0x10
OTHERS = 0x20
READ = 4
WRITE = 2
NO_ID = 0xFFFFFFFF
SERVICE_UID = 61184
STRANGER_UID = 61185


def acl(*extra: tuple[int, int, int], uid: int = SERVICE_UID) -> bytes:
    """Return the ACL that systemd gives a credential of the user ``uid``, with entries added or replaced."""
    entries = {(OWNER, NO_ID): READ, (USER, uid): READ, (OWNING_GROUP, NO_ID): 0, (MASK, NO_ID): READ}
    entries |= {(OTHERS, NO_ID): 0} | {(tag, number): bits for tag, number, bits in extra}
    packed = (struct.pack("<HHI", tag, bits, number) for (tag, number), bits in sorted(entries.items()))
    return struct.pack("<I", 2) + b"".join(packed)


def check(permissions: int, value: bytes) -> None:
    check_secret_file(permissions=permissions, path="f", where="k", acl=value, trusted_uids=[SERVICE_UID])


def set_acl(path: Path, value: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set an ACL with a read-only mask. If the file system has no ACLs, simulate what the kernel would report."""
    try:
        os.setxattr(path, "system.posix_acl_access", value)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        path.chmod(0o440)
        monkeypatch.setattr(os, "getxattr", lambda *_: value)
    assert path.stat().st_mode & 0o777 == 0o440


def test_acl_of_a_systemd_credential_is_accepted() -> None:
    check(0o440, acl())


def test_acl_entry_that_the_mask_disables_is_accepted() -> None:
    check(0o440, acl((USER, STRANGER_UID, WRITE)))
    check(0o600, acl((GROUP, 6, READ), (MASK, NO_ID, 0)))  # after the chmod 600 that the error recommends


@pytest.mark.parametrize(
    ("permissions", "value"),
    [
        pytest.param(0o440, acl((USER, STRANGER_UID, READ)), id="another user reads"),
        pytest.param(0o460, acl((USER, STRANGER_UID, WRITE), (MASK, NO_ID, READ | WRITE)), id="another user writes"),
        pytest.param(0o440, acl((OWNING_GROUP, NO_ID, READ)), id="owning group"),
        pytest.param(0o440, acl((GROUP, SERVICE_UID, READ)), id="named group with a trusted user's number"),
        pytest.param(0o444, acl((OTHERS, NO_ID, READ)), id="everybody"),
        pytest.param(0o440, acl()[:-1], id="truncated"),
        pytest.param(0o440, acl()[:4], id="no entries"),
        pytest.param(0o440, b"\3" + acl()[1:], id="unknown version"),
    ],
)
def test_acl_that_admits_others_or_is_invalid_is_refused(permissions: int, value: bytes) -> None:
    with pytest.raises(UserError, match="accessible to other users"):
        check(permissions, value)


def _secret(directory: Path) -> Path:
    (path := directory / "secret").write_text("correct horse battery\n")
    return path


def _any_secret(directory: Path) -> tuple[Path, Callable[[], object]]:
    path = _secret(directory)
    return path, lambda: read_secret(SecretSource(str(path)))


def _shim(directory: Path) -> tuple[Path, Callable[[], object]]:
    path = _secret(directory)
    return path, lambda: load_chap_credentials(
        parse_arguments(["shim", "--chap-user", "shim", "--chap-secret-file", str(path)])
    )


def _cli(directory: Path) -> tuple[Path, Callable[[], object]]:
    path = _secret(directory)
    arguments = ["-a", "iscsi://127.0.0.1:1", "status", "--chap-user", "ctl", "--chap-secret-file", str(path)]
    return path, lambda: load_chap_credentials(parse_arguments(arguments))


def _witness_private_key(directory: Path) -> tuple[Path, Callable[[], object]]:
    files = Authority(directory).issue("array", "30095")
    keys = {"certificate_file": str(files.certificate), "private_key_file": str(files.private_key)}
    config = parse_witness("a.toml", {"endpoints": ["https://192.0.2.3"], **keys})
    return files.private_key, lambda: load_witness(config, "192.0.2.2")


def _volume_key(directory: Path) -> tuple[Path, Callable[[], object]]:
    KeyFile.open(directory / "data.img")
    return directory / "data.img.key", lambda: KeyFile.open(directory / "data.img")


@pytest.mark.parametrize("prepare", [_any_secret, _shim, _cli, _witness_private_key, _volume_key])
def test_mode_0440_is_accepted_only_with_the_acl_of_a_credential(
    prepare: Callable[[Path], tuple[Path, Callable[[], object]]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, load = prepare(tmp_path)
    path.chmod(0o440)
    with pytest.raises(UserError, match="accessible to other users"):
        load()
    set_acl(path, acl(uid=os.geteuid()), monkeypatch)
    load()


def test_acl_for_the_owning_group_is_refused_until_chmod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = _secret(tmp_path)
    set_acl(path, acl((OWNING_GROUP, NO_ID, READ), uid=os.geteuid()), monkeypatch)
    with pytest.raises(UserError, match="chmod 600"):
        read_secret(SecretSource(str(path)))
    path.chmod(0o600)
    assert read_secret(SecretSource(str(path))) == Secret(b"correct horse battery")
