"""What a change of persistent reservations does at one unit of this array. [C]"""

from asyncio import Event, Lock
from collections.abc import Collection, Iterable

from storage_model.nexus import ITNexus, normalise_name
from storage_model.reservations.persistent import PersistentReservation
from storage_model.standards.scsi_persistent_reservation import TransportId
from storage_model.standards.scsi_sense import AscAscq
from target.scsi.unit.command_context import CommandServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task_set import abort


class LocalReservations:
    """Nexuses are those of this array; of others nothing is known here, and nothing happens."""

    def __init__(self, server: CommandServer, lu: LogicalUnit) -> None:
        self._server = server
        self._lu = lu

    @property
    def lock(self) -> Lock:
        """Held by whoever reads the reservation to change it, RESERVE included."""
        return self._lu.aptpl.lock

    @property
    def is_reserved(self) -> bool:
        """By RESERVE: then PERSISTENT RESERVE OUT conflicts, whoever it comes from (SPC-2 5.5.1)."""
        return self._lu.reservation.holder is not None

    def is_active(self, nexus: ITNexus) -> bool:
        """True while it is logged in, or has commands that have not ended."""
        return self._server.is_logged_in(nexus) or bool(self._lu.tasks.find_by_nexus(nexus))

    def find_isids(self, name: TransportId) -> list[bytes]:
        """All known ports of a device (SPC-4 7.6.4.6)."""
        lu, initiator_name = self._lu, normalise_name(name.initiator_name)
        known = {*lu.unit_attentions.nexuses, *lu.reservation.persistent.registrations}
        return sorted({nexus.isid for nexus in known if nexus.initiator_name == initiator_name})

    def set_state(self, state: PersistentReservation, doubtful: PersistentReservation | None) -> None:
        """Put the table of a pair into force. Where it has registrations, a RESERVE ends that should not have been."""
        reservation = self._lu.reservation
        holder = reservation.holder
        if holder is not None and state.registrations:
            reservation.clear()
            self._lu.unit_attentions.establish(AscAscq.RESERVATIONS_PREEMPTED, only=holder)
        reservation.apply(state, doubtful)

    def establish_attentions(self, attentions: Iterable[tuple[ITNexus, AscAscq]]) -> None:
        """A registered nexus that is not logged in now hears 29h/00h when it comes, which stands for what it missed: of
        the conditions of a nexus it has the highest precedence (SAM-5 5.14)."""
        for nexus, condition in attentions:
            self._lu.unit_attentions.establish(condition, only=nexus)

    def abort(self, preempted: Collection[ITNexus], requester: ITNexus, tag: int) -> Event:
        """SPC-4 5.13.11.2.6: the commands of the preempted, but the one that asks, and their prevention of removal.

        The event is set when they have ended. A command that still waits for older ones will not begin, and may be
        waiting for this very one: no need to wait.
        """
        lu = self._lu
        lu.removal_preventers -= set(preempted)
        others = [task for task in lu.tasks.all() if (task.nexus, task.tag) != (requester, tag)]
        abort([task for task in others if task.nexus in preempted])
        doomed = [task for task in others if task.is_aborted]  # somebody else may have aborted theirs before
        self._server.abort_in_transports(preempted, lu.lun)
        ended = Event()
        lu.tasks.call_when_ended([task for task in doomed if not lu.tasks.is_dormant(task)], ended.set)
        return ended
