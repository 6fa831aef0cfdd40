"""The errors that the resource agent derives from the result of SG_IO. The cluster tests use the kernel's ioctl."""

import ctypes
import errno
import fcntl
import os
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from initiator_shim.resource_agent.linux import LinuxDisk
from initiator_shim.resource_agent.ownership import DiskError, DiskReserved, NoSession
from storage_model.standards.scsi_task import ScsiStatus

CDB = bytes(6)
DID_TRANSPORT_FAILFAST = 0x0F


class Result(NamedTuple):
    status: int = ScsiStatus.GOOD
    sense: str = ""
    """In hexadecimal."""
    host_status: int = 0


UNIT_ATTENTION = Result(ScsiStatus.CHECK_CONDITION, "70 00 06 00000000 0a 00000000 2900")


def answer(monkeypatch: pytest.MonkeyPatch, *results: Result) -> LinuxDisk:
    """Return a disk whose commands end with ``results`` in turn, and then always with the last one."""
    remaining = list(results)

    def ioctl(descriptor: int, request: int, header: Any) -> None:
        result = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        header.status = result.status
        header.host_status = result.host_status
        sense = bytes.fromhex(result.sense)
        ctypes.memmove(header.sbp, sense, len(sense))
        ctypes.memset(header.dxferp, ord("d"), header.dxfer_len)

    monkeypatch.setattr(fcntl, "ioctl", ioctl)
    return LinuxDisk(Path(os.devnull))


def test_command_is_repeated_after_an_abort_or_a_unit_attention(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = answer(monkeypatch, Result(ScsiStatus.TASK_ABORTED), UNIT_ATTENTION, UNIT_ATTENTION, Result())

    assert disk.execute(CDB, data_in_length=4) == b"dddd"


@pytest.mark.parametrize(
    ("result", "kind", "text"),
    [
        (Result(ScsiStatus.RESERVATION_CONFLICT), DiskReserved, "RESERVATION CONFLICT"),
        (Result(ScsiStatus.CHECK_CONDITION, "70 00 02 00000000 0a 00000000 040b"), DiskError, "2/04/0B"),
        (Result(ScsiStatus.CHECK_CONDITION, "72 02 040b"), DiskError, "2/04/0B"),
        (UNIT_ATTENTION, DiskError, "6/29/00"),
        (Result(ScsiStatus.BUSY), DiskError, "status 08h"),
        (Result(host_status=DID_TRANSPORT_FAILFAST), NoSession, "host status 0Fh"),
    ],
)
def test_failed_command_raises_the_error_of_its_cause(
    monkeypatch: pytest.MonkeyPatch, result: Result, kind: type[DiskError], text: str
) -> None:
    with pytest.raises(DiskError, match=text) as raised:
        answer(monkeypatch, result).execute(CDB)

    assert raised.type is kind


def test_missing_device_counts_as_a_lost_session(tmp_path: Path) -> None:
    with pytest.raises(NoSession, match=os.strerror(errno.ENOENT)):
        LinuxDisk(tmp_path / "sda").execute(CDB)
