"""A volume on a real NBD server, which loses its unflushed writes when it is killed."""

import asyncio
import os
import re
import signal
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import StatusFlag
from storage_model.volume import Extent, InTransition, MediumFailure, SpaceExhausted
from target.replication.data_path.holes import find_holes
from target.testing.harness.processes import ChildProcess
from target.testing.harness.waiting import wait_until
from target.volumes.network.nbd_volume import MAX_UNFLUSHED_BYTES, NbdVolume, check_served_export
from target.volumes.network.network_volume import REQUEST_TIMEOUT_SECONDS
from tests.support.array_process import running_array
from tests.support.disk_user import GOOD, DiskUser
from tests.support.durable_changes import CHANGES
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.management import local_cli, manage
from tests.support.snapshot_array import running
from tests.support.volume_stacks import check_stack, each_stack

X = b"x" * 4096
Y = b"y" * 4096


class Server:
    """An NBD server process that can be restarted on the same socket."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "disk"
        self.socket = directory / "s"
        self.uri = f"nbd+unix://?socket={self.socket}"
        self.process: ChildProcess | None = None
        self.file.touch()
        os.truncate(self.file, 64 << 20)

    async def start(self, program: str, *arguments: object) -> None:
        await self.kill()
        ready = self.file.with_name("pid")
        for left in (self.socket, ready):
            left.unlink(missing_ok=True)
        own = (
            ["-f", "-U", self.socket, "-P", ready] if program == "nbdkit" else ["-tk", self.socket, "--pid-file", ready]
        )
        self.process = await ChildProcess.start("server", list(map(str, [program, *own, *arguments])), self.file.parent)
        await wait_until(ready.exists, within=20, what="the server")

    async def start_with_writeback_cache(self) -> None:
        """Start nbdkit with a write-back cache, which writes to the file only on a flush."""
        await self.start("nbdkit", "--filter=cache", "file", self.file, "cache=writeback")

    async def start_without_flush(self) -> None:
        await self.start("nbdkit", "eval", "get_size=echo 64M", "pread=head -c $3 /dev/zero", "pwrite=cat >/dev/null")

    async def kill(self) -> None:
        if self.process is not None:
            await self.process.kill()

    async def volume(self) -> NbdVolume:
        return await NbdVolume.open(self.uri, 512, "30095", read_only=False)


@pytest.fixture
async def server(tmp_path_factory: pytest.TempPathFactory, require_tool: Callable[[str], str]) -> AsyncIterator[Server]:
    require_tool("nbdkit")
    server = Server(tmp_path_factory.mktemp("nbd"))
    yield server
    await server.kill()


@each_stack
async def test_all_methods_agree_on_an_export(server, layers):
    await server.start("nbdkit", "file", server.file)
    volume = await server.volume()
    try:
        await check_stack(volume, layers)
    finally:
        await volume.close()


async def test_unmap_does_not_rely_on_the_hole_of_one_that_has_no_reply_yet(server, monkeypatch):
    await server.start("nbdkit", "file", server.file)
    volume = await server.volume()
    await volume.write(0, X * 16, fua=True)
    submit_write = volume._submit_write
    replies = []
    with monkeypatch.context() as patch:
        patch.setattr(volume, "_submit_write", lambda write, done: submit_write(write, lambda _: replies.append(done)))
        first = asyncio.create_task(volume.unmap(0, len(X) * 16))
        await wait_until(lambda: replies, what="the hole")

    await volume.unmap(0, len(X) * 16)
    assert not volume.skip_flush()
    replies[0](None)
    await first
    await volume.close()


async def test_qcow2_volume_survives_a_restart_of_qemu_nbd(
    server: Server, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    making = await asyncio.create_subprocess_exec(require_tool("qemu-img"), "create", "-fqcow2", server.file, "8G")
    await making.wait()
    await server.start("qemu-nbd", "-fqcow2", server.file)
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", "--volume", f"nbd={server.uri}") as array:
        host = DiskUser(await array.connect())
        assert await host.write(128, X + Y) == await host.unmap(128, 1) == GOOD
        await server.kill()
        reading = asyncio.create_task(host.read(128, 16))
        await server.start("qemu-nbd", "-fqcow2", server.file)
        assert await reading == bytes(512) + X[512:] + Y
        first, second, *_ = await host.extents()
        assert (first, second[::2]) == ((0, 128, False), (128, True))
        assert await host.flush() == GOOD
        await host.session.logout()


async def test_holes_of_a_large_export_are_found_and_not_overwritten(server: Server) -> None:
    os.truncate(server.file, 8 << 30)
    await server.start("nbdkit", "--filter=nozero", "file", server.file, "zeromode=emulate")
    volume = await server.volume()
    await volume.write(5 << 30, X, fua=True)
    assert await find_holes(volume, 0, 8 << 30) == (((0, 5 << 30), ((5 << 30) + len(X), 8 << 30)), 8 << 30)
    assert await volume.block_status(5 << 30, 1 << 30, limit=1) == [Extent(5 << 30, len(X), is_mapped=True)]
    await volume.unmap(0, 64 << 20)
    await volume.close()
    assert server.file.stat().st_blocks * 512 < 1 << 20


async def test_no_acknowledged_write_is_lost_however_often_the_server_dies(server: Server) -> None:
    await server.start_with_writeback_cache()
    volume = await server.volume()
    expected = bytearray(8 << 20)
    is_running = True

    async def write(part: int) -> None:
        while is_running:
            data = os.urandom(4096)
            at = (part << 20) + data[0] * 4096
            await volume.write(at, data, fua=data[1] == 0)
            expected[at : at + 4096] = data

    writers = asyncio.gather(*map(write, range(8)))
    for _ in range(5):
        for _ in range(50):
            await volume.read(0, 512)
        await server.start_with_writeback_cache()
    is_running = False
    await writers
    await volume.close()
    assert server.file.read_bytes().startswith(expected)


@pytest.mark.parametrize("options", [(), ("--trace", "cdb")], ids=["fast path", "general path"])
async def test_each_change_is_on_the_disk_of_the_server_before_good(server, tmp_path, options):
    await server.start_with_writeback_cache()
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", "--volume", f"nbd={server.uri}", *options) as array:
        host = DiskUser(await array.connect())
        for command, expected in CHANGES:
            assert await host.execute(command.cdb, command.data_out) == GOOD
            with server.file.open("rb") as file:
                assert file.read(len(expected)) == expected
        await host.session.logout()


async def test_failed_flush_fails_its_write_and_no_later_one(server: Server) -> None:
    fault = server.file.with_name("fault")
    errors = "error-pwrite=EIO", "error-pwrite-rate=1", f"error-pwrite-file={fault}"
    await server.start("nbdkit", "--filter=cache", "--filter=error", "file", server.file, "cache=writeback", *errors)
    volume = await server.volume()
    fault.touch()
    with pytest.raises(MediumFailure):
        await volume.write(0, X, fua=True)
    fault.unlink()
    assert not volume.skip_flush()

    await volume.write(len(X), Y, fua=True)
    assert not volume.has_lost_writes and volume.skip_flush()
    assert await volume.read(0, 8192) == server.file.read_bytes()[:8192] == X + Y
    await volume.close()


async def test_unacknowledged_changes_survive_a_restart_of_the_server_before_their_flush(server: Server) -> None:
    await server.start_with_writeback_cache()
    volume = await server.volume()
    await volume.write(0, X + X, fua=True)
    with volume.unacknowledged([(0, 8192)]):
        await volume.unmap(0, 4096)
        await volume.write(4096, Y)
        await server.start_with_writeback_cache()
        await volume.flush()

    assert server.file.read_bytes().startswith(bytes(4096) + Y)
    await volume.close()


async def test_unflushed_data_is_limited(server: Server) -> None:
    await server.start_with_writeback_cache()
    volume = await server.volume()
    await volume.write(0, b"x" * (MAX_UNFLUSHED_BYTES + 4096))
    assert server.file.read_bytes().rstrip(b"\0") == b"x" * MAX_UNFLUSHED_BYTES
    await volume.close()


async def test_slow_write_counts_as_latency_of_the_disk(server: Server) -> None:
    await server.start("nbdkit", "--filter=delay", "file", server.file, "delay-write=50ms")
    volume = await server.volume()
    await volume.write(0, X, fua=True)
    await volume.read(0, 4096)
    counters = volume.io_counters
    assert (counters.reads.count, counters.writes.count, counters.flushes.count) == (1, 1, 1)
    assert counters.writes.total_seconds >= 0.05
    await volume.close()


async def test_timed_out_write_completes_before_the_next_request(server: Server) -> None:
    await server.start("nbdkit", "--filter=delay", "file", server.file, "delay-write=1")
    volume = await server.volume()
    volume.timeout_seconds = 0.05
    with pytest.raises(InTransition):
        await volume.write(0, X)
    volume.timeout_seconds = None
    await volume.unmap(0, 4096)
    await volume.idle.wait()
    assert await volume.read(0, 4096) == bytes(4096)
    await volume.close()


@pytest.mark.parametrize(("error", "raised"), [("ENOSPC", SpaceExhausted), ("EIO", MediumFailure)])
async def test_server_errors_map_to_volume_exceptions(error: str, raised: type[Exception], server: Server) -> None:
    await server.start("nbdkit", "--filter=error", "memory", "1M", f"error-pwrite={error}", "error-pwrite-rate=1")
    volume = await server.volume()
    with pytest.raises(raised):
        await volume.write(0, X)
    await volume.close()


async def test_missing_read_only_or_shrunken_export_is_rejected(
    server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(UserError, match="No such file"):
        await server.volume()
    await server.start("nbdkit", "-r", "memory", "1M")
    with pytest.raises(UserError, match="make the volume write-protected"):
        await server.volume()
    await server.start_with_writeback_cache()
    volume = await server.volume()
    await server.start("nbdkit", "memory", "1M")
    await wait_until(lambda: "fewer than the 67108864 of the volume" in caplog.text, what="the reason")
    assert volume.is_stalled
    await volume.close()


async def test_first_flush_saves_the_writes_of_a_killed_array(server: Server, tmp_path: Path) -> None:
    await server.start_with_writeback_cache()
    arguments = "--portal", "127.0.0.1:0", "--volume", f"nbd={server.uri}"
    earlier = await server.volume()
    await earlier.write(0, X)
    assert not server.file.read_bytes().startswith(X)

    async with running_array(tmp_path, *arguments) as array:
        host = DiskUser(await array.connect())
        assert await host.flush() == GOOD
        assert server.file.read_bytes().startswith(X)
        await host.session.logout()
    await earlier.close()


async def test_export_without_flush_is_served_only_write_protected(server: Server) -> None:
    await server.start_without_flush()
    for use in (server.volume, lambda: check_served_export(server.uri)):
        with pytest.raises(UserError, match=r"does not offer flush.*flush = true"):
            await use()

    volume = await NbdVolume.open(server.uri, 512, "30095", read_only=True)
    assert await volume.read(0, 512) == bytes(512)
    await volume.flush()
    await volume.close()


async def test_export_that_returns_without_flush_is_not_used(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    await server.start_with_writeback_cache()
    volume = await server.volume()
    await volume.write(0, X)
    await server.start_without_flush()
    await wait_until(lambda: "does not offer flush" in caplog.text, what="the reason")
    assert volume.is_stalled

    await server.start_with_writeback_cache()
    await volume.close()
    assert server.file.read_bytes().startswith(X)


@pytest.mark.parametrize("command", ["qemu-nbd -fraw", "nbdkit --filter=limit file"])
async def test_check_of_a_server_with_one_client_passes_and_leaves_it_connected(server: Server, command: str) -> None:
    await server.start(*command.split(), server.file)
    volume = await server.volume()
    await check_served_export(server.uri)
    await volume.write(0, X, fua=True)
    await volume.close()

    volume = await wait_until(server.volume, what="the server to count the disconnection", retry_on=UserError)
    assert await volume.read(0, len(X)) == X
    await volume.close()


async def test_growth_erases_earlier_data_of_an_export_after_a_confirmation(server: Server, tmp_path: Path) -> None:
    server.file.write_bytes(X.ljust(1 << 20, b"\0"))
    await server.start("nbdkit", "file", server.file)
    async with HandWrittenSites(tmp_path, []) as arrays:
        a = arrays.a
        await manage(a.state, "volume add", name="db", nbd=server.uri, mode="local")
        with server.file.open("r+b") as file:
            os.pwrite(file.fileno(), Y, (3 << 20) - len(Y))
        await server.start("nbdkit", "file", server.file)
        assert (await a.read(0, 0, 8)).data_in == X

        with pytest.raises(UserError, match=r"added space of nbd.* is erased"):
            await manage(a.state, "volume grow", name="db")
        assert (await manage(a.state, "volume grow", name="db", force=True))["size_bytes"] == 3 << 20
        assert server.file.read_bytes() == X.ljust(3 << 20, b"\0")


@pytest.mark.parametrize("options", [(), ("--trace", "cdb")], ids=["fast path", "general path"])
async def test_hung_server_shows_in_status_and_health_before_the_timeout(server, tmp_path, options):
    await server.start("nbdkit", "file", server.file)
    state = tmp_path / "state"
    arguments = "--portal", "127.0.0.1:0", "--state-dir", str(state), "--volume", f"nbd={server.uri}", *options
    async with running_array(tmp_path, *arguments) as array:
        session = await array.connect()
        await session.execute(0, *build_command("WRITE(10)", write=X))

        async def is_reported():
            return "disk_stalled" in [each["kind"] for each in (await manage(state, "health"))["findings"]]

        os.kill(server.process.pid, signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, server.process.pid, os.WSTOPPED | os.WNOWAIT)  # until then, a thread could still reply
            write = asyncio.ensure_future(session.execute(0, *build_command("WRITE(10)", write=Y)))
            await wait_until(is_reported, within=REQUEST_TIMEOUT_SECONDS, what="the finding")
            status = (await local_cli(state, "status", "-v")).output
        finally:
            os.kill(server.process.pid, signal.SIGCONT)

        assert (await write).status == GOOD
        assert re.findall(r"(commands|disk) at .* waiting for \d+ s", status) == ["commands", "disk"], status
        assert "waiting" not in (await local_cli(state, "status", "-v")).output
        await session.logout()


async def test_volume_add_serves_an_export_and_replicates_one(server: Server, tmp_path: Path) -> None:
    server.file.write_bytes(X.ljust(1 << 20, b"\0"))
    await server.start("nbdkit", "file", server.file)
    async with HandWrittenSites(tmp_path, []) as arrays:
        a = arrays.a
        b = arrays.b
        await wait_until(lambda: "is up" in a.log and "is up" in b.log, what="the link")
        assert (await manage(a.state, "volume add", name="local", nbd=server.uri, mode="local"))["size"] == "1MiB"
        assert (await a.read(0, 0, 8)).data_in == X
        assert (await manage(a.state, "volume list"))["volumes"][0]["used_bytes"] is None
        await manage(a.state, "volume remove", name="local", force=True)
        added = await manage(a.state, "volume add", name="db", mode="active/passive", nbd=server.uri)
        assert (added["state"], added["sites"][0]["file"]) == ("in sync", server.uri)
        assert (b.state / "db.img").read_bytes() == server.file.read_bytes() == X.ljust(1 << 20, b"\0")


@pytest.mark.parametrize(("plugin", "state"), [("memory", "empty"), ("pattern", "with older or other data")])
async def test_export_that_comes_back_changed_is_not_read_until_the_original_is_back(
    server: Server, tmp_path: Path, caplog: pytest.LogCaptureFixture, plugin: str, state: str
) -> None:
    await server.start("nbdkit", "file", server.file)
    async with running(tmp_path, f'[[volumes]]\nname = "v"\nnbd = "{server.uri}"\n') as array:
        volume = array.units[0].volume
        await volume.write(0, X, fua=True)
        await array.volumes["v"].flush_and_stamp(should_flush=False)
        await server.start("nbdkit", "--filter=cow", plugin, "64M")
        read = asyncio.create_task(volume.read(0, len(X)))
        await wait_until(lambda: f"has come back {state}" in caplog.text, what="the refusal")
        await server.start("nbdkit", "file", server.file)
        assert await read == X


@pytest.mark.parametrize("can_write", [True, False])
async def test_atomic_write_to_a_secondary_is_completed_or_reported_after_both_sites_lose_power(
    server: Server, tmp_path: Path, can_write: bool
) -> None:
    os.truncate(server.file, 1 << 20)
    slowly = "--filter=blocksize", "--filter=delay", "file", server.file, "maxdata=4096", "delay-write=50ms"
    await server.start("nbdkit", *slowly)
    data = X * 64
    write_atomic = build_command("WRITE ATOMIC(16)", blocks=len(data) // 512).cdb
    async with HandWrittenSites(tmp_path, []) as arrays:
        a = arrays.a
        b = arrays.b
        await wait_until(lambda: "is up" in a.log and "is up" in b.log, what="the link")
        await manage(a.state, "volume add", name="db", mode="active/passive", nbd=server.uri)
        await manage(b.state, "pair swap", name="db")
        writing = asyncio.create_task(b.execute(0, write_atomic, data))
        await wait_until(lambda: server.file.read_bytes().startswith(X), what="the first block")
        await asyncio.gather(server.kill(), a.kill(), b.kill())
        await asyncio.gather(writing, return_exceptions=True)
        assert not server.file.read_bytes().startswith(data), "the write is torn"
        await server.start("nbdkit", "--filter=error", "file", server.file, f"error-pwrite-rate={int(not can_write)}")
        await a.start()
        assert server.file.read_bytes().startswith(data) is can_write
        assert (StatusFlag.DISK_FAILED in (await a.status(0)).flags) is not can_write


async def test_other_export_with_data_between_the_samples_does_not_become_a_replica(
    server: Server, tmp_path: Path
) -> None:
    await server.start("nbdkit", "--filter=noextents", "file", server.file)
    link = '[remote_copy]\nlisten = "127.0.0.1:0"\npeer = "127.0.0.1:1"\npeer_serial = "30096"\n'
    sections = f'{link}[[volumes]]\nname = "v"\nldev = 1\nnbd = "{server.uri}"\n[[pairs]]\nname = "v"\nvolume = "v"\n'
    async with running(tmp_path, sections) as array:
        created = PairEpoch(1, "30096", PairState.PSUS, size_bytes=64 << 20)
        await array.metadata.save_pairs({"v": PairRecord(created, PairState.PSUS)})
    with server.file.open("r+b") as file:
        os.pwrite(file.fileno(), X, (8 << 20) + (128 << 10))
    async with running(tmp_path, sections.replace("nbd+unix://", "nbd+unix:///other")) as array:
        assert "is not the disk that" in " ".join(array.volumes.offline.list_problems())


async def test_export_at_a_new_address_keeps_its_wwid(server: Server, tmp_path: Path) -> None:
    await server.start("nbdkit", "file", server.file)
    volume = f'[[volumes]]\nname = "v"\nnbd = "{server.uri}"\n'
    async with running(tmp_path, volume) as array:
        await array.units[0].volume.write(0, X)
        wwid = array.units[0].identity
    async with running(tmp_path, volume.replace("nbd+unix://", "nbd+unix:///other")) as array:
        assert array.volumes["v"].unit.identity == wwid
