"""The actions of the Pacemaker resource agent ``ocf:pairvol:quorum`` (OCF Resource Agent API 1.1). [IO]

``start`` leaves a process behind, the defender, which renews the quorum disk. The monitor action cannot do that,
because Pacemaker delays it under load and suspends it in maintenance mode. The resource is started as long as its
state file exists. That file has the defender's pid and the node's reservation key, and the defender holds its lock.

The state file also lists the paths that have the key. All others are kept out of their multipath maps, because
dm-multipath does not retry a write that gets RESERVATION CONFLICT. The monitor action registers and adds them.
"""

import contextlib
import fcntl
import os
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple, NoReturn

from initiator_shim.resource_agent import linux, ownership
from initiator_shim.resource_agent.linux import LinuxDisk
from initiator_shim.resource_agent.ocf import Agent, ExitStatus, fail, is_defended
from initiator_shim.resource_agent.ownership import DiskError, NotOwner


class State(NamedTuple):
    """The contents of the state file."""

    defender_pid: int
    key: int
    registered_nexuses: list[str]


class Quorum(Agent):
    """One quorum disk and its data volumes."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        super().__init__("quorum", environment)
        self._maps = [Path(name) for name in environment.get("OCF_RESKEY_data", "").split()]

    def validate(self) -> ExitStatus:
        if status := super().validate():
            return status
        if {each.parent for each in self._maps} != {Path("/dev/mapper")}:
            return fail(ExitStatus.ERR_CONFIGURED, "set data to /dev/mapper/WWID of each data volume")
        return ExitStatus.SUCCESS

    def start(self) -> ExitStatus:
        """Win the quorum disk, and fence all other nodes from the data volumes."""
        if status := self.validate():
            return status
        # The resource is already started. If this node has lost the quorum disk since, it must not register its key
        # again before Pacemaker has stopped it.
        if self._state.exists():
            return self.monitor()

        volumes = [linux.find_paths(multipath_map, self._quorum) for multipath_map in self._maps]
        for multipath_map in self._maps:
            linux.check_unused(multipath_map)  # writes queued before a fence must not regain access

        key = int.from_bytes(os.urandom(8)) or 1  # a reservation key of 0 would unregister
        ownership.win(self._quorum, volumes)
        self._start_defender(key)  # a process that keeps renewing the reservation of the quorum disk

        try:
            for multipath_map, volume in zip(self._maps, volumes, strict=True):
                registered = ownership.acquire(self._quorum, volume, key)
                self._save_registered([disk for disk in linux.list_disks(multipath_map) if disk in registered])
            self._remove_unregistered_paths()
        except (NotOwner, DiskError):
            self.stop()
            raise

        for multipath_map in self._maps:
            linux.set_queueing(multipath_map, is_enabled=True)
        return ExitStatus.SUCCESS

    def monitor(self) -> ExitStatus:
        """Check that this node is still the owner. If it is not, fail its queued I/O, so that it can unmount."""
        if not self._state.exists():
            return ExitStatus.NOT_RUNNING

        try:
            self._check_ownership()
        except NotOwner:
            for multipath_map in self._maps:
                linux.set_queueing(multipath_map, is_enabled=False)
            raise

        try:
            self._remove_unregistered_paths()
            self._register_returning_paths()
        except (DiskError, OSError) as error:
            self._warn(f"cannot register a returning path: {error}; continuing without it")
        return ExitStatus.SUCCESS

    def stop(self) -> ExitStatus:
        """Stop renewing the quorum disk, and release it if it is reachable."""
        if is_defended(self._state):
            os.kill(self._read_state().defender_pid, signal.SIGKILL)
            with self._state.open() as state:
                fcntl.flock(state, fcntl.LOCK_SH)  # the last RESERVE must not follow the RELEASE
            self._release()
        self._state.unlink(missing_ok=True)

        for multipath_map in self._maps:
            with contextlib.suppress(DiskError):
                # A removed path may have a key that this node registered after it was fenced.
                linux.check_unused(multipath_map)
                for disk in linux.list_disks(multipath_map):
                    linux.add_to_map(disk)
        return ExitStatus.SUCCESS

    def _check_ownership(self) -> None:
        if not is_defended(self._state):
            raise NotOwner("this node no longer renews the quorum disk; see journalctl -t pairvol-quorum")
        key = self._read_state().key
        for each in self._maps:
            try:
                ownership.fence_others(self._quorum, linux.find_paths(each, self._quorum), key)
            except DiskError as error:
                if not self._has_key_at_primary(each):
                    self._warn(f"cannot check the keys of {each}: {self._explain(error)}; continuing")

    def _has_key_at_primary(self, multipath_map: Path) -> bool:
        """Return True if this node can write to a data volume on any path. Raises NotOwner if it has been fenced."""
        try:
            state = self._read_state()
            disks = linux.list_disks(multipath_map)
            paths = [disk for disk in disks if disk.nexus in state.registered_nexuses and disk.is_online]
        except (DiskError, OSError, ValueError):  # a disk has just disappeared, or the start has not saved its state
            return False
        return ownership.has_key_at_primary(str(multipath_map), paths, state.key)

    def _list_unregistered(self, multipath_map: Path) -> list[LinuxDisk]:
        """Return the paths that lack the key, except that through the shim, which only a start may register."""
        registered = self._read_state().registered_nexuses
        shim_path = linux.find_paths(multipath_map, self._quorum).shim_path
        return [disk for disk in linux.list_disks(multipath_map) if disk != shim_path and disk.nexus not in registered]

    def _remove_unregistered_paths(self) -> None:
        for each in self._maps:
            for disk in self._list_unregistered(each):
                linux.remove_from_map(disk)

    def _register_returning_paths(self) -> None:
        """Register the paths that are online. The first error ends this, because each can take many seconds."""
        key = self._read_state().key
        for each in self._maps:
            for disk in self._list_unregistered(each):
                if not disk.is_online:
                    continue

                with linux.hold_unused(disk.path):  # not even a reconfigured multipathd can use the path meanwhile
                    ownership.register_returning_path(self._quorum, linux.find_paths(each, self._quorum), disk, key)
                linux.add_to_map(disk)
                if disk.is_in_map:  # otherwise the next monitor action tries again
                    self._save_registered([disk])

    def _start_defender(self, key: int) -> None:
        with self._state.open("w") as state:
            fcntl.flock(state, fcntl.LOCK_EX)
            pid = os.fork()
            if pid == 0:
                self._defend()
            state.write(f"{pid} {key:#x}\n")
        os.setpgid(pid, pid)  # until its pid is saved, Pacemaker's timeout must kill the defender too

    def _defend(self) -> NoReturn:
        try:
            null = os.open(os.devnull, os.O_RDWR)
            for stream in (sys.stdin, sys.stdout, sys.stderr):
                os.dup2(null, stream.fileno())
            fcntl.flock(os.open(self._disk_lock, os.O_CREAT, 0o600), fcntl.LOCK_SH)
            ownership.defend(self._quorum, lambda: all(map(self._has_key_at_primary, self._maps)), self._warn)
        except (NotOwner, DiskError) as error:
            cause = self._explain(error)
            self._warn(f"cannot renew the quorum disk: {cause}; Pacemaker will stop the resources of this node")
        finally:
            os._exit(1)

    def _read_state(self) -> State:
        pid, key, *nexuses = self._state.read_text().split()
        return State(int(pid), int(key, 16), nexuses)

    def _save_registered(self, disks: list[LinuxDisk]) -> None:
        with self._state.open("a") as state:
            state.writelines(f"{disk.nexus}\n" for disk in disks)


def main() -> ExitStatus:
    """Run the action that the first argument names."""
    return Quorum(os.environ).run(" ".join(sys.argv[1:]))


if __name__ == "__main__":
    sys.exit(main())
