"""Concurrent UNMAP and WRITE SAME commands wait in their LU's queue while a replica has a snapshot."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState, PairVerb
from storage_model.standards.scsi_sense import SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.commands import provisioning
from target.scsi.unit import logical_unit
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.scsi.unit.task_set import abort
from tests.support.two_sites.array import BLOCK, REGIONS
from tests.support.two_sites.pairs import Pair
from tests.support.two_sites.reserving_hosts import host

pytestmark = pytest.mark.sample("one case")

PIECE_BYTES = 2 * REGION_BYTES
COMMANDS = 4
COMMAND_BLOCKS = REGIONS // COMMANDS * REGION_BYTES // BLOCK
OLD = b"o" * REGIONS * REGION_BYTES
KINDS = pytest.mark.parametrize("kind", ["UNMAP", "WRITE SAME with UNMAP", "WRITE SAME"])


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    """A full pair whose S-VOL has a snapshot, and a disk whose reads are held, so that no copy to it completes."""
    for module in (provisioning, logical_unit):
        monkeypatch.setattr(module, "UNMAP_PIECE_BYTES", PIECE_BYTES)
    monkeypatch.setattr(provisioning, "CHUNK_BYTES", REGION_BYTES)
    async with Pair(quorum=False) as pair:
        await pair.a.disk.volume.write(0, OLD)
        await pair.mirror()
        name = pair.b.identity.volume_name
        await pair.b.array.snapshots.create([name], name, "nightly")
        pair.b.disk.volume.hold("read")
        pair.b.disk.volume.calls.clear()
        yield pair


async def start_commands(pair: Pair, kind: str) -> list[tuple[ScsiTask, asyncio.Task[TaskOutcome]]]:
    """Start commands that together zero the whole volume, and let them run until all of them wait."""
    sender = host(pair.a, "trim", 0)
    tasks = []
    for lba in range(0, COMMANDS * COMMAND_BLOCKS, COMMAND_BLOCKS):
        if kind == "UNMAP":
            request = build_command("UNMAP", lba=lba, blocks=COMMAND_BLOCKS)
            tasks.append(sender.task(request.cdb, request.data_out))
        else:
            cdb = build_command(
                "WRITE SAME(16)", lba=lba, blocks=COMMAND_BLOCKS, unmap=kind == "WRITE SAME with UNMAP"
            ).cdb
            tasks.append(sender.task(cdb, bytes(BLOCK)))
    started = [(task, asyncio.create_task(pair.a.server.execute(task))) for task in tasks]
    await pair.quiet()
    return started


@KINDS
async def test_disk_copies_one_piece_at_a_time_and_all_commands_complete(pair: Pair, kind: str) -> None:
    commands = await start_commands(pair, kind)
    assert sum(call.length_bytes for call in pair.b.disk.volume.calls_of("read")) == PIECE_BYTES
    pair.b.disk.volume.release()
    assert [(await running).status for _, running in commands] == [ScsiStatus.GOOD] * COMMANDS
    assert not any(pair.a.disk.volume.contents()) and not any(pair.b.disk.volume.contents())
    assert pair.a.replica.state is PairState.PAIR


@KINDS
async def test_waiting_command_ends_at_once_if_it_is_aborted(pair: Pair, kind: str) -> None:
    *others, (task, running) = await start_commands(pair, kind)
    abort([task])
    await pair.quiet()
    assert running.done()
    pair.b.disk.volume.release()
    await asyncio.gather(*(each for _, each in others))
    assert pair.a.disk.volume.contents().lstrip(b"\0") == OLD[: COMMAND_BLOCKS * BLOCK]


async def test_waiting_command_is_aborted_if_its_replica_may_have_changed(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = await start_commands(pair, "UNMAP")
    monkeypatch.setattr(pair.a.control, "is_write_still_valid", lambda epoch: False)  # as after a swap and back
    split = asyncio.create_task(pair.a.do(PairVerb.SPLIT))
    await pair.quiet()
    pair.b.disk.volume.release()
    await split
    outcomes = [await running for _, running in commands]
    assert decode_sense(outcomes[-1].sense).sense_key == SenseKey.ABORTED_COMMAND
    assert pair.a.disk.volume.contents().endswith(OLD[: COMMAND_BLOCKS * BLOCK])
