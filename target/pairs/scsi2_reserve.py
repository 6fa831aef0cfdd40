"""Implicit release of a SCSI-2 reservation on a stretched pair, after a session loss or a reset (SPC-2 5.5.1). [C]

The holder is part of the replicated reservation state, without a key. The array that had the holder's session releases
the reservation when the session ends. If that array is lost, the survivor releases it when the first host conflicts
with it.
"""

import logging
from asyncio import Task, create_task
from contextlib import suppress
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS
from storage_model.reservations.replicated import ReservationUpdate
from storage_model.reservations.request import PrOutRequest, Scsi2Action
from storage_model.volume import VolumeError
from target.pairs.reservations import PairReservations
from target.runtime.background_tasks import BackgroundTasks, WaitWithTimeout

log = logging.getLogger("pairvol.pair")

_NULL_NEXUS = ITNexus("", bytes(6))


class ReserveHolder:
    """Releases one pair's replicated SCSI-2 reservation on behalf of its holder."""

    def __init__(
        self, name: str, reservations: PairReservations, tasks: BackgroundTasks, wait_for: WaitWithTimeout[Any]
    ) -> None:
        self._name = name
        self._reservations = reservations
        self._tasks = tasks
        self._wait_for = wait_for
        self._release_task: Task[None] | None = None

    def release_if_orphaned(self) -> bool:
        """If the holder's session has ended, start the release in the background and return True."""
        update = self._reservations.record.scsi2_reserve_update
        if update is None or not self._reservations.is_holder_gone(update):
            return False
        if self._release_task is None or self._release_task.done():
            self._release_task = self._start_release(update)
        return True

    async def wait_for_release(self) -> None:
        """Wait for the background release of a reservation whose holder is gone, if any, up to the commit timeout."""
        if self._release_task is not None:
            await self._wait(self._release_task)

    async def release(self, update: ReservationUpdate) -> None:
        """Release the SCSI-2 reservation that ``update`` created, and wait for that up to the commit timeout.

        If the reservation state has changed since ``update``, it is left alone, so a newer reservation survives.
        """
        await self._wait(self._start_release(update))

    def _start_release(self, update: ReservationUpdate) -> Task[None]:
        task = create_task(self._release(update))
        self._tasks.add(task)
        return task

    async def _wait(self, task: Task[None]) -> None:
        with suppress(TimeoutError):
            await self._wait_for(task, COMMIT_TIMEOUT_SECONDS)

    async def _release(self, update: ReservationUpdate) -> None:
        request = PrOutRequest(_NULL_NEXUS, update.number, Scsi2Action.END)
        try:
            await self._reservations.execute(request, lambda: False)
        except (PairRefused, VolumeError) as error:  # retried after the next handshake or conflict
            log.info(
                "pair %s: cannot release the SCSI-2 reservation: %s; the reservation state remains: %s",
                self._name,
                error,
                update.state,
            )
