"""The reservation conflict check of a logical unit, and the persistence of its reservations. [C]"""

import logging
from asyncio import Lock
from dataclasses import replace
from typing import Protocol

from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.unit import Exclusion, Reservation
from storage_model.shell import format_command
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_mode import ALL_PAGES
from target.scsi.unit.command_row import CommandRow, ReservationRule

log = logging.getLogger("pairvol.scsi")

MAX_LOGGED_NEXUSES = 256
"""Maximum number of nexuses logged per LU and reservation state, so that conflicts cannot flood the log."""

_START_AND_POWER_CONDITION = 0xF1
_START = 0x01
_PREVENT = 0x03


def is_conflict(exclusion: Exclusion, row: CommandRow, cdb: bytes) -> bool:
    """Return True if the command conflicts (SPC-2 table 10; SPC-4 tables 65 and 66; SBC-3 table 13).

    ``exclusion`` is the access that the reservation denies to the sender. EVERYTHING is that of a SCSI-2 RESERVE.
    """
    if exclusion is Exclusion.NOTHING:
        return False
    match row.reservation_rule:
        case ReservationRule.ALLOWED:
            return False
        case ReservationRule.MODE_PAGES:
            return exclusion is Exclusion.EVERYTHING and _requests_all_pages(cdb)
        case ReservationRule.STATUS:
            return exclusion is Exclusion.EVERYTHING
        case ReservationRule.READ:
            return exclusion is not Exclusion.WRITING
        case ReservationRule.ALLOW_REMOVAL:
            return bool(cdb[4] & _PREVENT)  # allowing removal never conflicts
        case ReservationRule.START:
            return cdb[4] & _START_AND_POWER_CONDITION != _START  # a plain start never conflicts
        case ReservationRule.WRITE:
            return True


def _requests_all_pages(cdb: bytes) -> bool:
    """Return True if a MODE SENSE requests all pages and has space for more than the header.

    Linux requests only the header to find out whether the LU is write-protected.
    """
    allocation_length, header = (cdb[4], 4) if cdb[0] == OperationCode.MODE_SENSE_6 else (cdb[7] << 8 | cdb[8], 8)
    return cdb[2] & 0x3F == ALL_PAGES and allocation_length > header


class ConflictLog:
    """A logger for conflicts that occur only because an initiator uses a different ISID or target port, or no shim.

    Each nexus is logged once until the reservation changes. Hosts do lose access this way: an initiator that generates
    a new ISID at login is a new nexus (RFC 7143 §4.4.4), so its old registration does not apply.
    """

    def __init__(self, reservation: Reservation) -> None:
        self._reservation = reservation
        self._logged: set[ITNexus] = set()
        self._state: tuple[ITNexus | None, PersistentReservation] | None = None

    def log_conflict(self, lun: int, nexus: ITNexus) -> None:
        known = _find_same_initiator(self._reservation, nexus) if self._should_log(nexus) else None
        if known is None:
            return
        log.warning(
            "LUN %d: RESERVATION CONFLICT for %s: the same initiator is the holder or a registrant as %s; "
            "%s makes it a different I_T nexus, which must register separately",
            lun,
            nexus,
            known,
            "the changed ISID" if known.isid != nexus.isid else "the different target port",
        )

    def log_bypassed_shim(self, lun: int, nexus: ITNexus) -> None:
        if self._should_log(nexus):
            log.warning(
                "LUN %d: RESERVATION CONFLICT for %s: a quorum disk can be reserved only through the host's shim;"
                " %s prints the login, or see quorum-disk.md#hand-written-configurations",
                lun,
                nexus,
                format_command("pairvol host add {}", nexus.initiator_name),
            )

    def _should_log(self, nexus: ITNexus) -> bool:
        """Return True for the first conflict of ``nexus`` since the reservation changed."""
        state = self._reservation.holder, self._reservation.persistent
        if self._state is None or state[0] != self._state[0] or state[1] is not self._state[1]:
            self._state = state
            self._logged.clear()
        if nexus in self._logged or len(self._logged) >= MAX_LOGGED_NEXUSES:
            return False
        self._logged.add(nexus)
        return True


def _find_same_initiator(reservation: Reservation, nexus: ITNexus) -> ITNexus | None:
    """Return a holder or registrant with the same initiator name as ``nexus``, preferring the same ISID.

    Returns None if there is none, or if ``nexus`` is itself the holder or registered.
    """
    if nexus in reservation.persistent.registrations or nexus == reservation.holder:
        return None
    candidates = [reservation.persistent.holder, reservation.holder, *reservation.persistent.registrations]
    same = [known for known in candidates if known is not None and known.initiator_name == nexus.initiator_name]
    return next((known for known in same if known.isid == nexus.isid), same[0] if same else None)


class ReservationStore(Protocol):
    """Storage that keeps the persistent reservation of one volume across restarts."""

    async def save(self, reservation: PersistentReservation | None) -> None:
        """Store the reservation durably, or delete the record if ``reservation`` is None.

        Raises ``MediumFailure``, in which case the stored record is unchanged.
        """
        ...


class Aptpl:
    """The lock and the durable store for the reservation of one logical unit.

    Every read-modify-write of the reservation, including SCSI-2 RESERVE, must hold ``lock``. Without a store, APTPL is
    unsupported and a request that sets it is rejected (SPC-4 6.16.3). With one, the state is persisted even without
    APTPL, unlike in SPC-4 5.13.5. fence_mpath never sets the bit, and a restart must not readmit a fenced host.
    """

    def __init__(self, reservation: Reservation, store: ReservationStore | None = None) -> None:
        self.lock = Lock()
        self._reservation = reservation
        self.store = store

    @property
    def is_supported(self) -> bool:
        return self.store is not None

    async def apply(self, state: PersistentReservation) -> None:
        """Persist ``state``, then make it current. The caller holds ``lock``.

        Raises ``MediumFailure``, in which case the old state remains current.
        """
        old = self._reservation.persistent
        if self.store is not None and not _is_same_record(old, state):
            await self.store.save(state if state.registrations or state.aptpl else None)
        self._reservation.apply(state)


def _is_same_record(old: PersistentReservation, new: PersistentReservation) -> bool:
    """Return True if the states are equal apart from PRGENERATION, which is not persisted."""
    return replace(old, generation=new.generation) == new
