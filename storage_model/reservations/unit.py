"""The reservation of a logical unit: SCSI-2 RESERVE (SPC-2 5.5.1, 7.21, 7.18) or persistent (SPC-4 5.13).

Both kinds belong to an I_T nexus. Another session of the same host is the holder only if it uses the same initiator
port and target port. The two kinds are mutually exclusive, so one object manages both.
"""

from collections.abc import Callable
from enum import Enum

from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation

type VoidTest = Callable[[PersistentReservation, ITNexus], bool]
"""A function that returns True if the persistent reservation of a state must not exclude a nexus."""


class Exclusion(Enum):
    """The access that a reservation denies to a nexus."""

    NOTHING = "nothing"
    WRITING = "writing"
    ACCESS = "reading and writing"
    EVERYTHING = "all but what SPC-2 table 10 exempts"


class Reservation:
    """The current SCSI-2 and persistent reservation state of one logical unit.

    ``holder`` is the nexus with a local SCSI-2 reservation, or None. ``persistent`` is the committed persistent state.

    ``in_doubt`` is a proposed next state, which the peer array may already have committed. While it is set, a nexus has
    access only if both ``persistent`` and ``in_doubt`` allow it. During a change of holder, this blocks both the old
    and the new holder.

    ``is_reserved`` is True if ``holder``, ``persistent`` or ``in_doubt`` has a reservation. The data path checks only
    this flag.

    ``quorum_owner`` is the initiator name of the host that owns the LU as a quorum disk at this array, or None. Another
    host's SCSI-2 reservation does not exclude it, because a challenger holds one before the arrays have decided.
    """

    __slots__ = ("holder", "in_doubt", "is_reserved", "persistent", "quorum_owner")

    def __init__(self) -> None:
        self.holder: ITNexus | None = None
        self.persistent = PersistentReservation()
        self.in_doubt: PersistentReservation | None = None
        self.is_reserved = False
        self.quorum_owner: str | None = None

    def conflicts(self, nexus: ITNexus) -> bool:
        """Return True if another nexus holds a local SCSI-2 reservation. The command table lists exempt commands."""
        if self.holder is None or self.holder == nexus:
            return False
        return nexus.initiator_name != self.quorum_owner or self.holder.initiator_name == self.quorum_owner

    @property
    def scsi2_holder(self) -> ITNexus | None:
        """The holder of a SCSI-2 reservation, local or replicated for an active/active pair, or None."""
        return self.holder or self.persistent.scsi2_holder

    def exclusion_for(self, nexus: ITNexus, is_void: VoidTest | None = None) -> Exclusion:
        """Return the access that the current reservation, of either kind, denies to ``nexus``."""
        if self.conflicts(nexus):
            return Exclusion.EVERYTHING
        committed = _exclusion_for(self.persistent, nexus, is_void)
        if self.in_doubt is None or committed is Exclusion.ACCESS:
            return committed
        in_doubt = _exclusion_for(self.in_doubt, nexus, is_void)
        return committed if in_doubt is Exclusion.NOTHING else in_doubt

    def reserve(self, nexus: ITNexus) -> bool:
        """Execute SCSI-2 RESERVE. Return False for RESERVATION CONFLICT. The holder may repeat it (SPC-2 7.21.2).

        If registrations exist, the command has no effect. It then succeeds for a nexus to which the persistent
        reservation grants access, and conflicts for any other (SPC-4 5.13.3; SPC-2 5.5.1).
        """
        if self._has_registrations:
            return self._grants_access(nexus)
        if self.conflicts(nexus):
            return False
        self._set_holder(nexus)
        return True

    def release_conflicts(self, nexus: ITNexus) -> bool:
        """Return True if a SCSI-2 RELEASE from ``nexus`` must fail with RESERVATION CONFLICT (SPC-4 5.13.3).

        It fails if the LU has persistent registrations, unless a persistent reservation grants access to ``nexus``.
        """
        return self._has_registrations and not self._grants_access(nexus)

    @property
    def is_in_use(self) -> bool:
        """True if the LU is reserved or has registrations."""
        return self.is_reserved or self._has_registrations

    @property
    def _has_registrations(self) -> bool:
        return bool(self.persistent.registrations or (self.in_doubt and self.in_doubt.registrations))

    def _grants_access(self, nexus: ITNexus) -> bool:
        return self.persistent.grants_access(nexus) and (self.in_doubt is None or self.in_doubt.grants_access(nexus))

    def release(self, nexus: ITNexus) -> bool:
        """Execute SCSI-2 RELEASE. Return True if ``nexus`` was the holder; otherwise it is a no-op (SPC-2 7.18.2)."""
        if self.holder != nexus or self.holder is None:
            return False
        self._set_holder(None)
        return True

    def drop(self, nexus: ITNexus) -> bool:
        """Release the SCSI-2 reservation of ``nexus`` without a RELEASE command. Return True if it was the holder.

        Used when the nexus is lost or its claim to a quorum volume fails. Persistent reservations are not affected
        (SPC-4 5.13.1).
        """
        return self.release(nexus)

    def clear(self) -> None:
        """Clear the SCSI-2 reservation on a reset (SPC-2 5.5.1). Persistent reservations are not affected."""
        self._set_holder(None)

    def apply(self, persistent: PersistentReservation, in_doubt: PersistentReservation | None = None) -> None:
        """Set the committed and the in-doubt persistent state, after PERSISTENT RESERVE OUT or a restart."""
        assert self.holder is None or not persistent.registrations, "a SCSI-2 reservation excludes registrations"
        self.persistent = persistent
        self.in_doubt = in_doubt
        self._set_holder(self.holder)

    def _set_holder(self, nexus: ITNexus | None) -> None:
        self.holder = nexus
        states = (self.persistent, self.in_doubt)
        self.is_reserved = nexus is not None or any(each and (each.reservation_type or each.holder) for each in states)


def _exclusion_for(state: PersistentReservation, nexus: ITNexus, is_void: VoidTest | None) -> Exclusion:
    kind = state.reservation_type
    if kind is None and state.holder not in (None, nexus):
        return Exclusion.EVERYTHING
    if kind is None or state.grants_access(nexus) or (is_void is not None and is_void(state, nexus)):
        return Exclusion.NOTHING
    return Exclusion.ACCESS if kind.is_exclusive_access else Exclusion.WRITING
