"""What tells this machine from others, and lasts. [IO]"""

import socket
from contextlib import suppress
from functools import cache
from pathlib import Path

from storage_model.options.address import is_loopback

_MACHINE_ID_FILES = ("/etc/machine-id", "/var/lib/dbus/machine-id")


def read_boot_id() -> str:
    """Another one after each start of the machine (random(4)); "" where that cannot be told."""
    with suppress(OSError, UnicodeDecodeError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return ""


@cache
def machine_identity() -> str:
    """machine-id(5) and the host's name, as machines that were cloned often share one of them."""
    for name in _MACHINE_ID_FILES:
        with suppress(OSError, UnicodeDecodeError):
            if identity := Path(name).read_text(encoding="ascii").strip():
                return f"{identity} {socket.gethostname()}"
    return socket.gethostname()


def is_this_machine(host: str) -> bool:
    """True of its addresses and its own name. No name server is asked, and nothing is sent."""
    if host in ("localhost", socket.gethostname()) or is_loopback(host):
        return True
    with suppress(OSError, UnicodeError):
        family, kind, *_, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # the kernel chooses the address that it would send from
            return bool(probe.getsockname()[0] == address[0])
    return False
