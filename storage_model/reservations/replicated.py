"""The replicated reservation state of a pair, changed by numbered updates with two-phase commit.

The array that serialises the pair's changes turns a request into an update and prepares it durably. While the update is
in doubt, that array admits only nexuses that both the old and the new state admit. The peer's durable vote commits the
update, so the peer is never in doubt. A prepared update is aborted only after the peer has confirmed that it will not
vote for it. The two arrays therefore never grant contradictory access, even if messages are lost.
"""

from dataclasses import dataclass, field, replace

from storage_model.formats import Stored, Uint32, required
from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation
from storage_model.standards.scsi_sense import AscAscq

SECOND_ARRAY_PORT_OFFSET = 0x8000
"""Offset added to the relative target ports of the array with the higher serial number.

Local port numbers are below this value, so the ports of the two arrays are distinct in the replicated state.
"""


def target_port_offset(serial: str, other_serial: str) -> int:
    """Return the offset of the relative target ports of array ``serial`` in the replicated state."""
    return 0 if serial < other_serial else SECOND_ARRAY_PORT_OFFSET


class ReservationUpdate(Stored, frozen=True):
    """The reservation state after a change. ``epoch`` is the pair epoch at that time; ``number`` counts the changes."""

    epoch: Uint32 = required(0)
    number: Uint32 = required(0)
    state: PersistentReservation = required(PersistentReservation())

    @property
    def version(self) -> tuple[int, int]:
        """The sort key of updates, (epoch, number). A later update sorts higher, even after a forced takeover."""
        return self.epoch, self.number


class ReservationEffects(Stored, frozen=True):
    """The side effects of an update: unit attentions, and the nexuses whose commands PREEMPT AND ABORT aborts.

    ``requester`` and ``tag`` identify the requesting command, which is never aborted.
    """

    requester: ITNexus
    tag: int
    attentions: tuple[tuple[ITNexus, AscAscq], ...] = required(())
    aborts: frozenset[ITNexus] = required(frozenset())


class ReservationProposal(Stored, frozen=True):
    """A prepared update with its side effects. ``previous_version`` is the version of the update that it follows."""

    update: ReservationUpdate
    previous_version: tuple[int, int]
    effects: ReservationEffects


@dataclass(frozen=True, slots=True)
class ReservationRecord:
    """The durable reservation record of one array: the committed update and the one that is in doubt, if any."""

    committed: ReservationUpdate = field(default_factory=ReservationUpdate)
    prepared: ReservationProposal | None = None

    @property
    def is_in_use(self) -> bool:
        """True if the committed or the prepared state has a registration or a SCSI-2 reservation."""
        return any(update.state.is_in_use for update in self.updates)

    @property
    def updates(self) -> tuple[ReservationUpdate, ...]:
        """The prepared update, if any, followed by the committed update."""
        return (self.committed,) if self.prepared is None else (self.prepared.update, self.committed)

    @property
    def scsi2_reserve_update(self) -> ReservationUpdate | None:
        """The newest update in which a host holds a SCSI-2 reservation, or None if there is no such update.

        The prepared (in-doubt) update is examined first, then the committed one.
        """
        return next((update for update in self.updates if update.state.scsi2_holder is not None), None)


def translate_ports(state: PersistentReservation, port_offset: int) -> PersistentReservation:
    """Return ``state`` with its target port numbers converted between the replicated and the local numbering.

    The replicated state adds an offset to one array's port numbers, so that both arrays' ports are distinct.
    ``port_offset`` is this array's offset. In the local numbering, the peer's ports are above 8000h. The same call
    converts in either direction.
    """
    if not port_offset:
        return state

    return replace(
        state,
        registrations={
            translate_nexus(nexus, port_offset): registration for nexus, registration in state.registrations.items()
        },
        holder=None if state.holder is None else translate_nexus(state.holder, port_offset),
    )


def translate_nexus(nexus: ITNexus, port_offset: int) -> ITNexus:
    """Return ``nexus`` with its target port number converted between the replicated and the local numbering."""
    return replace(nexus, target_port=nexus.target_port ^ port_offset)


def infer_unit_attentions(
    old: PersistentReservation, new: PersistentReservation
) -> tuple[tuple[tuple[ITNexus, AscAscq], ...], frozenset[ITNexus]]:
    """Work out which hosts to notify when an array missed reservation updates and jumps from ``old`` to ``new``.

    Returns the unit attentions to establish, and the nexuses that lost their registration or SCSI-2 reservation.
    """
    lost = frozenset(old.registrations.keys() - new.registrations.keys())
    attentions = [(nexus, AscAscq.REGISTRATIONS_PREEMPTED) for nexus in lost]

    if old.scsi2_holder not in (None, new.scsi2_holder):
        lost |= {old.scsi2_holder}
        attentions.append((old.scsi2_holder, AscAscq.RESERVATIONS_PREEMPTED))

    if old.reservation_type not in (None, new.reservation_type):
        remaining = old.registrations.keys() & new.registrations.keys()
        attentions += [(nexus, AscAscq.RESERVATIONS_RELEASED) for nexus in remaining if not new.is_holder(nexus)]
    return tuple(attentions), lost
