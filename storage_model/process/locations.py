"""The default state directory, and the names in a state directory that the array and the CLI share. [IO]"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ADMIN_SOCKET = "admin.sock"
"""The Unix socket on which the array serves the HTTP API to local administrators."""
ISCSI_SOCKET = "iscsi.sock"
"""The Unix socket on which it accepts their iSCSI sessions, for ``pairvol cci`` and ``pairvol fault``."""
SYSTEM_STATE_DIR = Path("/var/lib/pairvol")
LOCK_FILE = "lock"
"""The file that an array locks, because NFS cannot lock directories. It names the configuration file, if any."""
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
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "pairvol")


def default_witness_dir() -> Path:
    """Return $PAIRVOL_STATE_DIR/witness, else /var/lib/pairvol-witness for root, else one in ~/.local/state."""
    if os.environ.get("PAIRVOL_STATE_DIR"):
        return default_state_dir() / "witness"
    return default_state_dir().with_name("pairvol-witness")


def is_witness_dir(path: Path) -> bool:
    return os.path.exists(path / SECRETS_DIRECTORY / WITNESS_IDENTITY_FILE)


def has_site_record(path: Path) -> bool:
    """Return True if ``init``, ``join`` or ``volume add`` has stored settings in the state directory ``path``."""
    return os.path.exists(path / SECRETS_DIRECTORY / SITE_RECORD_FILE)


@contextmanager
def short_socket_path(path: str | Path) -> Iterator[str]:
    """Yield an alias of ``path`` that fits in the 108 bytes of a Unix socket address. Raises OSError."""
    directory = os.open(Path(path).parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{Path(path).name}"
    finally:
        os.close(directory)
