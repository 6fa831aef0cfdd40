"""The description of an I/O load: client, I/O size, queue depth and access pattern."""

from dataclasses import dataclass
from enum import Enum


class Client(Enum):
    """A load generator. The value is its name in reports."""

    QEMU = "qemu-img bench"
    PERF = "iscsi-perf"
    OWN = "own client"


@dataclass(frozen=True, slots=True)
class Load:
    """An I/O load: ``length`` bytes per operation, with ``depth`` operations in flight per session.

    ``units`` is the number of LUNs that are used in turn. ``blocks`` limits the load to that many locations, spread
    evenly over each volume (0: no limit). Only ``Client.OWN`` supports these two.
    """

    length: int
    depth: int
    write: bool = False
    random: bool = False
    sessions: int = 1
    digests: bool = False
    units: int = 1
    blocks: int = 0
    client: Client = Client.QEMU
