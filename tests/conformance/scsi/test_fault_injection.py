"""Fault injection: the status and sense data of each fault, and normal operation after the last fault expires."""

import asyncio
from collections.abc import Callable

import pytest

from storage_model.fault import parse_fault
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from target.scsi.unit.fault_injection import Timer
from target.volumes.encrypted_volume import EncryptedVolume, MemoryKey
from tests.conformance.scsi.bench import NEXUS_A, Bench, make_bench

READ, WRITE = "28 00 {0:08x} 00 {1:04x} 00", "2a 00 {0:08x} 00 {1:04x} 00"
UNMAP = "42 00 00 00 00 00 00 0018 00"
UNMAP_OF_5 = bytes.fromhex("0016 0010 00000000 0000000000000005 00000001 00000000")
FLUSH = "35 00 00000000 00 0000 00"


class Clock:
    """A fake timer source: ``later`` records callbacks and :meth:`fire_timers` runs them."""

    def __init__(self) -> None:
        self.due: list[tuple[float, Callable[[], None]]] = []
        self.waiting = asyncio.Event()

    def later(self, seconds: float, call: Callable[[], None]) -> Timer:
        self.due.append((seconds, call))
        self.waiting.set()
        return asyncio.get_running_loop().call_later(3600, call)

    def fire_timers(self) -> None:
        for _, call in self.due:
            call()


@pytest.fixture
def clock() -> Clock:
    return Clock()


def set_faults(bench: Bench, clock: Clock, *specs: str) -> None:
    bench.lu.set_faults([parse_fault(each, "fault") for each in specs], clock.later)


@pytest.mark.parametrize(
    ("fault", "cdb", "data", "expected"),
    [
        ("fail,on=read,lba=5", READ.format(3, 4), 0, (0x3, 0x1100, 5)),
        ("fail,on=write,lba=5,blocks=2", WRITE.format(6, 1), 1, (0x3, 0x0C00, 6)),
        ("fail,lba=5", UNMAP, UNMAP_OF_5, (0x3, 0x0C00, 5)),
        ("fail,on=flush", FLUSH, 0, (0x3, 0x0C00, None)),
        ("fail,lba=5,sense=4/44/00", READ.format(5, 1), 0, (0x4, 0x4400, 5)),
        ("full", WRITE.format(0, 1), 1, (0x7, 0x2707, None)),
    ],
)
async def test_injected_fault_returns_its_sense_data(bench, clock, fault, cdb, data, expected):
    set_faults(bench, clock, fault)
    sense = await bench.refused(cdb, bytes(512 * data) if isinstance(data, int) else data)
    assert (sense.sense_key, sense.asc_ascq, sense.information) == expected


async def test_non_matching_commands_are_unaffected(bench, clock):
    set_faults(bench, clock, "fail,on=read,lba=5", "busy,on=write")
    for cdb in (READ.format(0, 5), READ.format(6, 1), FLUSH, "00" * 6, "12 00 00 00 60 00"):
        await bench.good(cdb)


async def test_fault_wrapper_is_removed_after_the_last_fault_expires(bench, clock):
    set_faults(bench, clock, "fail,lba=5,times=1")
    assert bench.lu.volume is not bench.volume
    await bench.refused(READ.format(5, 1))
    assert bench.lu.volume is bench.volume and bench.lu.faults is None


async def test_busy_is_returned_the_configured_number_of_times(bench, clock):
    set_faults(bench, clock, "busy,times=2")
    statuses = [(await bench.run(READ.format(0, 1))).status for _ in range(3)]
    assert statuses == [ScsiStatus.BUSY, ScsiStatus.BUSY, ScsiStatus.GOOD]


async def test_delay_postpones_the_command_and_its_failure(bench, clock):
    set_faults(bench, clock, "delay=7,on=write", "fail,on=write,lba=1")
    command = asyncio.create_task(bench.refused(WRITE.format(1, 1), bytes(512)))
    await clock.waiting.wait()
    assert not command.done() and clock.due[0][0] == 7
    clock.fire_timers()
    assert (await command).asc_ascq == 0x0C00


async def test_a_delayed_command_can_be_aborted(bench, clock):
    """The abort must not wait for the delay to expire."""
    set_faults(bench, clock, "delay=3600")
    task = bench.task(WRITE.format(1, 1), b"x" * 512)
    command = asyncio.create_task(bench.server.execute(task))
    await clock.waiting.wait()
    response = await bench.server.manage_tasks(NEXUS_A, TaskFunction.ABORT_TASK, 0, task.tag)
    assert response is TaskFunctionResponse.COMPLETE
    await command
    set_faults(bench, clock)
    assert await bench.good(READ.format(1, 1)) == bytes(512)


async def test_faults_do_not_change_the_supported_commands(clock):
    """WRITE ATOMIC and CRYPTOGRAPHIC ERASE depend on the capabilities of the volume."""
    bench = make_bench()
    bench.lu.volume = EncryptedVolume(bench.volume, MemoryKey())
    before = await bench.good("a3 0c 00 00 00000000 00001000 00 00")
    set_faults(bench, clock, "fail,lba=1")
    assert await bench.good("a3 0c 00 00 00000000 00001000 00 00") == before
    await bench.refused("9c 00 0000000000000001 0000 0001 00 00", bytes(512))
    await bench.good("9c 00 0000000000000002 0000 0001 00 00", b"y" * 512)
    await bench.good("48 03" + "00" * 8)
