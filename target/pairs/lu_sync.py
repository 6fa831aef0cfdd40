"""A pair is one logical unit at two arrays: what a host does to it at either is done at both (SAM-5 4.7). [C]

That is MODE SELECT, START STOP UNIT and resets. Where two changes cross, the array with the P-VOL says what holds.
While the arrays cannot reach each other each goes on alone; then the P-VOL's parameters hold. Only where its array has
been restarted meanwhile, and so has the defaults, the other one's do. A restart of both leaves the defaults, as that of
one array does for a unit without a pair (SPC-4 7.5.1).
"""

from asyncio import Lock, create_task
from contextlib import suppress
from typing import Protocol

from storage_model.pair.states import PairRole
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.protocol.unit_frames import UnitChange, UnitParameters, UnitState
from storage_model.standards.scsi_sense import AscAscq
from target.link.interface import LinkDown
from target.remote_copy.replica import Replica
from target.runtime.background_tasks import BackgroundTasks, WaitWithTimeout


class SharedUnit(Protocol):
    """The logical unit of the local half, for what is done to it at the other array."""

    def parameters(self) -> UnitParameters:
        """All of them, as they are."""
        ...

    def set_parameters(self, parameters: UnitParameters, *, tell: bool) -> None:
        """Take over those that differ; ``tell``: every nexus hears of it (SPC-4 6.9)."""
        ...

    async def reset(self, condition: AscAscq) -> None:
        """Returns when its commands have ended."""
        ...


class LuSync:
    """Does nothing before :meth:`attach`."""

    def __init__(self, replica: Replica, tasks: BackgroundTasks, within: WaitWithTimeout[int]) -> None:
        self._replica = replica
        self._tasks = tasks
        self._wait_for = within
        self._unit: SharedUnit | None = None
        self.is_current = False
        """See :class:`UnitState`; without a pair nothing is."""
        self._peer_state: UnitState | None = None
        """By the other array, before the halves have met here."""
        self._send_lock = Lock()
        self._receive_lock = Lock()
        """Changes of the other array take effect one by one, as they have come."""

    def attach(self, unit: SharedUnit) -> None:
        """Before hosts are served."""
        self._unit = unit

    async def replicate(self, change: UnitChange) -> None:
        """A host has made it here: returns when it is made at the other array, too, or that takes too long.

        Of a quorum volume nobody waits, and a reset stays here but for the parameters: it comes right before a RESERVE,
        in a race of both sites, and neither may lose its commands, its reservation or its GOOD by the other's.
        """
        replica = self._replica
        if self._unit is None or replica.role is PairRole.SMPL:
            return
        self.is_current = True
        if not replica.is_connected:
            return
        if replica.identity.is_quorum and change.reset is not None:
            change = UnitChange(self._unit.parameters())
        task = create_task(self._send_change(self._unit, change))
        self._tasks.add(task)
        if not replica.identity.is_quorum:
            with suppress(TimeoutError):
                await self._wait_for(task, COMMIT_TIMEOUT_SECONDS)

    async def _send_change(self, unit: SharedUnit, change: UnitChange) -> int:
        """One at a time: what waits here does not crowd the link."""
        replica = self._replica
        async with self._send_lock:
            if replica.peer.pair is None or not replica.is_connected:
                return 0
            if replica.role is PairRole.P_VOL:
                change = UnitChange(unit.parameters(), change.reset)
            with suppress(LinkDown):  # what holds then is found out when they meet again
                await replica.link.request(
                    Frame(FrameType.UNIT_CHANGE, replica.peer.pair.ldev, payload=change.encode())
                )
        return 0

    async def handle_change(self, frame: Frame) -> Frame:
        """A host has made a change at the other array. Raises RemoteProtocolError."""
        change = UnitChange.decode(frame.payload)
        async with self._receive_lock:
            if self._unit is not None and self._replica.role is not PairRole.SMPL:
                if change.reset is not None:
                    await self._unit.reset(change.reset)
                self._apply(self._unit, change.parameters)
                if self._replica.role is PairRole.P_VOL:
                    self._send_state()  # it may have crossed a change made here
        return Frame(FrameType.ANSWER)

    # ------------------------------------------------------------------------------------------------- the halves meet

    def on_connected(self) -> None:
        """The halves agree about the pair, and are connected, as far as this one knows."""
        self._send_state()
        self._reconcile()

    def on_epoch_applied(self) -> None:
        """An epoch was entered: there may be a pair now, or none any more."""
        if self._replica.role is PairRole.SMPL:
            self.is_current, self._peer_state = False, None
        elif not self.is_current:
            self.on_connected()

    async def handle_state(self, frame: Frame) -> None:
        """The other array's parameters. Raises RemoteProtocolError."""
        state = UnitState.decode(frame.payload)
        async with self._receive_lock:
            self._peer_state = state
            if self._replica.is_connected:
                self._reconcile()

    def _send_state(self) -> None:
        replica = self._replica
        if (
            self._unit is not None
            and replica.is_connected
            and replica.peer.pair is not None
            and replica.role is not PairRole.SMPL
        ):
            payload = UnitState(self._unit.parameters(), self.is_current).encode()
            replica.link.send(Frame(FrameType.UNIT_STATE, replica.peer.pair.ldev, payload=payload))

    def _reconcile(self) -> None:
        """Where one array has been restarted the other one's hold, else the P-VOL's."""
        theirs, replica = self._peer_state, self._replica
        if theirs is None or self._unit is None or replica.role is PairRole.SMPL:
            return
        theirs_hold = replica.role is PairRole.S_VOL if theirs.is_current is self.is_current else theirs.is_current
        self._peer_state = None
        self._apply(self._unit, theirs.parameters if theirs_hold else UnitParameters())

    def _apply(self, unit: SharedUnit, parameters: UnitParameters) -> None:
        """A unit attention could come in the place of GOOD for a RESERVE of a quorum volume (``Replica.put``)."""
        unit.set_parameters(parameters, tell=not self._replica.identity.is_quorum)
        self.is_current = True
