"""The local effects of a reservation change on one logical unit: state, unit attentions and aborts. [C]"""

from asyncio import Event, Lock
from collections.abc import Collection, Iterable

from storage_model.nexus import ITNexus, normalise_name
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_persistent_reservation import TransportId
from storage_model.standards.scsi_sense import AscAscq
from target.scsi.unit.aborts import abort_for_sender
from target.scsi.unit.command_context import CommandServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.restriction import is_void, permits_request


class LocalReservations:
    """Access to the reservation of one LU at this array. Nexuses that belong to other arrays are ignored."""

    def __init__(self, server: CommandServer, lu: LogicalUnit) -> None:
        self._server = server
        self._lu = lu

    @property
    def lock(self) -> Lock:
        """The lock for every read-modify-write of the reservation, including SCSI-2 RESERVE."""
        return self._lu.aptpl.lock

    @property
    def is_reserved(self) -> bool:
        """True if a local SCSI-2 RESERVE holds the LU. Every PERSISTENT RESERVE OUT then conflicts (SPC-2 5.5.1)."""
        return self._lu.reservation.holder is not None

    def is_active(self, nexus: ITNexus) -> bool:
        """Return True if the nexus is logged in or has commands in flight."""
        return self._server.nexuses.is_logged_in(nexus) or bool(self._lu.tasks.find_by_nexus(nexus))

    def permits(self, request: PrOutRequest) -> bool:
        """Return False if a read-only or fenced host must not make the request. Raises CheckCondition."""
        return permits_request(self._server.nexuses, self._lu, request)

    def is_void(self, state: PersistentReservation, nexus: ITNexus) -> bool:
        """Return True if the reservation must not exclude ``nexus``, because a read-only or fenced host has left it."""
        return is_void(self._server.nexuses, self._lu, state, nexus)

    def find_isids(self, name: TransportId) -> list[bytes]:
        """Return the ISIDs of all attached or registered ports of the named initiator (SPC-4 7.6.4.6)."""
        lu = self._lu
        initiator_name = normalise_name(name.initiator_name)
        known = {*lu.unit_attentions.nexuses, *lu.reservation.persistent.registrations}
        return sorted({nexus.isid for nexus in known if nexus.initiator_name == initiator_name})

    def set_state(self, state: PersistentReservation, in_doubt: PersistentReservation | None) -> None:
        """Apply the replicated reservation state, together with the update that is in doubt, if any.

        If ``state`` has registrations, a local SCSI-2 reservation is cleared and its holder gets the unit attention
        RESERVATIONS PREEMPTED.
        """
        reservation = self._lu.reservation
        holder = reservation.holder
        if holder is not None and state.registrations:
            reservation.clear()
            self._lu.unit_attentions.establish(AscAscq.RESERVATIONS_PREEMPTED, only=holder)
        reservation.apply(state, in_doubt)

    def establish_attentions(self, attentions: Iterable[tuple[ITNexus, AscAscq]]) -> None:
        """Establish unit attentions for the given nexuses.

        A nexus that is not logged in is skipped. At its next login it gets POWER ON, RESET, OR BUS DEVICE RESET
        OCCURRED (6/29/00), which has the highest precedence and covers the missed conditions (SAM-5 5.14).
        """
        for nexus, condition in attentions:
            self._lu.unit_attentions.establish(condition, only=nexus)

    def abort(self, preempted: Collection[ITNexus], requester: ITNexus, tag: int) -> Event:
        """Abort the commands of the preempted nexuses and clear their PREVENT MEDIUM REMOVAL (SPC-4 5.13.11.2.6).

        The PREEMPT AND ABORT command itself (``requester``, ``tag``) is spared. The returned event is set when the
        aborted commands have ended. Dormant tasks are not awaited, because they will never start and may be waiting for
        the PREEMPT AND ABORT.
        """
        lu = self._lu
        lu.removal_preventers -= set(preempted)

        others = [task for task in lu.tasks.all() if (task.nexus, task.tag) != (requester, tag)]
        affected = [task for task in others if task.nexus in preempted]
        abort_for_sender(self._server.transports, lu, affected, preempted, requester)
        aborted = [task for task in others if task.is_aborted]  # includes tasks that were aborted earlier

        ended = Event()
        running = [task for task in aborted if not lu.tasks.is_dormant(task)]
        lu.tasks.call_when_ended(running, ended.set)
        return ended
