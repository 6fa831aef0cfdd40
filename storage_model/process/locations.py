"""The default state directory, and the names in a state directory that the array and the CLI share. [IO]"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from storage_model.errors import fix_for_file
from storage_model.shell import format_command

ADMIN_SOCKET = "admin.sock"
"""The Unix socket on which the array serves the HTTP API to local administrators."""
ISCSI_SOCKET = "iscsi.sock"
"""The Unix socket on which it accepts their iSCSI sessions, for ``pairvol cci`` and ``pairvol fault``."""
SYSTEM_USER = "pairvol"
"""The user of the array's system service."""
SYSTEM_STATE_DIR = Path("/var/lib/pairvol")
LOCK_FILE = "lock"
"""The file that an array locks, because NFS cannot lock directories. It names the configuration file, if any."""
VAULT_DIRECTORY = "vault"
SECRETS_DIRECTORY = "secrets"
SITE_RECORD_FILE = "site.json"
"""The site record, in the directory of secrets, because it has the private key of the link."""
WITNESS_IDENTITY_FILE = "identity.pem"


def default_state_dir() -> Path:
    """Return $PAIRVOL_STATE_DIR, else /var/lib/pairvol for root, else ~/.local/state/pairvol."""
    if configured := os.environ.get("PAIRVOL_STATE_DIR"):
        return Path(configured).absolute()
    if os.geteuid() == 0:
        return SYSTEM_STATE_DIR
    return user_state_home() / "pairvol"


def user_state_home() -> Path:
    """Return $XDG_STATE_HOME, else ~/.local/state."""
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))


def default_witness_dir() -> Path:
    """Return $PAIRVOL_STATE_DIR/witness, else /var/lib/pairvol-witness for root, else one in ~/.local/state."""
    if os.environ.get("PAIRVOL_STATE_DIR"):
        return default_state_dir() / "witness"
    return default_state_dir().with_name("pairvol-witness")


def is_confined() -> bool:
    """Return True in the array's service, which reaches only the paths that root has granted to it."""
    return "PAIRVOL_IS_CONFINED" in os.environ and os.geteuid() != 0


def suggest_grant(path: str | Path, *, is_read_only: bool) -> str:
    """Return the fix for a path that the array's service cannot reach."""
    if is_read_only:
        return format_command("run sudo pairvol path grant --read-only {}", os.path.abspath(path))
    return format_command("run sudo pairvol path grant {}", os.path.abspath(path))


def fix_for_path(error: OSError, path: str | Path, *, is_read_only: bool = True) -> str:
    """Like ``fix_for_file``, but in the array's service, a denied access needs a grant."""
    if isinstance(error, PermissionError) and is_confined():
        return suggest_grant(path, is_read_only=is_read_only)
    return fix_for_file(error)


def is_witness_dir(path: Path) -> bool:
    return os.path.exists(path / SECRETS_DIRECTORY / WITNESS_IDENTITY_FILE)


def has_site_record(path: Path) -> bool:
    """Return True if ``init``, ``join`` or an array has stored settings in the state directory ``path``."""
    return os.path.exists(path / SECRETS_DIRECTORY / SITE_RECORD_FILE)


@contextmanager
def short_socket_path(path: str | Path) -> Iterator[str]:
    """Yield an alias of ``path`` that fits in the 108 bytes of a Unix socket address. Raises OSError."""
    directory = os.open(Path(path).parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{Path(path).name}"
    finally:
        os.close(directory)
