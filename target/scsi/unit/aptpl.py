"""Serialisation of reservation changes, and their persistence for APTPL (persist through power loss). [C]"""

from asyncio import Lock
from dataclasses import replace
from typing import Protocol

from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.unit import Reservation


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
    unsupported and a request that sets it is rejected (SPC-4 6.16.3).
    """

    def __init__(self, reservation: Reservation, store: ReservationStore | None = None) -> None:
        self.lock = Lock()
        self._reservation = reservation
        self.store = store

    @property
    def is_supported(self) -> bool:
        return self.store is not None

    async def apply(self, state: PersistentReservation) -> None:
        """Persist ``state`` if APTPL requires it, then make it current. The caller holds ``lock``.

        Raises ``MediumFailure``, in which case the old state remains current.
        """
        old = self._reservation.persistent
        if self.store is not None and (old.aptpl or state.aptpl) and not _is_same_record(old, state):
            await self.store.save(state if state.aptpl else None)
        self._reservation.apply(state)


def _is_same_record(old: PersistentReservation, new: PersistentReservation) -> bool:
    """Return True if the states are equal apart from PRGENERATION, which is not persisted."""
    return replace(old, generation=new.generation) == new
