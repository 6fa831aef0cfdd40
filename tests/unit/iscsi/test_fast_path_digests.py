"""The iSCSI fast path in sessions with header or data digests."""

import random
from dataclasses import replace
from pathlib import Path

import pytest

from storage_model.options.write_cache import CacheSetting
from storage_model.standards.iscsi_pdu import DataInPdu, RejectPdu, RejectReason, ScsiResponsePdu
from target.iscsi.fast_path_digests import DigestFastPath
from target.scsi.device_server import DeviceServer
from target.testing.harness.waiting import wait_until
from target.volumes.file_volume import FileVolume
from tests.support.fast_path_session import (
    PAGE,
    Disk,
    GeneralPathServer,
    MirroredVolume,
    each_cache_setting,
    record_batch_sizes,
    responses_by_itt,
    run_on_array_loop,
    run_random_commands,
    session,
)

pytestmark = pytest.mark.sample("one case")

BOTH = True, True


@pytest.mark.parametrize("digests", [(True, False), (False, True), BOTH], ids=["header", "data", "both"])
@pytest.mark.parametrize("volume_class", [FileVolume, MirroredVolume])
@each_cache_setting
@pytest.mark.parametrize("seed", range(4))
async def test_responses_and_volume_contents_match_the_general_path(
    seed: int, volume_class: type[FileVolume], digests: tuple[bool, bool], cache: CacheSetting, tmp_path: Path
) -> None:
    outcomes = []
    for server_class in (DeviceServer, GeneralPathServer):
        rng = random.Random(seed)
        async with session(tmp_path / server_class.__name__, server_class, volume_class, digests, cache) as host:
            answers = await run_random_commands(host, rng, random.Random(f"{seed} {server_class}"))
        outcomes.append((answers, [(tmp_path / server_class.__name__ / name).read_bytes() for name in "01"]))
    (fast, contents), (general, general_contents) = outcomes
    assert [itt for itt in general if fast[itt] != general[itt]] == []
    assert contents == general_contents


async def test_eligible_commands_use_the_fast_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    batches = record_batch_sizes(monkeypatch, DigestFastPath)
    async with session(tmp_path / "v", digests=BOTH) as host:
        host.send(*(host.writes(number * 8, bytes(PAGE)) for number in range(6)), *(host.reads(0) for _ in range(6)))
        await host.receive_many(12)
    assert sum(batches) == 12 and max(batches) > 1


async def test_write_with_data_digest_error_is_rejected(tmp_path: Path) -> None:
    async with session(tmp_path / "v", digests=BOTH) as host:
        writes = [host.writes(number * 8, bytes((number + 1,)) * PAGE) for number in range(3)]
        damaged = bytearray(host.encoded(*writes))
        damaged[PAGE + 56 + 1000] ^= 1  # in the data of the second write
        host.writer.write(damaged)
        first, reject = sorted(await host.receive_many(2), key=lambda pdu: pdu.opcode)  # the write waits for a flush
        assert isinstance(first, ScsiResponsePdu) and isinstance(reject, RejectPdu)
        assert reject.reason == RejectReason.DATA_DIGEST_ERROR
        host.send(replace(writes[1], itt=77))
        await host.receive_many(2)
        host.send(host.reads(0, 24))
        read = await host.receive()
        assert isinstance(read, DataInPdu)
        assert [read.data[number * PAGE] for number in range(3)] == [1, 2, 3]


async def test_corrupt_data_segment_length_ends_the_session(tmp_path: Path) -> None:
    """The target must check the header digest before it waits for the announced data."""
    async with session(tmp_path / "v", digests=BOTH) as host:
        damaged = bytearray(host.encoded(host.reads(0)))
        damaged[6] ^= 0x10
        host.writer.write(damaged)
        host.send(host.reads(8))
        assert await host.closed()


@each_cache_setting
def test_stalled_disk_blocks_only_its_own_writes(cache: CacheSetting, disk: Disk, tmp_path: Path) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", digests=BOTH, cache=cache) as host:
            disk.freeze(host.units[0])
            host.send(*(host.writes(number * 8, bytes((number,)) * PAGE, lun=number % 2) for number in range(8)))
            assert len(responses_by_itt(await host.receive_many(4))) == 4
            await wait_until(lambda: len(host.units[0].tasks) == 4, what="the writes to LUN 0 stall")
            disk.thaw()
            assert len(responses_by_itt(await host.receive_many(4))) == 4

    run_on_array_loop(test)
