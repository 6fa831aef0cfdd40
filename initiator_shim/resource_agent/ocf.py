"""The part that both resource agents share: their parameters, actions and results (OCF Resource Agent API 1.1). [IO]"""

import fcntl
import sys
import syslog
from abc import ABC, abstractmethod
from collections.abc import Mapping
from enum import IntEnum
from functools import cached_property
from pathlib import Path

from initiator_shim.resource_agent import linux, ownership
from initiator_shim.resource_agent.linux import LinuxDisk
from initiator_shim.resource_agent.ownership import DiskError, NoSession, NotOwner


class ExitStatus(IntEnum):
    """The OCF exit statuses that the agents use."""

    SUCCESS = 0
    ERR_GENERIC = 1
    ERR_UNIMPLEMENTED = 3
    ERR_CONFIGURED = 6
    NOT_RUNNING = 7


class Agent(ABC):
    """A resource on one quorum disk, from the environment of an action. It is started while its state file exists.

    ``kind`` is the name of the agent, and of its metadata file. Actions raise NotOwner, DiskError or OSError.
    """

    def __init__(self, kind: str, environment: Mapping[str, str]) -> None:
        self._kind = kind
        self._lun = environment.get("OCF_RESKEY_lun", "")
        self._shim = environment.get("OCF_RESKEY_shim", "127.0.0.1:3261")
        self._name = environment.get("OCF_RESOURCE_INSTANCE", kind)
        self._state = Path(environment.get("HA_RSCTMP", "/run"), f"pairvol-{self._name}.state")
        self._disk_lock = self._state.parent / f"pairvol-{self._shim}-lun-{self._lun}.lock"
        """The file that the process which renews this quorum disk keeps locked."""

    def run(self, action: str) -> ExitStatus:
        """Run the named action, and print the reason if it fails."""
        actions = {
            "start": self.start,
            "stop": self.stop,
            "monitor": self.monitor,
            "validate-all": self.validate,
            "meta-data": self._print_metadata,
        }
        if action not in actions:
            return fail(ExitStatus.ERR_UNIMPLEMENTED, f"give one of the actions {', '.join(actions)}")

        try:
            return actions[action]()
        except (NotOwner, DiskError, OSError) as error:
            return fail(ExitStatus.ERR_GENERIC, self._explain(error))

    @abstractmethod
    def start(self) -> ExitStatus: ...

    @abstractmethod
    def stop(self) -> ExitStatus: ...

    @abstractmethod
    def monitor(self) -> ExitStatus: ...

    def validate(self) -> ExitStatus:
        """Check the parameters. The disks may be absent, because this node need not be logged in yet."""
        if not self._lun.isdecimal():
            return fail(ExitStatus.ERR_CONFIGURED, "set lun to the quorum disk's LUN; see pairvol status")
        return ExitStatus.SUCCESS

    def _print_metadata(self) -> ExitStatus:
        sys.stdout.write(Path(__file__).with_name(f"{self._kind}.xml").read_text())
        return ExitStatus.SUCCESS

    @cached_property
    def _quorum(self) -> LinuxDisk:
        return linux.find_disk(self._shim, self._lun)

    def _release(self) -> None:
        try:
            ownership.release(self._quorum)
        except DiskError as error:
            self._warn(f"cannot release the quorum disk: {self._explain(error)}; the next node will challenge it")

    def _explain(self, error: Exception) -> str:
        """Return the message of ``error``. Advice comes first, because Pacemaker truncates a long exit reason."""
        if not isinstance(error, NoSession):
            return str(error)
        if linux.is_listening(self._shim):
            return f"this site's array is down, or the login is missing; see pairvol health ({error})"
        return (
            f"no shim is listening; check its array and pairvol-shim.service, which pairvol host add sets up ({error})"
        )

    def _warn(self, text: str) -> None:
        syslog.openlog("pairvol-quorum", facility=syslog.LOG_DAEMON)
        syslog.syslog(syslog.LOG_WARNING, f"resource {self._name}: {text}")


def is_defended(file: Path) -> bool:
    """Return True if a process that renews a quorum disk holds the lock of ``file``."""
    try:
        with file.open() as state:
            fcntl.flock(state, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        pass
    return False


def fail(status: ExitStatus, reason: str) -> ExitStatus:
    """Print ``reason`` for ``crm_mon``, and return ``status``."""
    sys.stderr.write(f"ocf-exit-reason:{reason}\n")
    return status
