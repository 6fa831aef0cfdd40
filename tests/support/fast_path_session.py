"""An iSCSI session with two file-backed LUs, and command generators, for tests of the fast path."""

import asyncio
import os
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from initiator_shim.named_commands import build_command
from storage_model.nexus import ITNexus
from storage_model.options.write_cache import CacheSetting
from storage_model.standards.iscsi_pdu import DataInPdu, Pdu, ScsiCommandPdu, ScsiResponsePdu
from storage_model.standards.iscsi_text import format_text
from storage_model.standards.scsi_task import TaskAttribute
from storage_model.volume import Buffer, MediumFailure, Writes
from target.catalog.tuning import Tuning
from target.iscsi.fast_path import FastPath
from target.iscsi.fast_path_digests import DigestFastPath
from target.iscsi.portal import IscsiPortal
from target.runtime.event_loop import new_event_loop
from target.scsi.device_server import DeviceServer
from target.scsi.fast_path_unit import FastPathUnit
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.volumes.file_io import blocking_io
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.iscsi_driver import NAMES, TARGET
from tests.support.portal_client import PortalClient

SIZE = 1 << 20
BLOCK = 512
PAGE = 4096
CONTENT = random.Random(1).randbytes(SIZE)
_NEW_CONTENT = random.Random(2).randbytes(SIZE)
OTHER = ITNexus("iqn.2026-11.org.example:other", bytes(6))
each_cache_setting = pytest.mark.parametrize("cache", list(CacheSetting))


class GeneralPathServer(DeviceServer):
    """Device server that forces every command onto the general path."""

    def fast_path_unit(self, nexus: ITNexus, lun: int) -> FastPathUnit | None:
        return None


class Host(PortalClient):
    """Initiator for LUNs 0 and 1; ``session`` clears its power-on unit attentions."""

    units: dict[int, LogicalUnit]
    server: DeviceServer
    address: str
    cmd_sn = 1

    def command(
        self, cdb: bytes, data: bytes = b"", lun: int = 0, length: int = 0, **changes: object
    ) -> ScsiCommandPdu:
        """Build the command with the next CmdSN: a write of ``data``, or a read of ``length`` bytes."""
        number = self.cmd_sn
        self.cmd_sn = self.cmd_sn + 1
        return replace(
            ScsiCommandPdu(
                itt=number, cmd_sn=number, lun=bytes((0, lun, *bytes(6))), cdb=cdb.ljust(16, b"\0"), write=bool(data),
                read=length > 0, expected_data_transfer_length=len(data) or length, data=data,
            ),
            **changes,  # type: ignore[arg-type]
        )  # fmt: skip

    def reads(self, lba: int, count: int = 8, lun: int = 0, code: int = 0x28) -> ScsiCommandPdu:
        return self.command(transfer(code, lba, count), lun=lun, length=count * BLOCK)

    def writes(self, lba: int, data: bytes, lun: int = 0, code: int = 0x2A, options: int = 0) -> ScsiCommandPdu:
        return self.command(transfer(code, lba, len(data) // BLOCK, options), data, lun)

    async def receive_many(self, count: int) -> list[Pdu]:
        return [await self.receive() for _ in range(count)]


def transfer(code: int, lba: int, count: int, options: int = 0) -> bytes:
    if code < 0x80:
        return bytes((code, options, *lba.to_bytes(4), 0, *count.to_bytes(2), 0))
    return bytes((code, options, *lba.to_bytes(8), *count.to_bytes(4), 0, 0))


@asynccontextmanager
async def session(
    directory: Path,
    server_class: type[DeviceServer] = DeviceServer,
    volume_class: type[FileVolume] = FileVolume,
    digests: tuple[bool, bool] = (False, False),
    cache: CacheSetting | None = None,
) -> AsyncIterator[Host]:
    directory.mkdir()
    units = {}
    for lun in range(2):
        (directory / str(lun)).write_bytes(CONTENT)
        volume = volume_class.open(directory / str(lun), SIZE)
        units[lun] = LogicalUnit(lun, volume, UnitIdentity(str(lun)), tuning=Tuning(write_cache=cache))
    server = server_class(units)
    portal = IscsiPortal(TARGET, server)
    address = await portal.start("127.0.0.1:0")
    host = await Host.connect(address)
    host.address = address
    host.units = units
    host.server = server
    # Segments are too short for zero-copy reads, which could return the data of later, unfinished writes.
    keys = {**NAMES, "MaxRecvDataSegmentLength": "61440", "InitialR2T": "No"}
    keys |= {name: "CRC32C" for name, used in zip(("HeaderDigest", "DataDigest"), digests, strict=True) if used}
    await host.logged_in(data=format_text(keys))
    host.use_digests(*digests)
    for lun in units:
        host.send(host.command(TEST_UNIT_READY, lun=lun))
        await host.receive()
    try:
        yield host
    finally:
        host.writer.close()
        await portal.stop()
        for unit in units.values():
            await unit.volume.close()


def responses_by_itt(pdus: list[Pdu]) -> dict[int, object]:
    """Return the responses by ITT with their timing-dependent sequence numbers zeroed. Assert StatSN order."""
    answers: dict[int, object] = {}
    for pdu in pdus:
        assert isinstance(pdu, DataInPdu | ScsiResponsePdu)
        answers[pdu.itt] = replace(pdu, stat_sn=0, exp_cmd_sn=0, max_cmd_sn=0)
    assert [pdu.stat_sn for pdu in pdus] == list(range(pdus[0].stat_sn, pdus[0].stat_sn + len(pdus)))  # type: ignore[union-attr]
    return answers


def commands(host: Host, rng: random.Random) -> list[ScsiCommandPdu]:
    """Generate 120 commands, most of them eligible for the fast path.

    Writes that run in threads go to blocks that no other command writes, so their order does not matter.
    Without the write cache, any write may wait for a flush. Reads then avoid the written blocks, and writes that
    overlap have the same data.
    """
    is_cached = host.units[0].is_cache_allowed
    once = iter(rng.sample(range(1024, 2048, 16), 40))

    def any_command() -> ScsiCommandPdu:
        lba = rng.randrange(0, 1000 if is_cached else 400, 8)
        lun = rng.randrange(2)
        kind = rng.random()
        if kind < 0.4:
            return host.reads(lba + rng.choice((0, 0, 3)), rng.choice((1, 8, 8, 8, 16)), lun, rng.choice((0x28, 0x88)))
        if kind < 0.8:
            data = rng.randbytes(rng.choice((PAGE, PAGE, 3 * PAGE)))
            if not is_cached:
                lba += 512
                data = _NEW_CONTENT[lba * BLOCK :][: len(data)]
            return host.writes(lba, data, lun, rng.choice((0x2A, 0x8A)))
        return rng.choice(
            (
                lambda: host.command(TEST_UNIT_READY, lun=lun),
                lambda: host.command(build_command("INQUIRY", read=36).cdb, lun=lun, length=36),
                lambda: host.writes(next(once), rng.randbytes(BLOCK), lun),
                lambda: host.writes(next(once), rng.randbytes(PAGE), lun, options=0x08),
                lambda: host.reads(2044, 8, lun),  # past the end
                lambda: host.reads(lba, 8, 5),  # no such LU
                lambda: replace(host.reads(lba, 8, lun), expected_data_transfer_length=512),
                lambda: replace(host.reads(lba, 8, lun), attribute=TaskAttribute.HEAD_OF_QUEUE),
                lambda: host.command(transfer(0x28, lba, 8, 0xE0), lun=lun, length=PAGE),  # RDPROTECT
                lambda: host.reads(lba, 112, lun),
            )
        )()

    return [any_command() for _ in range(120)]


async def run_random_commands(host: Host, rng: random.Random, cut: random.Random) -> dict[int, object]:
    """Send :func:`commands` in pieces whose sizes ``cut`` chooses; return the responses by ITT."""
    stream = host.encoded(*commands(host, rng))
    while stream:
        length = cut.choice((1, 47, 48, 49, 4144, 20_000, 100_000))
        host.writer.write(stream[:length])
        stream = stream[length:]
        await asyncio.sleep(0)
    answers = responses_by_itt(await host.receive_many(120))
    assert len(answers) == 120
    return answers


def record_batch_sizes(
    monkeypatch: pytest.MonkeyPatch, path_class: type[FastPath] | type[DigestFastPath] = FastPath
) -> list[int]:
    """Return a list to which the command count of each fast-path batch is appended."""
    batches: list[int] = []
    run: Callable[..., object] = path_class.process

    def counted(fast_path: FastPath, received: memoryview, now: float) -> object:
        result = run(fast_path, received, now)
        batches.append(fast_path.command_count)
        return result

    monkeypatch.setattr(path_class, "process", counted)
    return batches


class Disk:
    """Disk stall injector: system calls that write to the frozen file block until ``thaw``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._thawed = threading.Event()
        self._thawed.set()
        self.frozen_descriptor = -1
        self._monkeypatch = monkeypatch
        monkeypatch.setattr(os, "pwrite", self._slow(os.pwrite))
        monkeypatch.setattr(blocking_io, "write_durably", self._slow(blocking_io.write_durably))

    def _slow(self, call: Callable[..., int]) -> Callable[..., int]:
        def wait_and_call(descriptor: int, *arguments: object) -> int:
            if descriptor == self.frozen_descriptor:
                assert self._thawed.wait(10)
            return call(descriptor, *arguments)

        return wait_and_call

    def freeze(self, unit: LogicalUnit) -> None:
        store = getattr(unit.base_volume, "backing", unit.base_volume)
        assert isinstance(store, FileVolume)
        self.frozen_descriptor = store.file.descriptor
        self._thawed.clear()

    def hang(self, unit: LogicalUnit) -> None:
        """Block the reads too, even those with RWF_NOWAIT."""
        for module, name in (os, "pread"), (os, "preadv"), (file_system, "read_cached"):
            self._monkeypatch.setattr(module, name, self._slow(getattr(module, name)))
        self.freeze(unit)

    def thaw(self) -> None:
        self._thawed.set()


def run_on_array_loop(test: Callable[[], Awaitable[None]]) -> None:
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(asyncio.wait_for(test(), 20))


class MirroredVolume(FileVolume):
    """File volume with a simulated peer that acknowledges each batch in the next loop iteration.

    While ``is_stalled`` is set, batches stay pending until ``complete``. A batch that covers offset ``bad`` fails.
    Reads are deferred only at the offsets in ``slow``. While ``is_declining`` is set, no batch is accepted.
    """

    is_stalled = is_declining = False
    bad = -1

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        del self.read_now, self.readv_now, self.write_now  # those of the instance would hide the ones below
        self.file.is_in_memory = False
        self.slow: set[int] = set()
        self.batches: list[tuple[str, int]] = []
        """The kind and the bytes of each accepted batch."""
        self._waiting: list[tuple[Callable[[Any], None], Any]] = []

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        return None if offset_bytes in self.slow else self._inline.read_now(offset_bytes, length_bytes)

    def readv_now(self, offset_bytes: int, buffers: list[memoryview]) -> bool:
        return offset_bytes not in self.slow and self._inline.readv_now(offset_bytes, buffers)

    def write_now(self, writes: Writes) -> bool:
        for offset, data in writes:  # later reads see the data, as on the general path
            os.pwrite(self.file.descriptor, data, offset)
        return False

    def submit_reads(self, extents: Sequence[tuple[int, int]], done: Callable[[Any], None]) -> bool:
        return self._submit("read", extents, done, [os.pread(self.file.descriptor, size, at) for at, size in extents])

    def submit_writes(
        self, writes: Sequence[tuple[int, Buffer]], done: Callable[[Any], None], *, fua: bool = False
    ) -> bool:
        for offset, data in () if self.is_declining else writes:
            os.pwrite(self.file.descriptor, data, offset)
        return self._submit("FUA" if fua else "write", [(at, len(data)) for at, data in writes], done, None)

    def submit_flush(self, done: Callable[[Any], None]) -> bool:
        return self._submit("flush", [], done, None)

    def _submit(self, kind: str, extents: Sequence[tuple[int, int]], done: Callable[[Any], None], result: Any) -> bool:
        if self.is_declining:
            return False
        self.batches.append((kind, sum(length for _, length in extents)))
        failed = any(offset <= self.bad < offset + length for offset, length in extents)
        self._waiting.append((done, MediumFailure("worn out") if failed else result))
        if not self.is_stalled:
            asyncio.get_running_loop().call_soon(self.complete)
        return True

    def complete(self, error: Exception | None = None) -> None:
        """Complete all pending batches, with ``error`` if it is given, and clear ``is_stalled``."""
        self.is_stalled = False
        waiting = self._waiting
        self._waiting = []
        for done, result in waiting:
            done(error or result)
