"""An array of an active/active pair or group that operators change or stop, and whose state directory may fail.

One pass of ``ForcedTakeover`` is one atomic input that carries the contents of the witness.
"""

from asyncio import Task, sleep
from contextlib import suppress
from dataclasses import replace
from typing import Any

from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import FenceLevel, PairRole
from storage_model.site_names import SiteNames
from storage_model.volume import MediumFailure
from target.replication.control.control import PairControl
from target.replication.data_path.host_access import ACCESS_TABLE, Verdict, classify_access
from target.replication.failover.forced_takeover import ForcedTakeover
from target.replication.failover.handover_queue import HandoverQueue
from target.replication.failover.self_fencing import SelfFencing
from target.replication.replica.replica import Replica
from target.runtime.state_watchdog import StateWatchdog
from tests.campaigns.model_check.active_active_array import ActiveActiveArray, Kind
from tests.campaigns.model_check.array_machine import ArrayMachine, DiskImage, Output, View
from tests.campaigns.model_check.scope import volume_id

WITNESS_ENTRY = -3
"""Value of ``Output.to`` for a register that was set during an exchange. ``data`` is its value."""
HANG_UP = -4
"""Value of ``Output.to`` if the array has closed the link. ``what`` is its site."""


class _PassEnded(Exception):
    """Raised to end a polling loop after one pass."""


async def _end_pass(seconds: float) -> None:
    raise _PassEnded


class WitnessSnapshot:
    """The registers of the witness at one instant, with immediate replies."""

    is_configured = True

    def __init__(self, array: ArrayMachine, registers: dict[str, str]) -> None:
        self._array = array
        self._registers = registers

    async def read(self, register: str) -> str | None:
        return self._registers.get(register, "")

    async def set_if_absent(self, register: str, value: str) -> str | None:
        if register not in self._registers:
            self._array.outputs.append(Output(WITNESS_ENTRY, register, value.encode()))
        return self._registers.setdefault(register, value)

    create = set_if_absent

    async def exchange(self) -> None:
        """Run one pass of the array's ``ForcedTakeover``."""
        await ForcedTakeover(self._array.groups[0].replicas, self, _end_pass).exchange()


async def _read_nothing(register: str) -> None:
    raise AssertionError("without a clock, the state directory is never slow")


class OperatedArray(ActiveActiveArray):
    """An array whose volumes have WWIDs, and which exchanges forced operations through the witness."""

    def __init__(self, site: int, image: DiskImage, hosts: tuple[int, ...], kind: Kind) -> None:
        self.saves_fail = image.saves_fail
        self.stopping: Task[None] | None = None
        controls: dict[str, PairControl] = {}
        self.fencing = SelfFencing(
            StateWatchdog(), self._probe, self, controls, SiteNames(), self._while_isolated, _read_nothing
        )
        super().__init__(site, image, hosts, kind)
        controls |= {name: member.control for name, member in self.members.items()}

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        return replace(super().identity(name, lun, fence), volume_id=volume_id(lun, self.site))

    # ----------------------------------------------------------------------------------------------------------- inputs

    def stop(self) -> None:
        """Begin a planned stop, as on SIGTERM."""
        self.stopping = self._spawn(HandoverQueue(self.groups[:1]).run())

    def retry_resync(self) -> None:
        """Start an automatic resync, as the retry loop does that ``timeless`` disables."""
        self.groups[0].start_auto_resync()

    def fail_saves(self) -> None:
        """Make every write to the state directory fail, including the pending one, until :meth:`repair`."""
        self.saves_fail = True

    def repair(self) -> None:
        """Repair the state directory, and let the array end its isolation."""
        self.saves_fail = False
        self.sessions.append(self._spawn(self._recover()))

    async def _recover(self) -> None:
        with suppress(_PassEnded):
            await self.fencing.recover()

    def saved(self) -> None:
        """Complete or fail the pending metadata write."""
        assert self.pending_save is not None
        try:
            self.check_save()
        except MediumFailure as error:
            _, future = self.pending_save
            self.pending_save = None
            future.set_exception(error)
        else:
            super().saved()

    def exchange(self, *registers: tuple[str, str]) -> None:
        """Publish this array's forced operations at the witness, which holds ``registers``, and read the peer's."""
        self.sessions.append(self._spawn(WitnessSnapshot(self, dict(registers)).exchange()))

    # ------------------------------------------------------------------------------ interfaces used by the product code

    def check_save(self) -> None:
        if self.saves_fail:
            self.fencing._isolate("EIO")  # as the watchdog does, before the writer gets the error
            raise MediumFailure("EIO")

    def can_save(self) -> bool:
        return self.fencing.is_state_directory_usable

    def set_offline(self, reason: str) -> None:
        """Implement ``DisableableLink``. The world does not connect an isolated array."""
        if reason:
            self.outputs.append(Output(HANG_UP, str(self.site), b""))
            if self.link.is_up:
                self.link_lost()

    async def _probe(self) -> None:
        self.check_save()

    async def _while_isolated(self, seconds: float) -> None:
        await (sleep(0) if self.fencing.reason else _end_pass(seconds))

    # ------------------------------------------------------------------------------------------------- state inspection

    def image(self, *, with_pending: bool) -> DiskImage:
        return replace(super().image(with_pending=with_pending and not self.saves_fail), saves_fail=self.saves_fail)

    def roots(self) -> tuple[Any, ...]:
        return *super().roots(), self.fencing, self.stopping

    def view(self) -> View:
        view = super().view()
        replicas = [member.replica for member in self.members.values()]
        assert view.active_active is not None
        active_active = view.active_active._replace(
            wwids=tuple(replica.wwid for replica in replicas),
            serves=tuple(replica.wwid if _writes_alone(replica) else "" for replica in replicas),
            is_isolated=bool(self.fencing.reason),
            has_stopped=self.stopping is not None and self.stopping.done(),
        )
        return view._replace(active_active=active_active, losing=view.losing or active_active.is_isolated)


def _writes_alone(replica: Replica) -> bool:
    """Return True if the replica would acknowledge a host's write without the peer."""
    is_local = replica.role is not PairRole.S_VOL and replica.state not in MIRRORED_STATES
    return is_local and ACCESS_TABLE[classify_access(replica)].writes is Verdict.ALLOW
