"""The admin socket: a Unix socket in the state directory that accepts iSCSI sessions without an account. [IO]

The file's mode restricts it to the array's user and root, who could change the configuration anyway.
"""

import asyncio
import os
import pwd
import socket
import struct
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from storage_model.process.locations import short_socket_path
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.events import TargetDescription
from target.iscsi.transport import PortalConnection
from target.scsi.unit.lun_mask import LunMask, Role

_PEER_CREDENTIALS = struct.Struct("iII")  # struct ucred: pid, uid, gid


def bind_admin_socket(path: Path) -> socket.socket:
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


class AdminConnection(PortalConnection):
    """A connection on the admin socket. Neither access rules nor redirections apply to it."""

    def _identify(self, transport: asyncio.BaseTransport) -> tuple[str, TargetDescription, AccessControl] | None:
        option = socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size
        _, uid, _ = _PEER_CREDENTIALS.unpack(transport.get_extra_info("socket").getsockopt(*option))
        try:
            self.local_user = pwd.getpwuid(uid).pw_name
        except KeyError:
            self.local_user = f"user {uid}"
        self.host = self.peer = "admin socket"
        address = "localhost:0"
        target = replace(self._portal.describe_target(self.portal_group_tag, address), portals=(), redirect="")
        return address, target, AccessControl([AccessRule(mask=LunMask(role=Role.ADMIN))])
