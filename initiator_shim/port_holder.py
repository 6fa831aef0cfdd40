"""The reservation of a shim's port, so that no other user can pose as the array while the shim is down. [IO]

The holder binds the port with SO_REUSEPORT, which Linux shares only with sockets of the same user. It never listens, so
connections are refused as usual while the shim is down. A socket unit would queue them, and undo ``systemctl stop``.
"""

import logging
import os
import socket
import time
from contextlib import ExitStack
from typing import NoReturn

from storage_model.options.address import Address
from storage_model.process.service import sd_notify

_RETRY_SECONDS = 1.0

_log = logging.getLogger("pairvol.shim")


def is_port_held() -> bool:
    """Return True if this is the service, which must share its port with the holder."""
    return "PAIRVOL_PORT_IS_HELD" in os.environ


def hold_port(address: Address) -> NoReturn:
    """Bind ``address`` as soon as that is possible, and keep it until the process is killed."""
    is_waiting = False
    while True:
        try:
            with ExitStack() as sockets:
                for family, kind, _, _, resolved in set(socket.getaddrinfo(*address, type=socket.SOCK_STREAM)):
                    _bind(sockets.enter_context(socket.socket(family, kind)), resolved)
                sd_notify("READY=1")
                os.execv("/bin/sleep", ["sleep", "infinity"])  # noqa: S606 - frees the interpreter's memory
        except OSError as error:
            # The closed connections of a shim without a holder occupy the port for a minute. The shim can start anyway.
            if not is_waiting:
                is_waiting = True
                _log.warning("shim address %s: cannot be reserved yet: %s; retrying", address, error.strerror)
                sd_notify("READY=1")
        time.sleep(_RETRY_SECONDS)


def _bind(holder: socket.socket, address: tuple[object, ...]) -> None:
    """Bind without SO_REUSEADDR, which would let every user share the port of a socket that does not listen."""
    holder.set_inheritable(True)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    holder.bind(address)
