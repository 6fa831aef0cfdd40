"""Identification of this machine and of its current boot. [IO]"""

import socket
from contextlib import suppress
from functools import cache
from pathlib import Path

from storage_model.options.address import is_loopback

_MACHINE_ID_FILES = ("/etc/machine-id", "/var/lib/dbus/machine-id")


def read_boot_id() -> str:
    """Return the kernel's boot ID, which changes at every boot (random(4)), or "" if it is unavailable."""
    with suppress(OSError, UnicodeDecodeError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return ""


@cache
def machine_identity() -> str:
    """Return the machine-id(5) and host name. Both are used because cloned machines often share one of them."""
    for name in _MACHINE_ID_FILES:
        with suppress(OSError, UnicodeDecodeError):
            if identity := Path(name).read_text(encoding="ascii").strip():
                return f"{identity} {socket.gethostname()}"
    return socket.gethostname()


def is_this_machine(host: str) -> bool:
    """Return whether ``host`` is a local address or this machine's name. Makes no DNS query and sends no packet."""
    if host in ("localhost", socket.gethostname()) or is_loopback(host):
        return True
    with suppress(OSError, UnicodeError):
        family, kind, *_, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # the kernel selects the source address
            return bool(probe.getsockname()[0] == address[0])
    return False
