"""A store whose handle has died is reopened, with real arrays on a FUSE mount or a file system that is shut down."""

import asyncio
import os
import shlex
import signal
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from storage_model.errors import UserError
from target.api.health_report import Kind
from target.testing.harness.processes import ChildProcess, run_to_end
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.health import list_commands
from tests.support.health_waits import has_advice, has_finding, has_text, is_healthy, wait_for_health
from tests.support.loop_device import MakeDevice, memory_devices, shut_down_file_system  # noqa: F401 (a fixture)
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites

pytestmark = pytest.mark.slow

OLD = b"o" * 4096
NEW = b"n" * 4096
FAR_LBA = 4096
"""A block in another snapshot region than block 0."""
UNSAMPLED_LBAS = (2072, 6168)
"""Blocks that were holes when the content samples were taken."""
FLUSH = bytes([0x35, *bytes(9)])
RESERVE = bytes([0x16, *bytes(5)])
WRITE_ATOMIC = struct.pack(">BxQxxHxx", 0x9C, 0, 8)
RESERVATION_CONFLICT = 0x18
CACHED = {"write_cache": "on"}
IS_GONE = has_text("the file system or device of the store at berlin is gone")


async def run(*command: str | Path) -> None:
    result = await run_to_end(list(map(str, command)), TIMEOUT_SECONDS)
    assert result[0] == 0, result


class FileServer:
    """A FUSE mount of the directory ``exported`` at ``path``. Its open files die with its process."""

    process: ChildProcess

    def __init__(self, directory: Path) -> None:
        self.exported = directory / "exported"
        self.path = directory / "mounted"
        self.exported.mkdir()
        self.path.mkdir()

    async def start(self, *options: str) -> None:
        command = ["bindfs", "-f", *options, str(self.exported), str(self.path)]
        self.process = await ChildProcess.start("bindfs", command, self.path.parent)
        await wait_until(self.path.is_mount, what="the FUSE mount")

    async def crash(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        await self.process.end()
        await run("umount", "--lazy", self.path)

    async def stop(self) -> None:
        if self.path.is_mount():
            await self.crash()


@pytest.fixture
async def server(tmp_path: Path, require_tool: Callable[[str], str], require_root: None) -> AsyncIterator[FileServer]:
    require_tool("bindfs")
    server = FileServer(tmp_path)
    await server.start()
    yield server
    await server.stop()


@pytest.fixture
async def sites(tmp_path: Path, server: FileServer) -> AsyncIterator[ManagedSites]:
    async with ManagedSites(tmp_path) as sites:
        yield sites


@pytest.fixture
async def site(tmp_path: Path, server: FileServer) -> AsyncIterator[ManagedSite]:
    """A site without a peer."""
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    await site.start()
    yield site
    await site.stop()


async def send(session: IscsiSession, cdb: bytes, data: bytes = b"") -> int:
    return (await execute_with_ua_retry(session, 0, cdb, data, 0, TIMEOUT_SECONDS)).status


async def read(session: IscsiSession, lba: int) -> bytes:
    result = await execute_with_ua_retry(session, 0, read_cdb(lba, 8), b"", len(OLD), TIMEOUT_SECONDS)
    assert result.status == 0
    return bytes(result.data_in)


async def try_read(session: IscsiSession, lba: int) -> bytes | None:
    result = await execute_with_ua_retry(session, 0, read_cdb(lba, 8), b"", len(OLD), TIMEOUT_SECONDS)
    return None if result.status else bytes(result.data_in)


async def fill(site: ManagedSite) -> IscsiSession:
    """Write ``OLD`` at block 0 and ``FAR_LBA``. The snapshot renews the samples, so that no flush follows by itself."""
    session = await site.admin_session()
    for lba in (0, FAR_LBA):
        assert await send(session, write_cdb(lba, 8, fua=True), OLD) == 0
    await site.manage("snapshot create", name="db", snapshot="before")
    return session


async def add_local(site: ManagedSite, directory: Path, **options: object) -> IscsiSession:
    await site.manage("volume add", name="db", size="4MiB", mode="local", file=str(directory / "db.img"), **options)
    return await fill(site)


async def until_reopened(site: ManagedSite) -> None:
    await wait_until(lambda: "volume db: reopened" in site.log, within=30, what="the reopening")


async def follow_advice(site: ManagedSite, command: str) -> None:
    health = await wait_for_health(site, has_advice(command), within=30)
    advised = next(each for each in list_commands(health) if each.startswith(f"pairvol {command}"))
    result = await site.cli(*shlex.split(advised)[1:])
    assert result[0] == 0, result


def overwrite(file: Path, data: bytes) -> None:
    with file.open("r+b") as opened:
        opened.write(data)


async def test_idle_volume_keeps_its_session_reservation_and_snapshot(site: ManagedSite, server: FileServer) -> None:
    session = await add_local(site, server.path)
    assert await send(session, RESERVE) == 0
    assert await send(session, WRITE_ATOMIC, NEW) == 0
    assert await send(session, FLUSH) == 0

    await server.crash()
    await wait_for_health(site, IS_GONE, within=30)
    assert await send(session, write_cdb(FAR_LBA, 8), NEW) != 0
    assert await send(session, WRITE_ATOMIC, NEW) != 0
    with pytest.raises(UserError):
        await site.manage("snapshot create", name="db", snapshot="during")
    assert not os.listdir(server.path), "nothing is created in the empty mount point"

    await server.start()
    await wait_for_health(site, is_healthy, within=30)
    assert await read(session, 0) == NEW
    assert await send(session, WRITE_ATOMIC, NEW) == 0
    assert await send(session, write_cdb(FAR_LBA, 8, fua=True), NEW) == 0
    other = await site.admin_session()
    assert await send(other, write_cdb(0, 8), OLD) == RESERVATION_CONFLICT

    await other.logout()
    await session.logout()
    await site.manage("snapshot restore", name="db", snapshot="before", force=True)
    data = (server.exported / "db.img").read_bytes()
    assert data.startswith(OLD) and data.startswith(OLD, FAR_LBA * 512)


async def test_write_that_finds_the_handle_dead_costs_no_snapshot(site: ManagedSite, server: FileServer) -> None:
    session = await add_local(site, server.path)
    await server.crash()
    assert await send(session, write_cdb(FAR_LBA, 8), NEW) != 0

    await server.start()
    await until_reopened(site)
    assert await send(session, write_cdb(FAR_LBA, 8, fua=True), NEW) == 0
    await session.logout()
    await site.manage("snapshot restore", name="db", snapshot="before", force=True)
    assert (server.exported / "db.img").read_bytes().startswith(OLD, FAR_LBA * 512)


@pytest.mark.parametrize("should_restart", [False, True])
async def test_unflushed_writes_of_a_local_volume_need_acceptance(
    site: ManagedSite, server: FileServer, should_restart: bool
) -> None:
    session = await add_local(site, server.path, tuning=CACHED)
    assert await send(session, write_cdb(0, 8), NEW) == 0
    await session.logout()

    await server.crash()
    if should_restart:
        await site.stop()
    await server.start()
    await (site.start() if should_restart else until_reopened(site))

    session = await site.admin_session()
    assert await read(session, FAR_LBA) == OLD
    assert await send(session, FLUSH) != 0
    await follow_advice(site, "volume accept")
    assert await send(session, FLUSH) == 0
    await wait_for_health(site, is_healthy)
    assert "Traceback" not in site.log


@pytest.mark.parametrize("impostor", ["empty", "copy without ID", "other data"])
async def test_other_file_at_the_path_is_neither_served_nor_changed(
    site: ManagedSite, server: FileServer, impostor: str
) -> None:
    session = await add_local(site, server.path)
    await server.crash()
    file = server.exported / "db.img"
    original = file.rename(server.exported / "original")
    if impostor == "empty":
        file.touch()
    elif impostor == "copy without ID":
        await run("cp", original, file)
    else:
        await run("cp", "--archive", original, file)
        overwrite(file, NEW)
    changed_at = file.stat().st_ctime_ns

    await server.start()
    await wait_for_health(site, has_finding(Kind.DISK_FAILED, "is another store"), within=30)
    assert await send(session, write_cdb(8, 8), NEW) != 0
    assert file.stat().st_ctime_ns == changed_at

    original.rename(file)
    await wait_for_health(site, is_healthy, within=30)
    assert await read(session, 0) == OLD


@pytest.mark.parametrize("should_restart", [False, True])
@pytest.mark.parametrize(
    ("mode", "creator"), [("active/active", "berlin"), ("active/active", "paris"), ("active/passive", "paris")]
)
async def test_replica_resyncs_its_unflushed_writes(
    sites: ManagedSites, server: FileServer, mode: str, creator: str, should_restart: bool
) -> None:
    """The site that creates the volume has the P-VOL. The mount is always at berlin."""
    berlin = sites.berlin
    assert (await berlin.cli("site", "set", "--store", str(server.path)))[0] == 0
    await sites[creator].manage("volume add", name="db", size="4MiB", mode=mode, tuning=CACHED)
    await wait_for_health(berlin, is_healthy)
    session = await fill(sites.paris)
    assert await send(session, write_cdb(8, 8), NEW) == 0

    await server.crash()
    file = server.exported / (await berlin.list_files())["db"].relative_to(server.path)
    overwrite(file, OLD + bytes(len(NEW)))  # the server has lost its cache
    if should_restart:
        await berlin.stop()
    await server.start()
    await (berlin.start() if should_restart else until_reopened(berlin))

    await wait_until(lambda: file.read_bytes().startswith(OLD + NEW), within=60, what="the resync")
    await wait_for_health(berlin, is_healthy)
    assert "Traceback" not in berlin.log


async def test_primary_without_failover_recovers_by_the_advice(sites: ManagedSites, server: FileServer) -> None:
    berlin = sites.berlin
    file = str(server.path / "db.img")
    await berlin.manage("volume add", name="db", size="4MiB", mode="active/passive", file=file, tuning=CACHED)
    await wait_for_health(berlin, is_healthy)
    session = await fill(berlin)
    assert await send(session, write_cdb(8, 8), NEW) == 0

    await server.crash()
    overwrite(server.exported / "db.img", OLD + bytes(len(NEW)))
    await server.start()
    await until_reopened(berlin)
    assert await try_read(session, 8) is None

    await follow_advice(berlin, "pair resync")
    await wait_for_health(berlin, is_healthy)
    assert (server.exported / "db.img").read_bytes().startswith(OLD + NEW)
    assert await read(session, 8) == NEW


async def add_replicated(
    sites: ManagedSites, server: FileServer, mode: str, creator: str, **options: object
) -> tuple[IscsiSession, Path]:
    """Return a session with the site that has the P-VOL, and the file of berlin's replica at the file server."""
    berlin = sites.berlin
    assert (await berlin.cli("site", "set", "--store", str(server.path)))[0] == 0
    await sites[creator].manage("volume add", name="db", size="4MiB", mode=mode, **options)
    await wait_for_health(berlin, is_healthy)
    return await fill(sites[creator]), server.exported / (await berlin.list_files())["db"].relative_to(server.path)


@pytest.mark.parametrize(
    ("mode", "creator", "activity"),
    [
        ("active/passive", "berlin", "none"),
        ("active/passive", "berlin", "read"),
        ("active/passive", "berlin", "unflushed write"),
        ("active/passive", "berlin", "failed write"),
        ("active/passive", "paris", "none"),
        ("active/active", "berlin", "none"),
        ("active/active", "paris", "none"),
    ],
)
async def test_replica_that_returns_without_flushed_writes_never_serves_them_old(
    sites: ManagedSites, server: FileServer, mode: str, creator: str, activity: str
) -> None:
    berlin = sites.berlin
    options = {"tuning": CACHED} if activity == "unflushed write" else {}
    session, file = await add_replicated(sites, server, mode, creator, **options)
    local = await berlin.admin_session()
    older = file.read_bytes()
    for lba in UNSAMPLED_LBAS:
        assert await send(session, write_cdb(lba, 8), NEW) == 0
    assert await send(session, FLUSH) == 0
    if activity == "unflushed write":
        assert await send(session, write_cdb(8, 8), NEW) == 0

    await server.crash()
    if activity == "read":
        await try_read(session, FAR_LBA)
    if activity == "failed write":  # into a region with a flushed write, which a resync must not undo
        await wait_for_health(berlin, IS_GONE, within=30)
        assert await send(session, write_cdb(UNSAMPLED_LBAS[0] + 8, 8), NEW) != 0
    overwrite(file, older)
    await server.start()

    async def is_noticed() -> bool:
        assert {await try_read(local, lba) for lba in UNSAMPLED_LBAS} <= {None, NEW}
        return "has lost acknowledged writes" in berlin.log

    await until_reopened(berlin)
    await wait_until(is_noticed, within=30, what="the comparison")
    if (mode, creator) == ("active/passive", "berlin"):
        await follow_advice(berlin, "pair resync")
    await wait_for_health(berlin, is_healthy, within=60)
    assert all(file.read_bytes().startswith(NEW, lba * 512) for lba in UNSAMPLED_LBAS)
    assert "Traceback" not in berlin.log


@pytest.mark.parametrize(
    ("mode", "creator", "should_read"),
    [("active/passive", "berlin", False), ("active/passive", "berlin", True), ("active/active", "paris", False)],
)
async def test_replica_that_returns_intact_needs_no_command_and_is_verified(
    sites: ManagedSites, server: FileServer, mode: str, creator: str, should_read: bool
) -> None:
    berlin = sites.berlin
    session, _ = await add_replicated(sites, server, mode, creator)
    assert await send(session, write_cdb(8, 8), NEW) == 0
    assert await send(session, FLUSH) == 0

    await server.crash()
    if should_read:
        await try_read(session, FAR_LBA)
    await server.start()
    await until_reopened(berlin)

    await wait_until(lambda: "verification ended" in sites[creator].log, within=30, what="the verify")
    await wait_for_health(berlin, is_healthy)
    assert await read(await berlin.admin_session(), 8) == NEW
    assert "lost acknowledged writes" not in berlin.log and "cannot compare" not in berlin.log


@pytest.mark.parametrize("is_default_store", [False, True])
async def test_replica_whose_mount_stays_away_is_replaced_elsewhere(
    sites: ManagedSites, server: FileServer, is_default_store: bool
) -> None:
    berlin = sites.berlin
    if is_default_store:
        assert (await berlin.cli("site", "set", "--store", str(server.path)))[0] == 0
    await berlin.manage("volume add", name="db", size="4MiB", mode="active/active", file=str(server.path / "db.img"))
    await wait_for_health(berlin, is_healthy)
    session = await fill(sites.paris)

    await server.crash()
    await wait_for_health(sites.paris, IS_GONE, within=30)
    await follow_advice(berlin, "volume move")
    await wait_for_health(berlin, is_healthy)
    assert await read(session, 0) == OLD
    assert not os.listdir(server.path)


async def test_encrypted_volume_is_reopened(site: ManagedSite, server: FileServer) -> None:
    await site.stop()
    site.use_file(f'[[volumes]]\nname = "db"\nsize = "4MiB"\nfile = "{server.path}/db.img"\nencrypted = true\n')
    await site.start()
    session = await fill(site)

    await server.crash()
    await server.start()
    await until_reopened(site)
    assert await read(session, 0) == OLD


async def test_renamed_file_and_hung_mount_are_not_dead(site: ManagedSite, server: FileServer) -> None:
    """The reopening of another volume shows that the array has examined the handles."""
    (directory := server.path.parent / "second").mkdir()
    second = FileServer(directory)
    await second.start()
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(second.stop)
        session = await add_local(site, server.path)
        await site.manage("volume add", name="logs", size="1MiB", mode="local", file=str(second.path / "logs.img"))
        assert await send(session, write_cdb(0, 8), NEW) == 0

        async def restart_second(count: int) -> None:
            await second.crash()
            await second.start()
            await wait_until(lambda: site.log.count("volume logs: reopened") == count, within=30, what="the reopening")

        (server.exported / "db.img").rename(server.exported / "renamed.img")
        await restart_second(1)
        server.process.send_signal(signal.SIGSTOP)
        cleanup.callback(server.process.send_signal, signal.SIGCONT)
        await restart_second(2)

    assert await send(session, FLUSH) == 0
    assert "db.img: its file system or device is gone" not in site.log


async def test_file_system_that_was_shut_down_can_be_mounted_again(
    site: ManagedSite, make_device: MakeDevice, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    device = make_device(256)
    (disk := tmp_path / "disk").mkdir()
    await run(require_tool("mkfs.ext4"), "-q", device)
    await run("mount", device, disk)
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(run, "umount", "--lazy", disk)
        session = await add_local(site, disk)
        assert await send(session, WRITE_ATOMIC, OLD) == 0
        assert await send(session, write_cdb(0, 8), NEW) == 0

        await asyncio.to_thread(shut_down_file_system, disk)
        assert await send(session, write_cdb(8, 8), NEW) != 0  # a failed write needs no acceptance

        async def try_unmount() -> bool:
            return (await run_to_end(["umount", str(disk)], TIMEOUT_SECONDS))[0] == 0

        await wait_until(try_unmount, within=30, interval=0.2, what="the release of all handles")
        # A mount namespace that another test has created meanwhile has a copy of the mount, which keeps the dead file
        # system in use. Removing the mount point detaches all copies.
        disk.rmdir()
        disk.mkdir()
        await run("mount", device, disk)
        await until_reopened(site)
        assert await read(session, 0) == NEW
        assert await read(session, FAR_LBA) == OLD
        assert await send(session, write_cdb(FAR_LBA, 8, fua=True), NEW) == 0
        await wait_for_health(site, is_healthy)


async def test_failed_write_does_not_make_an_older_copy_acceptable(site: ManagedSite, server: FileServer) -> None:
    """Without extended attributes, only the samples tell the copy from the store, and a write drops its samples."""
    await server.crash()
    await server.start("--xattr-none")
    session = await add_local(site, server.path)
    file = server.exported / "db.img"
    await run("cp", "-a", file, server.exported / "older")
    assert await send(session, write_cdb(0, 8, fua=True), NEW) == 0
    await site.manage("snapshot create", name="db", snapshot="newer")  # which renews the samples
    for snapshot in "before", "newer":  # with a snapshot, the write would fail before it drops a sample
        await site.manage("snapshot delete", name="db", snapshot=snapshot, force=True)
    assert await send(session, FLUSH) == 0
    await server.crash()
    await wait_for_health(site, IS_GONE, within=30)

    assert await send(session, write_cdb(0, 8), NEW) != 0
    await run("cp", "-a", server.exported / "older", file)
    await server.start("--xattr-none")

    await wait_until(lambda: "is another store" in site.log or "db: reopened" in site.log, within=30, what="a verdict")
    assert "is another store" in site.log and "volume db: reopened" not in site.log


async def test_write_protected_volume_does_not_adopt_another_file(site: ManagedSite, server: FileServer) -> None:
    await site.stop()
    file = server.exported / "db.img"
    file.write_bytes(OLD * 1024)
    site.use_file(f'[[volumes]]\nname = "db"\nfile = "{server.path}/db.img"\nwrite_protected = true\n')
    await site.start()

    await server.crash()
    file.unlink()
    file.write_bytes(NEW * 1024)
    await server.start()

    await wait_until(lambda: "is another store" in site.log, within=30, what="the refusal")
    assert os.listxattr(file) == []


async def test_lost_side_file_costs_only_the_snapshots_that_need_it(site: ManagedSite, server: FileServer) -> None:
    session = await add_local(site, server.path)
    for snapshot, lba in ("lost", 0), ("newer", FAR_LBA):
        await site.manage("snapshot create", name="db", snapshot=snapshot)
        assert await send(session, write_cdb(lba, 8, fua=True), NEW) == 0

    await server.crash()
    sorted(server.exported.glob("db.img.*/*"))[1].unlink()
    await server.start()
    await wait_for_health(site, has_finding(Kind.DISK_FAILED, "delete the snapshots up to lost,"), within=30)
    for snapshot in "before", "lost":
        await site.manage("snapshot delete", name="db", snapshot=snapshot, force=True)

    await wait_for_health(site, is_healthy, within=30)
    await session.logout()
    await site.manage("snapshot restore", name="db", snapshot="newer", force=True)
    data = (server.exported / "db.img").read_bytes()
    assert data.startswith(NEW) and data.startswith(OLD, FAR_LBA * 512)


async def test_no_resync_starts_or_is_advised_while_the_store_is_gone(sites: ManagedSites, server: FileServer) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await berlin.manage("volume add", name="db", size="4MiB", mode="active/active", file=str(server.path / "db.img"))
    await wait_for_health(berlin, is_healthy)
    session = await fill(paris)
    assert await send(session, write_cdb(8, 8), NEW) == 0

    await server.crash()
    await wait_until(lambda: "resync postponed" in paris.log or "-> copying" in paris.log, within=30, what="an attempt")
    health = await wait_for_health(paris, IS_GONE, within=30)
    assert not any("pair resync" in command for command in list_commands(health))
    for site in berlin, paris:
        result = await site.cli("pair", "resync", "db", "--from", "paris", "--accept", "data:db")
        assert result.status and "of a replica's store is gone" in result.error, result
    assert "-> copying" not in paris.log

    await server.start()
    await wait_for_health(berlin, is_healthy, within=30)
