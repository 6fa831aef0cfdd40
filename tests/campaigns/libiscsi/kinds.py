"""The kinds of volume that the suite runs on, and the suites that run on each.

The sizes are chosen so that the tool skips no test. Above 1 GiB of 512-byte blocks, it silently omits the READ(6)
cases. WriteSame10.ZeroBlocks needs a volume larger than MAXIMUM WRITE SAME LENGTH if a length of 0 means "to the end",
as it does on fully provisioned volumes.

Some tests need several logical blocks per physical block. That kind has 256, to work around GetLBAStatus.UnmapSingle.
For each physical block within the first 256 logical blocks, that test expects a query for LBA n + 1 to report the next
physical block, although SBC-3 5.4.2 requires the requested LBA.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

DESTRUCTIVE = ("-d", "--allow-sanitize")
"""Options that allow destructive tests. The tool writes only with the first, and SANITIZE needs both."""

SANITIZE = "ALL.Sanitize"

LUN_RESET = "iSCSITMF.LUNResetSimpleAsync"
"""A test that needs its own process, because the preceding test of its suite closes the connection.

Within the suite it does nothing. Run alone, it starts by asserting a flag that only the response to its own earlier LUN
RESET sets. It therefore runs twice, in the families ALL and iSCSI: the first run fails with any target, and the second
counts. The first run also frees its write task before it logs out, and valgrind shows libiscsi storing the write's
response in the freed memory. If that response is late, as on a busy machine, and has a residual count, the tool crashes
before the second run. ``KEEP_FREED_MEMORY`` prevents the crash.
"""
KEEP_FREED_MEMORY = {"GLIBC_TUNABLES": "glibc.malloc.tcache_count=65535"}
"""An environment that makes writes to freed memory harmless.

glibc then keeps 65,535 freed chunks of each size instead of 7 in the thread cache, which ``calloc`` does not use.
"""

_WITHOUT_WRITING = (
    "Inquiry",
    "Mandatory",
    "ModeSense6",
    "NoMedia",
    "Prefetch10",
    "Prefetch16",
    "PreventAllow",
    "PrinReadKeys",
    "PrinServiceactionRange",
    "PrinReportCapabilities",
    "ProutRegister",
    "ProutClear",
    "ProutPreempt",
    "Read6",
    "Read10",
    "Read12",
    "Read16",
    "ReadCapacity10",
    "ReadCapacity16",
    "ReadDefectData10",
    "ReadDefectData12",
    "ReadOnly",
    "ReportSupportedOpcodes",
    "Reserve6",
    "StartStopUnit",
    "TestUnitReady",
    "Verify10",
    "Verify12",
    "Verify16",
    "iSCSIcmdsn",
)


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of volume.

    ``volume`` is the ``--volume`` argument. ``file`` names the backing file, if any, which is first filled with
    ``prefilled_bytes`` of data. ``suites`` limits the suites that run. ``rate`` throttles SANITIZE OVERWRITE, because
    Sanitize.Reset expects it to be still in progress after five seconds.
    """

    name: str
    volume: str
    file: str | None = None
    prefilled_bytes: int = 0
    suites: tuple[str, ...] | None = None
    rate: str = "6MiB"
    single: bool = False
    """Whether only one such volume exists, so that two arrays cannot test it concurrently."""
    lun: int = 0
    """The kinds use LUN 0 to 7, because these values can be mistaken for protection bits in a CDB."""


KINDS = (
    Kind("memory", "64MiB", lun=0),
    Kind("thin", "64MiB", "thin.img", lun=1),
    Kind("thin-4096", "64MiB,block=4096", "thin-4096.img", lun=2),
    Kind("full", "160MiB,full", "full.img", rate="16MiB", lun=3),
    Kind("physical", "64MiB,physical=128KiB", lun=4),
    Kind("removable", "64MiB,removable", lun=5),
    Kind("encrypted", "64MiB,encrypted", "encrypted.img", lun=6),
    # The tool does not expect a permanently write-protected volume, so its suites that write would fail.
    Kind("read-only", "write-protected", "read-only.img", 64 << 20, _WITHOUT_WRITING, lun=7),
)


@dataclass(frozen=True, slots=True)
class Run:
    """One invocation of the tool: its test selector, the number of portals that it uses, and extra environment."""

    selector: str
    paths: int = 2
    environment: Mapping[str, str] = field(default_factory=dict)
    tests: list[str] = field(default_factory=list, compare=False)
    """The ``Suite.Test`` names of a suite, to resume it after a test that timed out."""


def runs_of(kind: Kind, tests: Iterable[str]) -> Sequence[Run]:
    """Group the ``Suite.Test`` names that apply to ``kind`` into one run per suite. ``LUN_RESET`` runs separately."""
    runs: dict[str, Run] = {}
    for test in tests:
        suite = test.partition(".")[0]
        if kind.suites is not None and suite not in kind.suites:
            continue
        if test == LUN_RESET:
            runs[test] = Run(f"*.{test}", environment=KEEP_FREED_MEMORY)
        else:
            # With a second path, Sanitize.Reservations leaves a reservation behind that makes Sanitize.Reset fail.
            selector = f"ALL.{suite}"
            runs.setdefault(suite, Run(selector, paths=1 if selector == SANITIZE else 2)).tests.append(test)
    return list(runs.values())
