"""The rows of the benchmark's tables. Each compares one load on one volume with a reference."""

from dataclasses import dataclass, replace
from enum import StrEnum

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
TIB = 1 << 40
VOLUME_BYTES = 32 * GIB
"""The size of every volume. The backing files are sparse."""
CACHED_BYTES = 128 * MIB
"""The default span of a load. It is filled with data, and is in the page cache during each run."""
ROUND_TRIP_SECONDS = 0.002
"""The round-trip time of the link between the distant replicas."""


class Volume(StrEnum):
    """A volume under test. The pairs have TLS and a witness. Only those named "cached" have the write cache on.

    A cluster's volume is in the group of a quorum disk, as ``pacemaker.md`` recommends. The others are active/active.
    """

    TGT = "tgt"
    DURABLE_TGT = "tgt, O_SYNC"
    QEMU = "QEMU"
    UNREPLICATED = "unreplicated, cached"
    DURABLE = "unreplicated, durable"
    CLUSTER = "cluster"
    CLUSTER_WITHOUT_SHIM = "cluster, without the shim"
    P_VOL = "primary"
    CACHED_P_VOL = "primary, cached"
    S_VOL = "secondary"
    DISTANT_P_VOL = "primary, 2 ms link"
    DISTANT_S_VOL = "secondary, 2 ms link"


def format_size(length: int) -> str:
    """Return ``length`` bytes in the largest unit that fits, rounded down."""
    units = (TIB, "TiB"), (GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB"), (1, "bytes")
    return next(f"{length // unit} {name}" for unit, name in units if length >= unit)


@dataclass(frozen=True, slots=True)
class Load:
    """The commands of one run. ``load.h`` describes the fields, except for ``is_uncached``."""

    write_percent: int = 0
    length: int = 4 * KIB
    depth: int = 32
    sessions: int = 1
    span: int = CACHED_BYTES
    is_sequential: bool = False
    is_flushed: bool = False
    is_fua: bool = False
    is_reserved: bool = False
    is_uncached: bool = False
    """Whether the span is filled with data, and evicted from the page cache before each run."""

    def __str__(self) -> str:
        """Return the kind of command and the fields that differ from the default."""
        default = Load()
        kind = {0: "read", 100: "write"}.get(self.write_percent, f"{100 - self.write_percent} % reads")
        details = {
            format_size(self.length): self.length != default.length,
            "sequential": self.is_sequential,
            "FUA": self.is_fua,
            "uncached": self.is_uncached,
            f"over {format_size(self.span)}": self.span != default.span,
            f"depth {self.depth}": self.depth != default.depth,
            f"{self.sessions} sessions": self.sessions != default.sessions,
            "reserved": self.is_reserved,
        }
        parts = [f"{kind} + flush" if self.is_flushed else kind]
        return ", ".join(parts + [detail for detail, applies in details.items() if applies])


@dataclass(frozen=True, slots=True)
class Run:
    """A load on a volume."""

    volume: Volume
    load: Load

    def __str__(self) -> str:
        return f"{self.volume}: {self.load}"


@dataclass(frozen=True, slots=True)
class Row:
    """A run, its reference and, for --check, the lowest acceptable ratio of their IOPS.

    If ``reference`` is None, it is the physical limit of the delayed link: one command per round trip and queue slot.
    """

    run: Run
    reference: Run | None
    limit: float | None = None
    has_qemu: bool = False
    """Whether the replicating QEMU runs the load too."""


def _versus_tgt(volume: Volume, load: Load, limit: float | None = None) -> Row:
    reference = Volume.DURABLE_TGT if volume is Volume.DURABLE else Volume.TGT
    return Row(Run(volume, load), Run(reference, load), limit)


def _versus_tgt_and_qemu(volume: Volume, load: Load) -> Row:
    return replace(_versus_tgt(volume, load), has_qemu=True)


def _versus_link(volume: Volume, load: Load) -> Row:
    return Row(Run(volume, load), None)


_READ = Load()
_WRITE = Load(write_percent=100)
_RESERVED_READ = Load(is_reserved=True)
_RESERVED_WRITE = Load(write_percent=100, is_reserved=True)
_WIDE_WRITE = replace(_RESERVED_WRITE, span=VOLUME_BYTES)
_LONE_WRITE = replace(_RESERVED_WRITE, depth=1)
_COMMIT = replace(_LONE_WRITE, is_flushed=True)
_FILE_COPY = replace(_RESERVED_WRITE, length=MIB, depth=8, span=2 * GIB, is_sequential=True)

ROWS = (
    _versus_tgt(Volume.UNREPLICATED, _RESERVED_READ),
    _versus_tgt(Volume.UNREPLICATED, _RESERVED_WRITE),
    _versus_tgt(Volume.UNREPLICATED, replace(_RESERVED_READ, span=2 * GIB, is_uncached=True)),
    _versus_tgt(Volume.UNREPLICATED, _COMMIT),
    _versus_tgt(Volume.DURABLE, _RESERVED_WRITE),
    _versus_tgt(Volume.DURABLE, _LONE_WRITE),
    _versus_tgt(Volume.DURABLE, _FILE_COPY),
    _versus_tgt_and_qemu(Volume.CLUSTER, _RESERVED_READ),
    _versus_tgt_and_qemu(Volume.CLUSTER, _RESERVED_WRITE),
    _versus_tgt_and_qemu(Volume.CLUSTER, _COMMIT),
    _versus_tgt_and_qemu(Volume.CLUSTER, _FILE_COPY),
    _versus_tgt(Volume.CLUSTER_WITHOUT_SHIM, _RESERVED_READ),
    _versus_tgt(Volume.CLUSTER_WITHOUT_SHIM, _RESERVED_WRITE),
    _versus_tgt_and_qemu(Volume.P_VOL, _RESERVED_READ),
    _versus_tgt_and_qemu(Volume.P_VOL, _RESERVED_WRITE),
    _versus_tgt_and_qemu(Volume.P_VOL, _WIDE_WRITE),
    _versus_tgt_and_qemu(Volume.P_VOL, _COMMIT),
    _versus_tgt(Volume.S_VOL, _RESERVED_READ),
    _versus_tgt(Volume.S_VOL, _RESERVED_WRITE),
    _versus_link(Volume.DISTANT_P_VOL, replace(_RESERVED_READ, depth=1)),
    _versus_link(Volume.DISTANT_P_VOL, _LONE_WRITE),
    _versus_link(Volume.DISTANT_P_VOL, _COMMIT),
    _versus_link(Volume.DISTANT_P_VOL, _WIDE_WRITE),
    _versus_link(Volume.DISTANT_S_VOL, _LONE_WRITE),
    _versus_link(Volume.DISTANT_S_VOL, _COMMIT),
)
"""The published rows. The host holds a persistent reservation, as in a cluster."""

CHART_RUNS = {
    Run(Volume.UNREPLICATED, _RESERVED_READ): "Unreplicated read",
    Run(Volume.UNREPLICATED, _RESERVED_WRITE): "Unreplicated write, cached",
    Run(Volume.CLUSTER, _RESERVED_READ): "Cluster read",
    Run(Volume.CLUSTER, _RESERVED_WRITE): "Cluster write",
    Run(Volume.CLUSTER, _COMMIT): "Cluster write + flush, depth 1",
    Run(Volume.P_VOL, _RESERVED_WRITE): "Active/active write",
}
"""The rows that the README's chart shows, with their titles."""

# The limits of --check. Each lies well between the usual ratio and the ratio with the regression that its comment
# names. A reference that differs from the run in only one respect keeps the ratio independent of the machine.
CHECK_ROWS = (
    # Regression: reads or writes take several times as long.
    _versus_tgt(Volume.UNREPLICATED, _READ, 1),
    _versus_tgt(Volume.UNREPLICATED, _WRITE, 0.5),
    # Regression: a reservation turns the fast path off.
    Row(Run(Volume.UNREPLICATED, _RESERVED_READ), Run(Volume.UNREPLICATED, _READ), 0.7),
    # Regression: each write of less than a page goes to a thread.
    Row(Run(Volume.UNREPLICATED, replace(_WRITE, length=512)), Run(Volume.UNREPLICATED, _WRITE), 0.45),
    # Regression: random writes to a large volume wait for the write-intent log, as would a reference on the pair.
    _versus_tgt(Volume.CACHED_P_VOL, _WIDE_WRITE, 0.16),
    # Regression: a write at the secondary takes two round trips.
    Row(Run(Volume.DISTANT_S_VOL, _LONE_WRITE), Run(Volume.DISTANT_P_VOL, _LONE_WRITE), 0.7),
    Row(
        Run(Volume.DISTANT_S_VOL, replace(_LONE_WRITE, length=64 * KIB)),
        Run(Volume.DISTANT_P_VOL, replace(_LONE_WRITE, length=64 * KIB)),
        0.7,
    ),
)
