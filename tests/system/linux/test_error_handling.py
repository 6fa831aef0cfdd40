"""The error handling of Linux under injected faults, and a comparison with scsi_debug.

``target/docs/faults.md`` publishes the results.
"""

import json
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from pairvol.testing import IscsiArray, RequestRecord, ScsiStatus, start_array
from target.testing.linux.host import LinuxHost
from tests.system.linux.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

BAD_LBA = 0x1234
"""The first of the ten blocks on which scsi_debug reports medium errors."""
LBA = BAD_LBA - 4
"""The first of the eight blocks that the guest reads."""
READ_BYTES = 4096
SHORT_TIMEOUT_SECONDS = 1
DEFAULT_TIMEOUT_SECONDS = 30
DID_TIME_OUT = 3
DID_ABORT = 5
_RESET_SCSI_DEBUG = """
echo 0 | tee $driver/every_nth >$driver/virtual_gb
echo 0x8 >$driver/opts
dd if=$scsi_debug of=/dev/null count=1 iflag=direct
echo 0 >$driver/opts
"""
"""A changed parameter can cause a unit attention, and every_nth can leave an error pending for the next option that
uses it. One read with the option "recovered error" consumes both."""

type Result = dict[str, object]
"""The result of one read; see ``read_probe.py``."""


@pytest.fixture(scope="module")
def running_array() -> Iterator[IscsiArray]:
    with start_array("8MiB") as array:
        yield array


@pytest.fixture
def array(running_array: IscsiArray) -> Iterator[IscsiArray]:
    yield running_array
    running_array.heal()


@pytest.fixture(scope="module")
def probe(shared_host: LinuxHost, running_array: IscsiArray) -> Iterator[Shell]:
    """A shell in which ``$pairvol`` and ``$scsi_debug`` are two disks with the same data at ``LBA``."""
    with closing(Shell(shared_host)) as shell:
        shell.use(running_array.address, running_array.iqn)
        shell.variables |= {"LBA": LBA, "driver": "/sys/bus/pseudo/drivers/scsi_debug"}
        disks = shell(". two_disks.sh").split()[-2:]
        shell.variables |= dict(zip(("pairvol", "scsi_debug"), disks, strict=True))
        yield shell
        shell("modprobe -r scsi_debug; umount /sys/block/${pairvol#/dev/}/device/rescan; logout one")


def read(probe: Shell, name: str, method: str, count: int, timeout_seconds: int, parameters: str = "") -> Result:
    """Run ``read_probe.py``, and return the result of the last read. Earlier ones must succeed.

    The ``parameters`` of scsi_debug are set for these reads only.
    """
    script = [f"echo {timeout_seconds} >/sys/block/${{{name}#/dev/}}/device/timeout"]
    script += ["echo {1} >$driver/{0}".format(*parameter.split("=")) for parameter in parameters.split()]
    script += [f'"$PYTHON" -IS "$PROGRAM" {method} ${name} $LBA {count} </tmp/expected']
    output = probe("\n".join(script), PYTHON=sys.executable, PROGRAM=Path(__file__).with_name("read_probe.py"))
    if parameters:
        probe(_RESET_SCSI_DEBUG)

    results: list[Result] = json.loads(output)
    assert all(each in (read_ok(1), sg_io()) for each in results[:-1]), results
    return results[-1]


def read_ok(commands: int) -> Result:
    return {"result": READ_BYTES, "commands": commands, "right_bytes": READ_BYTES}


def read_fails(error: str, commands: int) -> Result:
    return {"result": error, "commands": commands}


def sg_io(sense: object = None, **fields: object) -> Result:
    good = {"host_status": 0, "information": None, "resid": 0, "commands": 1, "right_bytes": READ_BYTES}
    return {"status": ScsiStatus.CHECK_CONDITION if sense else ScsiStatus.GOOD, "sense": sense, **good, **fields}


def describe(request: RequestRecord) -> str:
    status = "no response" if request.status is None else request.status.name
    return f"{request.name}: {request.sense or status}"


def ready_after(unit_attention: str) -> list[str]:
    return [f"TEST UNIT READY: {unit_attention}", "TEST UNIT READY: GOOD"]


BUSY = "busy,on=read,times=1"
LOST = "ignore,on=read,times=1"
RETRY_IS_LOST = ["READ(10): BUSY", "READ(10): no response"]
LADDER = {
    "retry": ([BUSY], ["READ(10): BUSY"]),
    "abort": ([BUSY, LOST], [*RETRY_IS_LOST, "ABORT TASK: COMPLETE"]),
    "LU reset": (
        [BUSY, LOST, "fail,on=ABORT TASK"],
        [*RETRY_IS_LOST, "ABORT TASK: REJECTED", "LOGICAL UNIT RESET: COMPLETE", *ready_after("6/29/03")],
    ),
    "target reset": (
        [BUSY, LOST, "fail,on=ABORT TASK+LOGICAL UNIT RESET"],
        [
            *(*RETRY_IS_LOST, "ABORT TASK: REJECTED", "LOGICAL UNIT RESET: REJECTED"),
            *("TARGET WARM RESET: COMPLETE", *ready_after("6/29/02")),
        ],
    ),
    "new session": (
        [BUSY, LOST, "fail,on=ABORT TASK+LOGICAL UNIT RESET+TARGET WARM RESET"],
        [
            *(*RETRY_IS_LOST, "ABORT TASK: REJECTED", "LOGICAL UNIT RESET: REJECTED"),
            *("TARGET WARM RESET: REJECTED", "LOGIN: SUCCESS", *ready_after("6/29/00")),
        ],
    ),
    "new session without resets, if the abort times out": (
        [BUSY, LOST, "ignore,on=ABORT TASK"],
        [*RETRY_IS_LOST, "ABORT TASK: no response", "LOGIN: SUCCESS", *ready_after("6/29/00")],
    ),
}
"""The faults that drive Linux to each rung, and the requests that precede the successful read."""


@pytest.mark.parametrize("rung", LADDER)
def test_recovery_escalates_until_the_read_succeeds(probe: Shell, array: IscsiArray, rung: str) -> None:
    """error handling escalates to"""
    faults, recovery = LADDER[rung]
    for fault in faults:
        array.fault(fault)
    array.clear_commands()
    timeout = SHORT_TIMEOUT_SECONDS if LOST in faults else DEFAULT_TIMEOUT_SECONDS
    result = read(probe, "pairvol", "read", 1, timeout)
    assert [describe(request) for request in array.requests] == [*recovery, "READ(10): GOOD"]
    assert result == read_ok(3 if LOST in faults else 2)


@dataclass(frozen=True)
class Comparison:
    """A fault in the terms of scsi_debug and of pairvol, and the results of the last of ``reads`` reads.

    ``sg_io`` and ``read`` are the results from pairvol. Those from scsi_debug are equal, except for the fields in
    ``sg_io_differs``, and for ``read_differs``, which replaces ``read``.
    """

    parameters: str
    fault: str
    sg_io: Result
    read: Result
    sg_io_differs: Result = field(default_factory=dict)
    read_differs: Result = field(default_factory=dict)
    reads: int = 3
    timeout_seconds: int = DEFAULT_TIMEOUT_SECONDS


NO_DATA: Result = {"resid": READ_BYTES, "right_bytes": 0}
AFTER_THE_DATA: Result = {"resid": 0, "right_bytes": READ_BYTES}
COMPARISONS = {
    "medium error": Comparison(
        "opts=0x2",
        f"fail,on=read,lba={BAD_LBA},blocks=10",
        sg_io("3/11/00", information=BAD_LBA, **NO_DATA),
        read_fails("ENODATA", 1),
        reads=1,
    ),
    "recovered error": Comparison(
        "opts=0x8 every_nth=3",
        "fail,on=read,sense=1/5D/00,every=3",
        sg_io("1/5D/00", information=LBA),
        read_ok(1),
        {"information": None},
    ),
    "short transfer": Comparison(
        "opts=0x100 every_nth=3", "short=2048,on=read,every=3", sg_io(resid=2048, right_bytes=2048), read_ok(2)
    ),
    "transport error": Comparison(
        "opts=0x10 every_nth=3",
        "fail,on=read,sense=B/4B/03,every=3",
        sg_io("B/4B/03", **NO_DATA),
        read_ok(2),
        AFTER_THE_DATA,
    ),
    "permanent transport error": Comparison(
        "opts=0x10 every_nth=1",
        "fail,on=read,sense=B/4B/03",
        sg_io("B/4B/03", **NO_DATA),
        read_fails("EIO", 6),
        AFTER_THE_DATA,
        reads=1,
    ),
    "guard check error": Comparison(
        "opts=0x20 every_nth=3",
        "fail,on=read,sense=B/10/01,every=3",
        sg_io("B/10/01", **NO_DATA),
        read_fails("EILSEQ", 1),
        {**AFTER_THE_DATA, "host_status": DID_ABORT},
    ),
    "unit attention": Comparison(
        "virtual_gb=1",
        "fail,on=read,sense=6/2A/09,times=1",
        sg_io("6/2A/09", **NO_DATA),
        read_ok(2),
        {"resid": 0},
        reads=1,
    ),
    "timeout": Comparison(
        "opts=0x80 every_nth=10",  # scsi_debug also counts the commands of the recovery, which must not be hit again
        "ignore,on=read,every=10",
        sg_io(host_status=DID_TIME_OUT, **NO_DATA),
        read_ok(2),
        {"resid": 0},
        reads=10,
        timeout_seconds=SHORT_TIMEOUT_SECONDS,
    ),
    # tests/upstream_bugs/scsi-debug-task-set-full.sh
    "TASK SET FULL, which Linux retries only for pairvol": Comparison(
        "opts=0x800 every_nth=3",
        "fail,on=read,status=TASK SET FULL,every=3",
        sg_io(commands=2),
        read_ok(2),
        {"status": ScsiStatus.TASK_SET_FULL, "host_status": DID_ABORT, "commands": 1},
        read_fails("EIO", 1),
    ),
}


@pytest.mark.parametrize("name", COMPARISONS)
def test_fault_has_the_same_result_as_in_scsi_debug(probe: Shell, array: IscsiArray, name: str) -> None:
    """compared with scsi_debug"""
    case = COMPARISONS[name]
    from_scsi_debug = {"sg_io": case.sg_io | case.sg_io_differs, "read": case.read_differs or case.read}
    for method, from_pairvol in (("sg_io", case.sg_io), ("read", case.read)):
        reads = (method, case.reads, case.timeout_seconds)
        assert read(probe, "scsi_debug", *reads, case.parameters) == from_scsi_debug[method]
        with array.fault(case.fault):
            assert read(probe, "pairvol", *reads) == from_pairvol
