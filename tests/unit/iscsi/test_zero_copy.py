"""Zero-copy Data-In from the page cache: which reads are eligible, and that the data arrives intact."""

import os
import random
import socket
from asyncio.trsock import TransportSocket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import cast

import pytest

from storage_model.standards.iscsi_pdu import DataInPdu, ScsiCommandPdu, ScsiResponsePdu
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.iscsi_text import format_text
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from storage_model.volume import Buffer, FileRange
from target.iscsi.outstanding_commands import MIN_ZERO_COPY_BYTES
from target.iscsi.portal import IscsiPortal
from target.runtime.sendable import Sendable
from target.runtime.socket_writing import FileRangeUnreadable, read_ranges, send_now
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.testing.harness.waiting import wait_until
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import PAGE_BYTES, PageCache
from tests.support.cdbs import read_cdb
from tests.support.iscsi_driver import NAMES, TARGET, Driver
from tests.support.portal_client import PortalClient

pytestmark = pytest.mark.sample("one case")

SIZE = 4 << 20
CONTENT = random.Random(76592).randbytes(SIZE)
BLOCK = 512


@pytest.fixture
def file(tmp_path: Path) -> Iterator[int]:
    path = tmp_path / "file"
    path.write_bytes(CONTENT)
    descriptor = os.open(path, os.O_RDWR)
    yield descriptor
    os.close(descriptor)


# ---------------------------------------------------------------- eligible commands


class Initiator(Driver):
    """Driver that answers eligible reads with a range of file descriptor 9, which is never accessed."""

    def __init__(self, **login: str) -> None:
        super().__init__(self._answer, can_zero_copy=True)
        self.login(**{"MaxRecvDataSegmentLength": "262144", **login})

    def _answer(self, task: ScsiTask) -> TaskOutcome:
        if task.can_zero_copy:
            return TaskOutcome(
                transfer_length_bytes=task.data_in_length, file_range=FileRange(9, 0, task.data_in_length)
            )
        return TaskOutcome(data_in=bytes(task.data_in_length), transfer_length_bytes=task.data_in_length)

    def execute(self, *commands: ScsiCommandPdu) -> list[Sendable]:
        """Execute the commands and return the target's send buffers without decoding them."""
        events = self.connection.receive_data(b"".join(pdu.encode_bhs() for pdu in commands), self.now)
        self._handle(events)
        return self.connection.data_to_send()


def ranges(buffers: list[Sendable]) -> list[FileRange]:
    return [buffer for buffer in buffers if isinstance(buffer, FileRange)]


def statuses(buffers: list[Sendable]) -> list[int]:
    """Return the status of each SCSI Response in ``buffers``."""
    return [
        bytes(buffer)[3] for buffer in buffers if not isinstance(buffer, FileRange) and bytes(buffer[:1]) == b"\x21"
    ]


def test_only_long_reads_use_zero_copy() -> None:
    host = Initiator()
    assert ranges(host.execute(host.read(1, MIN_ZERO_COPY_BYTES))) == [FileRange(9, 0, MIN_ZERO_COPY_BYTES)]
    assert not ranges(host.execute(host.read(2, MIN_ZERO_COPY_BYTES - BLOCK)))


def test_file_range_is_split_into_data_segments() -> None:
    host = Initiator(MaxRecvDataSegmentLength="65536")
    buffers = host.execute(host.read(1, 288 << 10))
    assert ranges(buffers) == [*(FileRange(9, index * 65536, 65536) for index in range(4)), FileRange(9, 262144, 32768)]
    assert len(buffers) == 10


def test_short_data_segments_disable_zero_copy() -> None:
    host = Initiator(MaxRecvDataSegmentLength="8192")
    assert not ranges(host.execute(host.read(1, MIN_ZERO_COPY_BYTES)))


def test_file_range_is_truncated_to_the_expected_length() -> None:
    host = Driver(
        lambda task: TaskOutcome(transfer_length_bytes=SIZE, file_range=FileRange(9, 0, SIZE)), can_zero_copy=True
    )
    host.login(MaxRecvDataSegmentLength="65536")
    host._handle(host.connection.receive_data(host.read(1, 65536).encode_bhs(), 0.0))
    header, data = host.connection.data_to_send()
    assert data == FileRange(9, 0, 65536)
    pdu = DataInPdu.decode(cast(bytes, header), b"", b"")
    assert pdu.overflow and pdu.residual_count == SIZE - 65536


def test_data_digest_disables_zero_copy() -> None:
    host = Initiator(DataDigest="CRC32C")
    assert not ranges(host.execute(host.read(1, MIN_ZERO_COPY_BYTES)))


def test_header_digest_allows_zero_copy() -> None:
    host = Initiator(HeaderDigest="CRC32C")
    pdu = host.read(1, MIN_ZERO_COPY_BYTES)
    host._handle(host.connection.receive_data(b"".join(map(bytes, encode_pdu(pdu, header_digest=True))), 0.0))
    assert ranges(host.connection.data_to_send())


def test_transport_without_zero_copy_gets_copied_data() -> None:
    host = Driver(lambda task: TaskOutcome(data_in=bytes(2) if task.can_zero_copy else bytes(1)))
    host.login()
    (answer,) = host.send(host.read(1, MIN_ZERO_COPY_BYTES))
    assert isinstance(answer, DataInPdu) and len(answer.data) == 1


# ---------------------------------------------------------------- ORDERED commands (SAM-5 8.6)

ORDERED = {"attribute": TaskAttribute.ORDERED}


def test_ordered_command_after_unacknowledged_zero_copy_read_gets_busy() -> None:
    host = Initiator()
    host.execute(host.read(1, MIN_ZERO_COPY_BYTES))
    assert statuses(host.execute(host.command(2, **ORDERED))) == [ScsiStatus.BUSY]
    assert statuses(host.execute(host.command(3, **ORDERED))) == [ScsiStatus.GOOD]
    assert not ranges(host.execute(host.read(4, MIN_ZERO_COPY_BYTES)))


def test_an_ordered_command_runs_when_the_read_has_been_acknowledged() -> None:
    host = Initiator()
    buffers = host.execute(host.read(1, MIN_ZERO_COPY_BYTES))
    stat_sn = DataInPdu.decode(cast(bytes, buffers[0]), b"", b"").stat_sn
    assert statuses(host.execute(host.command(2, exp_stat_sn=stat_sn + 1, **ORDERED))) == [ScsiStatus.GOOD]
    assert not ranges(host.execute(host.read(3, MIN_ZERO_COPY_BYTES)))


def test_ordered_command_in_the_same_segment_disables_zero_copy() -> None:
    host = Initiator()
    buffers = host.execute(host.read(1, MIN_ZERO_COPY_BYTES), host.command(2, **ORDERED))
    assert not ranges(buffers) and statuses(buffers) == [ScsiStatus.GOOD]


# ---------------------------------------------------------------- the page cache


def test_written_pages_are_cached_and_a_hole_is_not(file: int) -> None:
    """Without cachestat(2), which needs Linux 6.5 and which a container may forbid, no page counts as cached."""
    cache = PageCache(file)
    os.ftruncate(file, 4 * SIZE)
    for offset, length in (0, SIZE), (5 * PAGE_BYTES + 512, 512), (SIZE - 512, 512):
        assert cache.is_cached(offset, length) is cache.is_supported
    assert not cache.is_cached(3 * SIZE, 512) and not cache.is_cached(0, 4 * SIZE)


def test_unsupported_cachestat_disables_the_cache_check(file: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("target.volumes.linux.file_system._CACHESTAT", 0xFFFF)
    cache = PageCache(file)
    assert not cache.is_cached(0, 512) and not cache.is_supported and not cache.is_cached(0, 512)


# ---------------------------------------------------------------- sockets


@pytest.fixture
async def pair() -> AsyncIterator[tuple[socket.socket, socket.socket]]:
    listening = socket.create_server(("127.0.0.1", 0))
    near = socket.create_connection(listening.getsockname())
    far, _ = listening.accept()
    near.setblocking(False)
    with listening, near, far:
        yield near, far


def send(near: socket.socket, buffers: list[Sendable]) -> list[Buffer]:
    return send_now(TransportSocket(near), near.fileno(), buffers)


@pytest.mark.parametrize("seed", range(20))
def test_sent_bytes_plus_remainder_equal_the_input(
    seed: int, file: int, pair: tuple[socket.socket, socket.socket]
) -> None:
    """The input may exceed both the socket buffer and the limit of one system call."""
    rng = random.Random(seed)
    near, far = pair
    buffers: list[Sendable] = []
    for _ in range(rng.choice((1, 3, 40, 1500))):
        if rng.random() < 0.3:
            start = rng.randrange(SIZE - 1)
            length = min(SIZE - start, rng.choice((1, 48, 4096, 70_000, 1 << 20)))
            buffers.append(FileRange(file, start, length))
        else:
            buffers.append(rng.choice((bytes, bytearray, memoryview))(rng.randbytes(rng.choice((1, 48, 5000)))))
    wanted = b"".join(read_ranges(buffers))
    rest = b"".join(send(near, buffers))
    near.shutdown(socket.SHUT_WR)
    got = b"".join(iter(lambda: far.recv(1 << 20), b""))
    assert got + rest == wanted


def test_full_socket_leaves_all_data_unsent(file: int, pair: tuple[socket.socket, socket.socket]) -> None:
    near, _ = pair
    while not send(near, [bytes(1 << 20)]):
        pass
    data = FileRange(file, 4096, 65536)
    assert b"".join(send(near, [b"header", data])) == b"header" + CONTENT[4096 : 4096 + 65536]
    assert b"".join(send(near, [data])) == CONTENT[4096 : 4096 + 65536]


def test_truncated_file_raises_file_range_unreadable(file: int, pair: tuple[socket.socket, socket.socket]) -> None:
    os.ftruncate(file, 8192)
    with pytest.raises(FileRangeUnreadable, match="ends before byte 8192"):
        send(pair[0], [b"header", FileRange(file, 8192, 512)])
    with pytest.raises(FileRangeUnreadable, match="ends before byte 65536"):
        send(pair[0], [b"header", FileRange(file, 0, 65536)])
    with pytest.raises(FileRangeUnreadable, match="ends before byte 65536"):
        read_ranges([FileRange(file, 0, 65536)])


# ---------------------------------------------------------------- end to end


def read_blocks(itt: int, lba: int, count: int) -> ScsiCommandPdu:
    cdb = read_cdb(lba, count)
    return ScsiCommandPdu(
        itt=itt, read=True, expected_data_transfer_length=count * BLOCK, cmd_sn=itt, cdb=cdb.ljust(16, b"\0")
    )


@pytest.fixture
async def volume(tmp_path: Path) -> AsyncIterator[FileVolume]:
    (tmp_path / "volume").write_bytes(CONTENT)
    volume = FileVolume.open(tmp_path / "volume", SIZE)
    yield volume
    await volume.close()


@pytest.fixture
async def host(volume: FileVolume) -> AsyncIterator[PortalClient]:
    server = DeviceServer({0: LogicalUnit(0, volume, UnitIdentity("0"))})
    portal = IscsiPortal(TARGET, server)
    client = await PortalClient.connect(await portal.start("127.0.0.1:0"))
    await client.logged_in(data=format_text({**NAMES, "MaxRecvDataSegmentLength": "262144"}))
    client.send(ScsiCommandPdu(itt=1, cmd_sn=1, cdb=bytes(16)))
    assert isinstance(await client.receive(), ScsiResponsePdu)  # power-on unit attention
    yield client
    client.writer.close()
    await portal.stop()


async def test_reads_through_the_portal_use_zero_copy(
    host: PortalClient, volume: FileVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The initiator requests more than the socket buffer holds and starts to read late."""
    range_lengths: list[int] = []
    file_range_now = volume.file_range_now

    def watched(offset_bytes: int, length_bytes: int) -> FileRange | None:
        found = file_range_now(offset_bytes, length_bytes)
        range_lengths.append(found.length_bytes if found else 0)
        return found

    monkeypatch.setattr(volume, "file_range_now", watched)
    monkeypatch.setattr(
        PageCache, "is_cached", lambda cache, offset, length: True
    )  # also on a kernel without cachestat(2)
    count = SIZE // 4 // BLOCK
    host.send(*(read_blocks(itt, itt % 4 * count, count) for itt in range(2, 34)))
    await wait_until(lambda: len(range_lengths) > 1, what="the first reads")
    data: dict[int, bytes] = dict.fromkeys(range(2, 34), b"")
    while any(len(part) < count * BLOCK for part in data.values()):
        pdu = await host.receive()
        assert isinstance(pdu, DataInPdu) and pdu.buffer_offset == len(data[pdu.itt])
        data[pdu.itt] += pdu.data
    for itt, part in data.items():
        start = itt % 4 * count * BLOCK
        assert part == CONTENT[start : start + count * BLOCK]
    assert len(range_lengths) == 32 and set(range_lengths) == {SIZE // 4}


async def test_truncated_volume_file_ends_the_connection_without_internal_error(
    host: PortalClient, volume: FileVolume, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    os.truncate(volume.path, 4096)
    monkeypatch.setattr(
        volume, "file_range_now", lambda offset, length: FileRange(volume.file.descriptor, offset, length)
    )
    host.send(read_blocks(2, 1024, MIN_ZERO_COPY_BYTES // BLOCK))
    with pytest.raises((EOFError, ConnectionResetError)):
        await host.receive()
    assert "the volume's file ends before byte 524288" in caplog.text and "internal error" not in caplog.text
