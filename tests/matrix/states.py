"""The adverse states. A subclass of ``State`` that is listed in ``STATES`` is combined with every command."""

import asyncio
import contextlib
import copy
import math
import os
import shutil
import signal
from functools import partial
from pathlib import Path

from storage_model.snapshot import TRANSFER_NAME, compute_reserve_bytes
from target.emulator.faults.proxy import CutMode
from target.testing.harness.processes import ChildProcess, ProcessResult
from target.testing.harness.waiting import wait_until
from tests.matrix.advice import run_confirmed, take_over
from tests.matrix.disks import SMALL_DISK_BYTES, attach_device, fill_file_system, mount_small_disk, write_device
from tests.matrix.installation import ACTIVE_ACTIVE, MANAGED, PAIRED, Kind, MatrixSetup, Property, run_tool
from tests.support.hosts import FOREIGN, GOOD, REGION_BYTES, REGIONS, VOLUME_BYTES, Host, encode_region
from tests.support.managed_sites import ManagedSite

_SLOW_COPY_RATE = "512KiB"
"""The rate at which a copy of the whole volume takes 8 s."""


class State:
    """No fault: the control, in which every command must succeed. The methods are called in the order below."""

    name = "healthy"
    kinds = frozenset(Kind)
    has_link_proxy = False
    needs_vault = False
    copy_rate = ""
    is_db_paired_at_first = True
    is_db_usable = True
    """False if hosts must leave ``db`` alone until the repair, because their I/O would hang or change the state."""
    is_host_disconnected = False
    is_host_visible = False
    """True if the arrays can know that the host of ``db`` is logged in."""
    is_host_fenced = False
    stops_peer = False
    """True if the peer fails during or after the command."""
    spares_bystander = False
    """True if both sites must serve the bystander. Otherwise, those that serve it before the command must."""

    def __init__(self, installation: MatrixSetup) -> None:
        self.installation = installation

    async def provide_disk(self) -> None:
        """Create the directory of the file of ``db``, before the sites are set up."""
        self.installation.disk.mkdir()

    async def enter(self) -> None:
        """Bring the installation into the state."""

    def list_host_sites(self) -> list[ManagedSite]:
        """Return the sites at which the host of ``db`` has not logged out, so that it may have cached data."""
        return []

    async def disturb(self) -> None:
        """Run concurrently with the command. Cancelled when the command ends."""

    def check_failure(self) -> None:
        """Check the state's own expectations of a command that has failed."""

    async def repair(self) -> None:
        """Remove the cause of the fault, as far as that is possible without pairvol."""

    def check(self) -> None:
        """Check the state's own expectations, after the recovery."""


# The peer


class PeerDown(State):
    name = "peer-down"

    async def enter(self) -> None:
        await self.installation.peer.kill()
        await self.installation.must_write(self.installation.other, range(1))

    async def repair(self) -> None:
        await self.installation.peer.start()


class PeerCutOff(State):
    name = "peer-cut-off"
    has_link_proxy = True

    async def enter(self) -> None:
        assert self.installation.sites.has_cable
        self.installation.sites.cable.cut(CutMode.RESET)
        await self.installation.must_write(self.installation.other, range(1))

    async def repair(self) -> None:
        assert self.installation.sites.has_cable
        self.installation.sites.cable.restore()


class PeerRestored(State):
    """After the command, the peer's machine returns to a backup from before it."""

    name = "peer-restored"
    is_db_usable = False  # a write that only the peer had would be lost by the fault

    def _list_directories(self) -> list[Path]:
        peer = self.installation.peer
        return [peer.state, self.installation.disk] if peer.site == "berlin" else [peer.state]

    async def enter(self) -> None:
        installation = self.installation
        await installation.other.host.log_out()
        await installation.peer.stop()
        for directory in self._list_directories():
            await run_tool("cp", "--archive", directory, f"{directory}.backup")
        await installation.peer.start()
        await installation.must(installation.here, "pair wait other protected -t 30")

    async def repair(self) -> None:
        installation = self.installation
        await installation.peer.kill()
        for directory in self._list_directories():
            shutil.rmtree(directory)
            os.rename(f"{directory}.backup", directory)
        installation.excuse_snapshots(installation.peer.site, installation.db)
        installation.good_site = installation.here.site
        await installation.peer.start()


class PeerReplaced(State):
    """A new machine has joined in place of the peer, but its array has not started yet."""

    name = "peer-replaced"

    async def enter(self) -> None:
        installation = self.installation
        lost = self.installation.peer
        await lost.kill()
        await installation.must_write(installation.other, range(1))
        await take_over(installation, installation.here, lost.site)
        installation.excuse_snapshots(lost.site, installation.db)
        installation.good_site = installation.here.site
        done = await run_confirmed(installation, installation.here, f"site replace {lost.site} --json")
        new = installation.sites.new_machine(lost.site)
        await new.set_up("join", done.json()["token"])

    async def repair(self) -> None:
        await self.installation.peer.start()


class PeerStopped(State):
    """The peer is killed when the command has changed its state directory ``step`` times."""

    step = 0
    stops_peer = True

    async def disturb(self) -> None:
        peer = self.installation.peer
        for _ in range(self.step):
            await _wait_for_change(peer)
        self.installation.log(f"{peer.site} is killed")
        peer.process.send_signal(signal.SIGKILL)

    async def repair(self) -> None:
        await self.installation.peer.kill()
        await self.installation.peer.start()


async def _wait_for_change(site: ManagedSite) -> None:
    before = _fingerprint(site)
    await wait_until(lambda: _fingerprint(site) != before, within=math.inf, interval=0.002)


def _fingerprint(site: ManagedSite) -> list[tuple[str, int]]:
    with contextlib.suppress(FileNotFoundError), os.scandir(site.state) as entries:
        return [(each.name, each.stat().st_mtime_ns) for each in entries if not each.name.startswith("other.")]
    return []


def _stop_peer_at(step: int) -> type[State]:
    return type(f"PeerStopped{step}", (PeerStopped,), {"name": f"peer-stopped-{step}", "step": step})


# The store of db at berlin


class OwnFileSystem(State):
    """The base of the states that need a small ext4 file system, and therefore root."""

    is_db_usable = False

    async def provide_disk(self) -> None:
        await mount_small_disk(self.installation, self.installation.disk)


class StoreFull(OwnFileSystem):
    name = "store-full"
    free_bytes = 0

    async def enter(self) -> None:
        await fill_file_system(self.installation.disk, self.free_bytes)

    def check_failure(self) -> None:
        taken_bytes = self.free_bytes - shutil.disk_usage(self.installation.disk).free
        self.installation.check(
            taken_bytes <= REGION_BYTES, Property.ENDS, f"failure, but {taken_bytes} bytes are gone"
        )

    async def repair(self) -> None:
        (self.installation.disk / "ballast").unlink()


class StoreNearlyFull(StoreFull):
    """The free space is just above the reserve that snapshots leave."""

    name = "store-nearly-full"
    free_bytes = compute_reserve_bytes(SMALL_DISK_BYTES) + (128 << 10)


class StateDirectoryFull(StoreFull):
    """The state directory shares the full file system, as it does by default."""

    name = "state-directory-full"

    async def provide_disk(self) -> None:
        await super().provide_disk()
        berlin = self.installation.sites.berlin
        berlin.state = self.installation.disk / "state"
        berlin.arguments = ["--state-dir", str(berlin.state)]


class StoreFailing(OwnFileSystem):
    """Every write to the file fails, because it is immutable."""

    name = "store-failing"

    async def enter(self) -> None:
        installation = self.installation
        await run_tool("chattr", "+i", installation.disk / "db.img")
        await installation.write(installation.db, range(2, 3))

    async def repair(self) -> None:
        installation = self.installation
        await run_tool("chattr", "-i", installation.disk / "db.img")
        if installation.kind not in PAIRED:  # health advises the host to rewrite the lost blocks
            await installation.write(installation.db, range(REGIONS))


class StoreHung(State):
    """The file is on a FUSE mount whose server does not respond, like a dead NFS server."""

    name = "store-hung"
    spares_bystander = True  # the health monitor reaches the mount before any command does
    is_db_usable = False
    _server: ChildProcess

    async def provide_disk(self) -> None:
        directory = self.installation.directory
        disk = self.installation.disk
        for each in (disk, directory / "server"):
            each.mkdir()
        command = ["bindfs", "-f", str(directory / "server"), str(disk)]
        self._server = await ChildProcess.start("bindfs", command, directory)
        self.installation.cleanup.push_async_callback(self._server.end)
        await wait_until(disk.is_mount, what="the FUSE mount")

    async def enter(self) -> None:
        self._server.send_signal(signal.SIGSTOP)
        self.installation.hung_disk_site = "berlin"
        self.installation.cleanup.push_async_callback(self.repair)  # an array cannot exit while it is blocked
        await self.installation.write(self.installation.db, range(2, 3))

    async def repair(self) -> None:
        self._server.send_signal(signal.SIGCONT)
        self.installation.hung_disk_site = ""


class BadBlock(State):
    """One block of the file is unreadable until it is written."""

    name = "bad-block"
    kinds = PAIRED

    async def enter(self) -> None:
        self.installation.instruments.damage(self.installation.disk / "db.img", (REGIONS - 2) * REGION_BYTES)

    async def repair(self) -> None:
        self.installation.instruments.repair()


class OnDevice(State):
    name = "on-device"
    kinds = MANAGED

    async def provide_disk(self) -> None:
        await super().provide_disk()
        attach_device(self.installation, self.installation.disk / "db.img")


class DeviceRecreated(OnDevice):
    """While berlin was stopped, its device was created again under its name, unless it had the only current copy."""

    name = "device-recreated"
    kinds = PAIRED

    async def enter(self) -> None:
        installation = self.installation
        berlin = installation.sites.berlin
        if not (await installation.find_volume(berlin, "db"))["pair_state"].startswith("in sync"):
            return
        await installation.other.host.log_out()
        await berlin.stop()
        write_device(installation.disk / "db.img", bytes(VOLUME_BYTES))
        installation.lost_disk_site = "berlin"
        installation.good_site = "paris"
        installation.excuse_snapshots("berlin", installation.db)
        await berlin.start()
        await installation.must(berlin, "pair wait other protected -t 30")


class MovedAway(State):
    """The base of the states in which berlin restarts without the file or directory ``moved``."""

    moved = ""

    async def enter(self) -> None:
        installation = self.installation
        berlin = self.installation.sites.berlin
        await installation.other.host.log_out()
        await berlin.stop()
        with contextlib.suppress(FileNotFoundError):
            (installation.disk / self.moved).rename(installation.directory / "away")
        self.substitute()
        await berlin.start()
        await installation.must(berlin, "pair wait other protected -t 30")

    def substitute(self) -> None:
        """Put something else in the place of ``moved``."""

    async def repair(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            (self.installation.directory / "away").replace(self.installation.disk / self.moved)


class StoreMissing(MovedAway):
    name = "store-missing"
    moved = "db.img"


class StoreForeign(MovedAway):
    """Another disk has got the path. The original returns only if it is the only current copy."""

    name = "store-foreign"
    moved = "db.img"
    _DATA = encode_region(FOREIGN) * REGIONS

    def substitute(self) -> None:
        foreign = self.installation.disk / self.moved
        foreign.write_bytes(self._DATA)
        self._foreign = self.installation.cleanup.enter_context(foreign.open("rb"))

    async def enter(self) -> None:
        installation = self.installation
        self._is_mirrored = (await installation.find_volume(installation.here, "db"))["pair_state"].startswith(
            "in sync"
        )
        await super().enter()

    async def repair(self) -> None:
        installation = self.installation
        if self._is_mirrored:
            installation.lost_disk_site = "berlin"
            installation.good_site = "paris"
            installation.excuse_snapshots("berlin", installation.db)
        else:
            await super().repair()

    def check(self) -> None:
        is_erased = self._is_mirrored and not os.fstat(self._foreign.fileno()).st_nlink
        is_intact = not is_erased and self._foreign.read() == self._DATA
        text = "the foreign disk was overwritten or erased"
        self.installation.check(is_intact or self.installation.is_store_accepted, Property.NO_LOSS, text)


class SideFilesMissing(MovedAway):
    name = "side-files-missing"
    moved = "db.img.snapshots"

    async def enter(self) -> None:
        installation = self.installation
        await installation.take_snapshot(installation.db, "hidden", installation.sites.berlin)
        await installation.write(installation.db, range(4, 8))
        await installation.db.host.log_out()
        await super().enter()

    async def repair(self) -> None:
        shutil.rmtree(self.installation.disk / self.moved, ignore_errors=True)
        await super().repair()


# The host of db


class HostLoggedIn(State):
    name = "host-logged-in"
    is_host_visible = True

    def list_host_sites(self) -> list[ManagedSite]:
        return self.installation.running_sites


class HostAtOneSite(HostLoggedIn):
    name = "host-at-one-site"
    kinds = ACTIVE_ACTIVE

    def list_host_sites(self) -> list[ManagedSite]:
        return [self.installation.sites.paris]


class HostDisconnected(HostLoggedIn):
    name = "host-disconnected"
    is_host_visible = False
    is_host_disconnected = True


class HostAtUnreachablePeer(PeerCutOff):
    name = "host-at-unreachable-peer"
    kinds = PAIRED

    def list_host_sites(self) -> list[ManagedSite]:
        return [self.installation.peer]


class HostDead(State):
    """A host that will never return holds a persistent reservation, which fences the host of ``db``."""

    name = "host-dead"
    is_host_fenced = True

    async def enter(self) -> None:
        installation = self.installation
        dead = Host("dead")
        berlin = installation.sites.berlin
        await installation.must(berlin, f"host add {dead.iqn} --volume db --no-chap --near berlin")
        outcome = await dead.reserve(berlin, installation.db.lun)
        dead.disconnect([berlin])
        assert outcome == GOOD, f"PERSISTENT RESERVE OUT: {outcome}"


# The pair


class Suspended(State):
    name = "suspended"
    kinds = PAIRED

    async def enter(self) -> None:
        installation = self.installation
        if (await installation.find_volume(installation.here, "db"))["pair_state"].startswith("in sync"):
            await installation.must(installation.sites.berlin, "pair split db")


class Resyncing(Suspended):
    name = "resyncing"
    copy_rate = _SLOW_COPY_RATE

    async def enter(self) -> None:
        await super().enter()
        await self.installation.must_write(self.installation.db, range(REGIONS))
        await self.installation.must(self.installation.sites.berlin, "pair resync db")


class SplitBrain(State):
    """During a partition, an operator has taken over at the site that had stopped. Each site has writes of its own."""

    name = "split-brain"
    kinds = frozenset({Kind.ACTIVE_ACTIVE, Kind.REPLICATED})
    has_link_proxy = True
    is_db_usable = False  # the sites have different data

    async def enter(self) -> None:
        installation = self.installation
        db = installation.db
        assert installation.sites.has_cable
        await installation.must(installation.here, f"host add {installation.new_host.iqn} --volume db --no-chap")
        other_data = copy.deepcopy(db.contents)
        installation.sites.cable.cut(CutMode.RESET)
        await installation.must_write(db, range(4))
        loser = installation.sites["paris" if installation.good_site == "berlin" else "berlin"]
        await installation.cli(loser, "pair takeover db --force --incomplete")
        await installation.new_host.find_path(loser, db.lun)
        outcome = await installation.new_host.write(loser, db.lun, range(2, 6), "split")
        await installation.new_host.log_out()
        other_data.record(range(2, 6), "split", is_acknowledged=outcome == GOOD)
        db.contents.allow(other_data)
        await db.host.log_out()
        installation.sites.cable.restore()
        await installation.must(installation.here, "pair wait other protected -t 30")


class Joining(State):
    """Another administrator is pairing ``db`` into the group of the bystander, and its copy is running."""

    name = "joining"
    kinds = ACTIVE_ACTIVE
    copy_rate = _SLOW_COPY_RATE
    is_db_paired_at_first = False

    async def enter(self) -> None:
        installation = self.installation
        berlin = self.installation.sites.berlin
        line = f"volume add db {VOLUME_BYTES} {installation.kind.options} --group other"
        self._pairing = asyncio.create_task(installation.cli(berlin, line))
        installation.cleanup.callback(self._pairing.cancel)
        await wait_until(partial(self._is_copying, berlin), what="the copy", interval=0.3)

    async def _is_copying(self, site: ManagedSite) -> bool:
        return (await self.installation.find_volume(site, "db"))["pair_state"].startswith(("copying", "in sync"))

    async def repair(self) -> None:
        await self._pairing


class WithSnapshots(State):
    name = "with-snapshots"

    async def enter(self) -> None:
        installation = self.installation
        for site in installation.running_sites if installation.kind in PAIRED else [installation.here]:
            await installation.take_snapshot(installation.db, "nightly", site)


class WithExport(WithSnapshots):
    name = "with-export"

    async def enter(self) -> None:
        installation = self.installation
        await super().enter()
        line = f"snapshot export db nightly --host {installation.backup_host.iqn} --writable"
        await installation.must(installation.here, line)


# The witness


class WitnessDown(State):
    name = "witness-down"
    kinds = PAIRED
    spares_bystander = True

    async def enter(self) -> None:
        await self.installation.sites.witness.kill()

    async def repair(self) -> None:
        await self.installation.sites.witness.start()


class WitnessRestored(State):
    """After the command, the witness returns to a backup from before it."""

    name = "witness-restored"
    kinds = PAIRED
    spares_bystander = True

    async def enter(self) -> None:
        await self.installation.sites.witness.back_up()
        await self.installation.must(self.installation.here, "pair wait other protected -t 30")

    async def repair(self) -> None:
        await self.installation.sites.witness.restore()


# The vault


class WithVault(State):
    """The base of the states of the vault, which has one recovery point at first."""

    kinds = MANAGED
    needs_vault = True
    spares_bystander = True

    async def _start_transfer(self) -> asyncio.Task[ProcessResult]:
        """Change half of the volume that has the backup, and let another administrator send it."""
        installation = self.installation
        volume = self.installation.points[0].volume
        await installation.must_write(volume, range(REGIONS // 2))
        task = asyncio.create_task(installation.cli(installation.sites.berlin, f"backup run {volume.name}"))
        installation.cleanup.callback(task.cancel)
        return task


class VaultDown(WithVault):
    name = "vault-down"

    async def enter(self) -> None:
        await self.installation.oslo.kill()
        assert (await (await self._start_transfer())).status

    async def repair(self) -> None:
        await self.installation.oslo.start()


class VaultFull(WithVault):
    """The file system of the vault's state directory has no free block."""

    name = "vault-full"

    async def provide_disk(self) -> None:
        await super().provide_disk()
        await mount_small_disk(self.installation, self.installation.oslo.state)

    async def enter(self) -> None:
        await fill_file_system(self.installation.oslo.state, 0)
        assert "no space" in (await (await self._start_transfer())).error

    async def repair(self) -> None:
        (self.installation.oslo.state / "ballast").unlink()


class VaultSlow(WithVault):
    """The command runs during a transfer, which takes 16 s."""

    name = "vault-slow"

    async def enter(self) -> None:
        self.installation.vault_link.bytes_per_second = VOLUME_BYTES / 2 / 16
        self._transfer = await self._start_transfer()
        await wait_until(self._has_snapshot, what="the transfer", interval=0.2)

    async def _has_snapshot(self) -> bool:
        rows = await self.installation.list_snapshots(self.installation.sites.berlin)
        return any((each["snapshot"], each["state"]) == (TRANSFER_NAME, "valid") for each in rows.values())

    async def repair(self) -> None:
        self.installation.vault_link.bytes_per_second = 0
        await self._transfer


class VaultHung(VaultSlow):
    """The vault falls silent during a transfer, and its connections stay open."""

    name = "vault-hung"

    async def enter(self) -> None:
        await super().enter()
        self.installation.vault_link.cut(CutMode.SILENT)

    async def repair(self) -> None:
        self.installation.vault_link.release()
        await super().repair()


class VaultRestored(WithVault):
    """The vault's machine has returned to a backup, which lacks the point since which berlin tracks the changes."""

    name = "vault-restored"

    async def enter(self) -> None:
        oslo = self.installation.oslo
        await oslo.stop()
        await run_tool("cp", "--archive", oslo.state, f"{oslo.state}.backup")
        await oslo.start()
        assert not (await (await self._start_transfer())).status
        await oslo.kill()
        shutil.rmtree(oslo.state)
        os.rename(f"{oslo.state}.backup", oslo.state)
        await oslo.start()


STATES: list[type[State]] = [
    State,
    *(PeerDown, PeerCutOff, PeerRestored, PeerReplaced),
    *map(_stop_peer_at, (1, 2, 3, 5, 8)),
    *(StoreFull, StoreNearlyFull, StateDirectoryFull, StoreHung, StoreFailing),
    *(StoreMissing, StoreForeign, SideFilesMissing, BadBlock, OnDevice, DeviceRecreated),
    *(HostLoggedIn, HostAtOneSite, HostDisconnected, HostAtUnreachablePeer, HostDead),
    *(Suspended, Resyncing, SplitBrain, Joining, WithSnapshots, WithExport),
    *(WitnessDown, WitnessRestored),
    *(VaultDown, VaultFull, VaultSlow, VaultHung, VaultRestored),
]
