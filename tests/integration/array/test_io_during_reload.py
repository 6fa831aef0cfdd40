"""Commands that arrive while a reload pairs or resizes a volume. The array runs in process, so it can be paused."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiomqtt
import pytest

from initiator_shim.control_session import ControlSession
from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.options.address import ISCSI_PORT, split_address
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer
from target.array.array import Array
from target.array.serving import served_volume
from target.configuration.config import ArrayConfig
from target.health.monitor import HealthMonitor
from target.scsi.unit.task import ScsiTask, TaskOutcome, TaskResult
from target.testing.harness.waiting import wait_until
from target.volumes.file_io.inline_io import InlineIo
from target.volumes.file_volume import FileVolume
from tests.support.array_reload import reload_array, started_array
from tests.support.broker import start_broker
from tests.support.cdbs import pr_out_cdb, write_cdb
from tests.support.configuration import parse_config

pytestmark = pytest.mark.sample("none")

ARRAY = """
[array]
serial = "30095"
portals = ["127.0.0.1:0"]
state_dir = "{0}"
[remote_copy]
listen = "127.0.0.1:0"
peer = "127.0.0.1:9"
peer_serial = "30096"
[[volumes]]
name = "v0"
lun = 0
file = "v0.img"
size = "{1}MiB"
"""
PAIR = '[[pairs]]\nname = "p"\nvolume = "v0"\n'
NEXUS = ITNexus("iqn.2026-11.org.example:a", b"\x80\0\0\0\0\x01")
REGISTER = pr_out_cdb(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY)


def config(directory: Path, size: int, *sections: str) -> ArrayConfig:
    return parse_config(ARRAY.format(directory, size) + "".join(sections), "array.toml")


async def register(array: Array, key: int = 5) -> int:
    """Send REGISTER AND IGNORE EXISTING KEY, retrying unit attentions, and return the status. Key 0 unregisters."""
    keys = bytes(8) + key.to_bytes(8, "big") + bytes(8)
    while True:
        outcome = await array.server.execute(ScsiTask(NEXUS, 0, 1, REGISTER, keys, 0))
        if outcome.status != ScsiStatus.CHECK_CONDITION or outcome.sense[2] & 0xF != 6:
            return outcome.status


@pytest.fixture
async def array(tmp_path: Path) -> AsyncIterator[Array]:
    """An array that serves one unpaired volume."""
    async with started_array(config(tmp_path, 2)) as array:
        array.server.nexus_established(NEXUS)
        yield array


async def test_command_gets_task_set_full_while_a_reload_adds_the_pair(
    array: Array, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new pair starts without reservations, so a registration accepted during the reload would be lost."""
    growing = asyncio.Event()
    resume = asyncio.Event()
    grow = FileVolume.grow

    async def slowly(volume: FileVolume, size_bytes: int) -> None:
        growing.set()
        await resume.wait()
        await grow(volume, size_bytes)

    monkeypatch.setattr(FileVolume, "grow", slowly)
    reload = asyncio.create_task(reload_array(array, config(tmp_path, 4, PAIR)))
    await growing.wait()
    status_during_reload = await register(array)
    resume.set()
    await reload
    assert status_during_reload == ScsiStatus.TASK_SET_FULL
    await reload_array(array, config(tmp_path, 4))
    assert await register(array) == ScsiStatus.GOOD
    with pytest.raises(UserError, match="pair p cannot change while hosts have reserved volume v0 or are registered"):
        await reload_array(array, config(tmp_path, 4, PAIR))


async def test_shim_logs_in_while_a_reload_holds_the_first_lun(array: Array, monkeypatch: pytest.MonkeyPatch) -> None:
    tasks = array.units[0].tasks
    begin = array.server.begin
    results: list[TaskResult] = []

    def begin_and_reopen(task: ScsiTask) -> TaskResult:
        results.append(begin(task))
        tasks.open()
        return results[-1]

    monkeypatch.setattr(array.server, "begin", begin_and_reopen)
    tasks.close()
    address = split_address(array.portal.addresses[0], ISCSI_PORT)
    session = ControlSession(address, array.config.iqn, NEXUS.initiator_name, bytes(6))
    await session.start()
    await session.stop()
    assert results[0] == TaskOutcome(ScsiStatus.TASK_SET_FULL)
    assert session.luns == [0]


async def test_pair_is_added_only_after_in_flight_writes_complete(
    array: Array, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those writes bypass the pair, so their data would be missing from the S-VOL."""
    ended = asyncio.Event()
    write = FileVolume.write

    async def slowly(volume: FileVolume, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await ended.wait()
        await write(volume, offset_bytes, data, fua=fua)

    monkeypatch.setattr(FileVolume, "write", slowly)
    monkeypatch.setattr(InlineIo, "admit", lambda *_: None)
    monkeypatch.setattr(served_volume, "DRAIN_TIMEOUT_SECONDS", 0.05)
    await register(array)  # clears the unit attention
    await register(array, key=0)
    unit = array.units[0]
    writing = asyncio.create_task(array.server.execute(ScsiTask(NEXUS, 0, 2, write_cdb(0), bytes(512), 0)))
    await wait_until(lambda: bool(unit.tasks.all()), what="the write in flight")
    try:
        with pytest.raises(UserError, match="LUN 0: timed out waiting for commands in flight"):
            await reload_array(array, config(tmp_path, 2, PAIR))
        assert unit.pair is None and not unit.tasks.is_full
    finally:
        ended.set()
    assert (await writing).status == ScsiStatus.GOOD
    await reload_array(array, config(tmp_path, 2, PAIR))
    assert unit.pair is not None


async def test_pair_that_fails_to_reopen_is_restored_by_the_next_reload(array: Array, tmp_path: Path) -> None:
    await reload_array(array, config(tmp_path, 2, PAIR))
    bitmap = tmp_path / "p.bitmap"
    bitmap.unlink()
    bitmap.mkdir()
    with pytest.raises(UserError, match=r"p\.bitmap: Is a directory"):
        await reload_array(array, config(tmp_path, 4, PAIR, "active_active = true\n"))
    assert not [each.replica for each in array.volumes.list_controls(array.volumes)]
    bitmap.rmdir()
    await reload_array(array, config(tmp_path, 4, PAIR))
    (replica,) = [each.replica for each in array.volumes.list_controls(array.volumes)]
    assert replica.volume.size_bytes == 4 << 20


async def test_removed_pair_is_cleared_from_the_broker(tmp_path: Path) -> None:
    broker, port = await start_broker(tmp_path, 60)
    events = f'[events]\nbroker = "mqtt://127.0.0.1:{port}"\n'
    array = Array.open(config(tmp_path, 2, PAIR, events), HealthMonitor)
    try:
        async with asyncio.timeout(20), aiomqtt.Client("127.0.0.1", port) as client:
            await client.subscribe("pairvol/30095/pair/#")
            await array.start()
            assert b'"SMPL"' in await next_payload(client)
            await reload_array(array, config(tmp_path, 2, events))
            assert await next_payload(client) == b""
            await reload_array(array, config(tmp_path, 2, PAIR, events))
            assert b'"SMPL"' in await next_payload(client)
    finally:
        await array.stop()
        await broker.end()


async def next_payload(client: aiomqtt.Client) -> bytes:
    message = await anext(aiter(client.messages))
    assert str(message.topic) == "pairvol/30095/pair/p" and isinstance(message.payload, bytes)
    return message.payload


async def test_adding_a_pair_changes_neither_the_commands_nor_the_limits(array: Array, tmp_path: Path) -> None:
    """Linux reads the atomic write limits only once, so its atomic writes would fail if they were withdrawn."""
    server = array.server
    unit = array.units[0]
    unit.unit_attentions.take(NEXUS)
    pages = 0x00, 0x80, 0x83, 0x86, 0x8F, 0xB0, 0xB1, 0xB2
    commands = [build_command("REPORT SUPPORTED OPERATION CODES", read=4096)]
    commands += [build_command("INQUIRY", page_code=page, read=4096) for page in pages]

    async def describe() -> list[bytes]:
        tasks = (ScsiTask(NEXUS, 0, 1, *command) for command in commands)
        return [bytes((await server.execute(task)).data_in) for task in tasks]

    before = await describe()
    await reload_array(array, config(tmp_path, 2, PAIR))
    assert unit.unit_attentions.take(NEXUS) is None and await describe() == before and before[0]
    write_atomic = build_command("WRITE ATOMIC(16)", blocks=8).cdb
    assert (await server.execute(ScsiTask(NEXUS, 0, 1, write_atomic, bytes(4096)))).status == ScsiStatus.GOOD
