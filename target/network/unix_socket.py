"""The Unix sockets in a state directory. Their file mode admits only the array's user and root. [IO]"""

import os
import pwd
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Any

from storage_model.process.locations import short_socket_path

_PEER_CREDENTIALS = struct.Struct("iII")  # struct ucred: pid, uid, gid


def bind_private_socket(path: Path) -> socket.socket:
    """Bind a socket to ``path``, replacing that of an earlier run. Needs the state directory's lock. Raises OSError."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        with suppress(FileNotFoundError):
            path.unlink()
        with short_socket_path(path) as alias:
            listener.bind(alias)
        os.chmod(path, 0o600)  # before listen(), so that no other user can connect in between
    except OSError:
        listener.close()
        raise
    return listener


def remove_socket(path: Path) -> None:
    """Delete the file of a socket, if that is possible."""
    with suppress(OSError):
        path.unlink()


def find_peer_user(connected: Any) -> str:
    """Return the name of the user at the other end of a socket, or of the socket of a transport. Raises OSError."""
    credentials = connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    _, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"
