"""Who holds a logical unit: by SCSI-2 RESERVE (SPC-2 5.5.1, 7.21, 7.18), or by a persistent reservation (SPC-4 5.13).

Either belongs to an I_T nexus, so a second session of the same initiator port through the same target port is the
holder, and another session of the same host is not. The two exclude one another, so one object answers for both.
"""

from enum import Enum

from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation


class Exclusion(Enum):
    """What a reservation keeps a nexus from."""

    NOTHING = "nothing"
    WRITING = "writing"
    ACCESS = "reading and writing"
    EVERYTHING = "all but what SPC-2 table 10 exempts"


class Reservation:
    """``holder`` by RESERVE, None while there is none; ``persistent`` the registrations and what they hold.

    ``in_doubt``: what the other array of a pair may have put into force in the place of ``persistent``. Then only those
    are let in whom both let in, so that of an old holder and a new one neither is. ``held`` is True while anything
    reserves the unit: all that the data path looks at.
    """

    __slots__ = ("holder", "in_doubt", "is_reserved", "persistent")

    def __init__(self) -> None:
        self.holder: ITNexus | None = None
        self.persistent = PersistentReservation()
        self.in_doubt: PersistentReservation | None = None
        self.is_reserved = False

    def conflicts(self, nexus: ITNexus) -> bool:
        """Whether another nexus holds the unit by RESERVE. Whether a command minds is the command table's business."""
        return self.holder is not None and self.holder != nexus

    @property
    def scsi2_holder(self) -> ITNexus | None:
        """Who holds the unit by RESERVE: this one, or a stretched pair at whichever array."""
        return self.holder or self.persistent.scsi2_holder

    def exclusion_for(self, nexus: ITNexus) -> Exclusion:
        """What the reservation, of whichever kind, keeps ``nexus`` from."""
        if self.conflicts(nexus):
            return Exclusion.EVERYTHING
        certain = _exclusion_for(self.persistent, nexus)
        if self.in_doubt is None or certain is Exclusion.ACCESS:
            return certain
        doubtful = _exclusion_for(self.in_doubt, nexus)
        return certain if doubtful is Exclusion.NOTHING else doubtful

    def reserve(self, nexus: ITNexus) -> bool:
        """RESERVE: false for RESERVATION CONFLICT. The holder may repeat it (SPC-2 7.21.2).

        While anybody is registered it reserves nothing: it has no effect by whom the persistent reservation takes in,
        and conflicts by anybody else (SPC-4 5.13.3; SPC-2 5.5.1).
        """
        if self._has_registrations:
            return self._grants_access(nexus)
        if self.conflicts(nexus):
            return False
        self._set_holder(nexus)
        return True

    def release_conflicts(self, nexus: ITNexus) -> bool:
        """RELEASE while anybody is registered: as :meth:`reserve`."""
        return self._has_registrations and not self._grants_access(nexus)

    @property
    def is_in_use(self) -> bool:
        """True if anybody holds the unit, or is registered with it."""
        return self.is_reserved or self._has_registrations

    @property
    def _has_registrations(self) -> bool:
        return bool(self.persistent.registrations or (self.in_doubt and self.in_doubt.registrations))

    def _grants_access(self, nexus: ITNexus) -> bool:
        return self.persistent.grants_access(nexus) and (self.in_doubt is None or self.in_doubt.grants_access(nexus))

    def release(self, nexus: ITNexus) -> bool:
        """RELEASE: true when ``nexus`` held the unit. By another it is no error and does nothing (SPC-2 7.18.2)."""
        if self.holder != nexus or self.holder is None:
            return False
        self._set_holder(None)
        return True

    def drop(self, nexus: ITNexus) -> bool:
        """Give back what ``nexus`` holds by RESERVE, because it was lost or lost an arbitration; true when it did.

        Persistent reservations stay (SPC-4 5.13.1).
        """
        return self.release(nexus)

    def clear(self) -> None:
        """A reset: nobody holds the unit by RESERVE any more (SPC-2 5.5.1). Persistent reservations stay."""
        self._set_holder(None)

    def apply(self, persistent: PersistentReservation, doubtful: PersistentReservation | None = None) -> None:
        """The outcome of a PERSISTENT RESERVE OUT, or what was kept over a restart."""
        assert self.holder is None or not persistent.registrations, "a unit is reserved in one way at a time"
        self.persistent, self.in_doubt = persistent, doubtful
        self._set_holder(self.holder)

    def _set_holder(self, nexus: ITNexus | None) -> None:
        self.holder = nexus
        states = (self.persistent, self.in_doubt)
        self.is_reserved = nexus is not None or any(each and (each.reservation_type or each.holder) for each in states)


def _exclusion_for(state: PersistentReservation, nexus: ITNexus) -> Exclusion:
    kind = state.reservation_type
    if kind is None and state.holder not in (None, nexus):
        return Exclusion.EVERYTHING
    if kind is None or state.grants_access(nexus):
        return Exclusion.NOTHING
    return Exclusion.ACCESS if kind.is_exclusive_access else Exclusion.WRITING
