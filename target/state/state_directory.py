"""Creation, permission checks and locking of an array's state directory. [IO]"""

import fcntl
import os
import pwd
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from storage_model.errors import UserError
from storage_model.process.locations import LOCK_FILE, VAULT_DIRECTORY
from storage_model.process.pod_group import has_pod_group
from storage_model.process.secret_files import read_acl
from storage_model.shell import format_command
from target.volumes.copies.two_pass_copy import advance_mtimes

_REWRITTEN_FILES = "*.bitmap", "*.key", "*.regions", "luns.json", "secrets/*", "snapshots/*/*", "vault/*/*.[ab]"
"""The files in a state directory that can change at the same size, apart from the database and the volumes."""


class StateDirectory:
    """A state directory, locked exclusively until ``close`` or until the process exits for any reason."""

    def __init__(self, path: Path) -> None:
        """Create the directory if needed, check it and lock it. Raises UserError with the path and the fix."""
        self.path = path
        self._opened_at = time.time() - 1  # the clock for mtimes lags
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileExistsError):
                path.mkdir(mode=0o700)
            _check_owners(path, os.geteuid())
            self._lock = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except OSError as error:
            reason = "not a directory" if isinstance(error, FileExistsError | NotADirectoryError) else error.strerror
            if os.path.isdir(path / VAULT_DIRECTORY):
                command = format_command("pairvol backup list --vault {}", path.absolute())
                _raise_unusable(path, str(reason), f"correct that, or read its recovery points at any array: {command}")
            _raise_unusable(path, str(reason))

        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._lock)
            command = format_command("pairvol status -a {}", path)
            _raise_unusable(
                path,
                "in use by another array",
                f"it is already running (see {command}); stop it first, or choose another --state-dir",
            )

    def record_config_file(self, source: str) -> None:
        """Store the configuration's ``source`` if it is a file, so that the CLI can show how to start the array."""
        path = os.path.abspath(source) if os.path.isfile(source) else ""
        with suppress(OSError):  # the disk is full
            os.ftruncate(self._lock, os.pwrite(self._lock, os.fsencode(path), 0))

    def prepare_for_copy(self) -> None:
        """Make rsync notice the last changes. Call this when all files are closed."""
        for pattern in _REWRITTEN_FILES:
            advance_mtimes(self.path.glob(pattern), self._opened_at)

    def close(self) -> None:
        os.close(self._lock)


def probe_state_directory(path: Path) -> bool:
    """Check that an array could use ``path``, but change nothing. Return True if one is running there.

    Raises UserError. Root checks the directory for its owner, who may be the user of a service.
    """
    try:
        if not os.path.lexists(path):
            parent = next(parent for parent in path.absolute().parents if os.path.lexists(parent))
            if not (parent.is_dir() and os.access(parent, os.W_OK | os.X_OK)):
                _raise_unusable(path, f"cannot be created in {parent}")
            return False

        _check_owners(path, os.geteuid() or path.stat().st_uid)
        if not os.access(path, os.W_OK):
            _raise_unusable(path, "not writable")

        # A running array holds this lock exclusively, which raises BlockingIOError.
        with suppress(FileNotFoundError), open(path / LOCK_FILE, "rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError as error:
        _raise_unusable(path, str(error.strerror))
    return False


def check_is_private(path: Path) -> None:
    """Raise UserError if a user other than this one and root can modify the existing directory."""
    try:
        _check_owners(path, os.geteuid())
    except OSError as error:
        _raise_unusable(path, str(error.strerror))


def _check_owners(path: Path, own_uid: int) -> None:
    """Raise UserError if other users can modify the directory: they could forge pair metadata and volume data."""
    _check_owner(path, path, os.lstat(path), own_uid)  # the owner of a symbolic link controls its target
    status = os.stat(path)
    if not stat.S_ISDIR(status.st_mode):
        _raise_unusable(path, "not a directory")
    _check_owner(path, path, status, own_uid)
    if status.st_mode & stat.S_IWOTH or (status.st_mode & stat.S_IWGRP and not _is_pod_volume(path, status)):
        fix = format_command("use a new subdirectory, as with --state-dir {}", path / "state")
        is_owner = status.st_uid == own_uid
        command = format_command("chmod go-w {}", path)
        _raise_unusable(path, "writable by other users", f"run {command}, or {fix}" if is_owner else fix)

    with os.scandir(path) as entries:
        for entry in entries:
            status = entry.stat(follow_symlinks=False)
            _check_owner(path, Path(entry), status, own_uid)
            if stat.S_ISREG(status.st_mode) and status.st_mode & stat.S_IWOTH:
                _raise_unusable(path, f"{entry.name} is world-writable", format_command("run chmod o-w {}", entry.path))


def _is_pod_volume(path: Path, status: os.stat_result) -> bool:
    # With an ACL, the group bits of the mode can stand for any user.
    return has_pod_group(status) and not read_acl(path)


def _check_owner(directory: Path, path: Path, status: os.stat_result, own_uid: int) -> None:
    if status.st_uid not in (own_uid, 0):
        what = "it" if path == directory else f"{path.name} in it"
        command = format_command("chown -h {} {}", own_uid, path)
        hint = f"if you trust {what}: {command}"
        _raise_unusable(directory, f"{what} belongs to {_user_name(status.st_uid)}, not to {_user_name(own_uid)}", hint)


def _user_name(number: int) -> str:
    try:
        return pwd.getpwuid(number).pw_name
    except KeyError:
        return f"user {number}"


def _raise_unusable(path: Path, reason: str, fix: str = "choose another with --state-dir") -> NoReturn:
    raise UserError(f"state directory {path}: {reason}", fix=fix) from None
