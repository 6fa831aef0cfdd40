"""Replication of logical unit state, so that a pair behaves as one LU at two arrays (SAM-5 4.7). [C]

This covers MODE SELECT, START STOP UNIT and resets. If two changes cross on the link, the P-VOL's array decides the
result. While disconnected, each array applies changes alone. On reconnection the P-VOL's parameters win, unless its
array has restarted and still has the defaults. A restart of both arrays restores the defaults, as a restart does for an
unpaired LU (SPC-4 7.5.1).
"""

from asyncio import Lock, create_task
from contextlib import suppress
from typing import Protocol

from storage_model.pair.states import PairRole
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.protocol.unit_frames import UnitChange, UnitParameters, UnitState
from storage_model.standards.scsi_sense import AscAscq
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica
from target.runtime.background_tasks import BackgroundTasks, WaitWithTimeout


class SharedUnit(Protocol):
    """The local logical unit, to which the peer's changes are applied."""

    def parameters(self) -> UnitParameters:
        """Return all current mode pages and the started state."""
        ...

    def set_parameters(self, parameters: UnitParameters, *, notify_hosts: bool) -> None:
        """Set the LU's mode pages and its started or stopped state from ``parameters``.

        If ``notify_hosts`` is True, a changed mode page raises a unit attention for every nexus (SPC-4 6.9).
        """
        ...

    async def reset(self, condition: AscAscq) -> None:
        """Reset the LU with the unit attention ``condition``, and wait until its commands have ended."""
        ...


class LuSync:
    """Replication of one pair's mode pages, started state and resets."""

    def __init__(
        self, replica: Replica, unit: SharedUnit, tasks: BackgroundTasks, wait_for: WaitWithTimeout[int]
    ) -> None:
        self._replica = replica
        self._tasks = tasks
        self._wait_for = wait_for
        self._unit = unit
        self.is_current = False
        """True once a host or the peer has set the LU's mode pages or started state since the array started.

        After a reconnection, such values win over startup defaults. False in SMPL.
        """
        self._peer_state: UnitState | None = None
        """The mode pages and started state that the peer has sent, held until the local handshake has finished."""
        self._send_lock = Lock()
        self._receive_lock = Lock()
        """The lock that makes the peer's LU changes apply one at a time, in order of arrival."""

    async def replicate(self, change: UnitChange) -> None:
        """Send a host's MODE SELECT, START STOP UNIT or reset to the peer, and wait until the peer has applied it.

        The wait is limited to the commit timeout. For a quorum volume there is no wait, and a reset replicates only the
        resulting parameters. Hosts at both sites reset that LU just before they race to RESERVE it, and one site's
        reset must not abort the other's commands, clear its reservation or replace its GOOD status.
        """
        replica = self._replica
        if replica.role is PairRole.SMPL:
            return

        self.is_current = True  # after a reconnection, these parameters win over the peer's startup defaults
        if not replica.is_connected:
            return

        if replica.identity.is_quorum and change.reset is not None:
            change = UnitChange(self._unit.parameters())
        task = create_task(self._send_change(change))
        self._tasks.add(task)

        if not replica.identity.is_quorum:
            with suppress(TimeoutError):
                await self._wait_for(task, COMMIT_TIMEOUT_SECONDS)

    async def _send_change(self, change: UnitChange) -> int:
        """Send a mode page change, start, stop or reset to the peer, and wait for the reply.

        Changes are sent one at a time, so that they do not fill the link. The return value, 0, has no meaning.
        """
        replica = self._replica
        async with self._send_lock:
            if replica.peer.pair is None or not replica.is_connected:
                return 0

            if replica.role is PairRole.P_VOL:
                change = UnitChange(self._unit.parameters(), change.reset)
            with suppress(LinkDown):  # the next handshake reconciles the parameters
                await replica.link.request(
                    Frame(FrameType.UNIT_CHANGE, replica.peer.pair.ldev, payload=change.encode())
                )
        return 0

    async def handle_change(self, change: UnitChange) -> None:
        """Apply a mode page change, start, stop or reset from the peer to the local LU."""
        async with self._receive_lock:
            if self._replica.role is not PairRole.SMPL:
                self._reconcile()  # a held state is older, and would undo the change after the local handshake
                if change.reset is not None:
                    await self._unit.reset(change.reset)
                self._apply(change.parameters)
                if self._replica.role is PairRole.P_VOL:
                    self._send_state()  # the peer's change may have crossed a local one

    # Reconnection and epoch changes

    def on_connected(self) -> None:
        """Send the LU's mode pages and started state to the peer after the handshake.

        If the peer's values have already arrived, decide which array's values apply.
        """
        self._send_state()
        self._reconcile()

    def on_disconnected(self) -> None:
        """Discard the values received from the peer, which sends them again after the next handshake."""
        self._peer_state = None

    def on_epoch_applied(self) -> None:
        """After a pair change, exchange the LU's mode pages and started state with the peer if the pair is new.

        If the pair was deleted, discard the values received from the peer.
        """
        if self._replica.role is PairRole.SMPL:
            self.is_current = False
            self._peer_state = None
        elif not self.is_current:
            self.on_connected()

    async def handle_state(self, frame: Frame) -> None:
        """Store the mode pages and started state from the peer's UNIT_STATE frame. Raises RemoteProtocolError.

        If the pair is connected, also decide which array's values apply.
        """
        state = UnitState.decode(frame.payload)
        async with self._receive_lock:
            self._peer_state = state
            if self._replica.is_connected:
                self._reconcile()

    def _send_state(self) -> None:
        replica = self._replica
        if replica.is_connected and replica.peer.pair is not None and replica.role is not PairRole.SMPL:
            payload = UnitState(self._unit.parameters(), self.is_current).encode()
            replica.link.send(Frame(FrameType.UNIT_STATE, replica.peer.pair.ldev, payload=payload))

    def _reconcile(self) -> None:
        """Decide whether the local or the peer's mode pages and started state apply, and set them on the local LU.

        Values that were set since an array started win over startup defaults. In a tie, the P-VOL's values win.
        """
        peer_state = self._peer_state
        replica = self._replica
        if peer_state is None or replica.role is PairRole.SMPL:
            return

        if peer_state.is_current is self.is_current:
            peer_wins = replica.role is PairRole.S_VOL
        else:
            peer_wins = peer_state.is_current

        self._peer_state = None
        self._apply(peer_state.parameters if peer_wins else UnitParameters())

    def _apply(self, parameters: UnitParameters) -> None:
        """Set the local LU's mode pages and started state, with a unit attention if a mode page changes.

        A quorum volume gets no unit attention, because that could make a host's RESERVE fail.
        """
        self._unit.set_parameters(parameters, notify_hosts=not self._replica.identity.is_quorum)
        self.is_current = True
