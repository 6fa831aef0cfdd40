"""Implicit release of a SCSI-2 reservation on an active/active pair, after a session loss or a reset (SPC-2 5.5.1). [C]

The holder is part of the replicated reservation state, without a key. The array that had the holder's session releases
the reservation when the session ends. If that array is lost, the survivor releases it when the first host conflicts
with it.

The holder of a quorum volume is its owner, and can defend it (the challenge/defence protocol of Microsoft Cluster
Server): a reset releases the reservation only if the owner does not renew it within ``QUORUM_DEFENCE_SECONDS``. Each
renewal is a new reservation update, and a release names the update that it ends, so the clock affects no safety rule.
"""

import logging
from asyncio import Task, create_task
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS, QUORUM_DEFENCE_SECONDS
from storage_model.reservations.replicated import ReservationUpdate
from storage_model.reservations.request import PrOutRequest, Scsi2Action
from storage_model.volume import VolumeError
from target.replication.control.reservations import PairReservations
from target.replication.replica.replica import Replica
from target.runtime.background_tasks import BackgroundTasks, WaitWithTimeout

log = logging.getLogger("pairvol.pair")

_NULL_NEXUS = ITNexus("", bytes(6))


class ReserveHolder:
    """Releases one pair's replicated SCSI-2 reservation on behalf of its holder."""

    def __init__(
        self, replica: Replica, reservations: PairReservations, tasks: BackgroundTasks, wait_for: WaitWithTimeout[Any]
    ) -> None:
        self._name = replica.identity.name
        self._sites = replica.sites
        self._reservations = reservations
        self._tasks = tasks
        self._wait_for = wait_for
        self._release_task: Task[None] | None = None
        self._sleep: Callable[[float], Awaitable[None]] | None = None
        self._challenge: tuple[ReservationUpdate, Task[None]] | None = None

    def allow_defence(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Delay the release after a reset, so that the owner of a quorum volume can renew its reservation first."""
        self._sleep = sleep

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

    async def on_reset(self, update: ReservationUpdate) -> None:
        """Release the reservation that ``update`` created because of a reset, or challenge it if it can be defended.

        Repeated resets do not extend the time that the owner has.
        """
        if self._sleep is None:
            await self.release(update)
            return

        if self._challenge is not None:
            challenged, task = self._challenge
            if challenged == update:
                return
            task.cancel()
        self._challenge = update, create_task(self._expire(update, self._sleep))
        self._tasks.add(self._challenge[1])

    async def _expire(self, update: ReservationUpdate, sleep: Callable[[float], Awaitable[None]]) -> None:
        await sleep(QUORUM_DEFENCE_SECONDS)
        self._challenge = None
        await self._release(update)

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
                error.describe(self._sites) if isinstance(error, PairRefused) else error,
                update.state,
            )
