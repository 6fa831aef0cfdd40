"""Recognizable blocks, and the abort of a command, for a ``pairvol.testing.Device``."""

from concurrent.futures import Future

from pairvol.testing import Device, IscsiArray, Reply
from target.testing.harness.waiting import wait_until


def make_blocks(letters: bytes) -> bytes:
    """Return one block per byte of ``letters``, filled with that byte."""
    return b"".join(bytes([each]) * 512 for each in letters)


def read_letters(device: Device, lba: int = 0, blocks: int = 1) -> bytes:
    """Return the first byte of each block."""
    return device.read(lba, blocks)[::512]


async def abort(array: IscsiArray, command: Future[Reply]) -> None:
    """Abort a command that a fault has hit, and wait until the array has answered the test's only ABORT TASK.

    A short timeout is no substitute: a busy array reads the abort with the command, and drops that before any fault.
    """
    assert command.cancel(), "the command was answered"
    await wait_until(
        lambda: any(each.name == "ABORT TASK" and each.duration is not None for each in array.requests),
        what="the response to ABORT TASK",
    )
