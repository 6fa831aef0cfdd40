"""The hold of host commands during a planned change of an active/active pair. [C]

A command that is in flight while the P-VOL moves fails with NOT READY, ALUA transition (2/04/0A), which QEMU does not
retry. Each array therefore keeps new commands from starting, and lets the started ones end, before it takes part in the
change. The S-VOL's array does so first, because its commands need the P-VOL. The held commands are admitted in the new
epoch, so none is executed twice. A swap begins at the S-VOL's array. A handover may begin at the P-VOL's, which then
first requests the hold from its peer (``RequestFlag.HOLD``).

Safety does not depend on the hold. Both of its waits have a time limit, after which the write gate alone applies.
"""

from asyncio import Event, Task, create_task
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from storage_model.pair.timeouts import PLANNED_DRAIN_SECONDS, PLANNED_HOLD_SECONDS
from target.runtime.background_tasks import WaitWithTimeout


class HoldableUnit(Protocol):
    """The local logical unit, whose hosts' commands a planned change holds."""

    def hold_commands(self, released: Event, on_drained: Callable[[], None]) -> None:
        """Keep new commands from starting until ``released`` is set. Call ``on_drained`` once the others have ended."""
        ...

    def release_commands(self, released: Event) -> None:
        """Stop holding new commands for ``released``. Does nothing if that hold has already ended."""
        ...


class HostHold:
    """A context manager that holds the new commands of ``units``, and waits on entry for the started ones."""

    def __init__(self, units: Sequence[HoldableUnit], wait_for: WaitWithTimeout[Any]) -> None:
        self._units = units
        self._wait_for = wait_for
        self._released = Event()
        self._drained = Event()
        self._busy_count = len(units)
        self._timer: Task[None] | None = None

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()

    async def acquire(self) -> None:
        """Hold new commands until :meth:`release` or the time limit, and wait for the started ones."""
        if not self._units:
            return
        for unit in self._units:
            unit.hold_commands(self._released, self._on_unit_drained)
        self._timer = create_task(self._release_when_due())
        try:
            await self._wait(self._drained, PLANNED_DRAIN_SECONDS)
        except BaseException:
            self.release()
            raise

    def release(self) -> None:
        for unit in self._units:
            unit.release_commands(self._released)
        self._released.set()

    async def finish(self) -> None:
        """Release the commands, and wait until they have started, so that the next hold drains them."""
        self.release()
        if self._timer is not None:
            await self._timer  # it waits for the same event as the commands, and ends after they have resumed

    def _on_unit_drained(self) -> None:
        self._busy_count -= 1
        if not self._busy_count:
            self._drained.set()

    async def _release_when_due(self) -> None:
        await self._wait(self._released, PLANNED_HOLD_SECONDS)
        self.release()

    async def _wait(self, event: Event, seconds: float) -> None:
        if event.is_set():
            return
        waiting = create_task(event.wait())
        try:
            with suppress(TimeoutError):
                await self._wait_for(waiting, seconds)
        finally:
            waiting.cancel()
