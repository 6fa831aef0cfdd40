"""The faults that are set on an array, and the selection of those that hit a request. [C]

The effects are applied by the layer that owns the request: ``scsi_effects.py`` for SCSI commands, and
``iscsi_effects.py`` for logins, NOPs, Text Requests, task management and logouts.
"""

import logging
from asyncio import Event
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from functools import partial
from itertools import count
from typing import Protocol

from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.requests import ReceivedRequest
from storage_model.standards.scsi_pages import VpdPage
from target.emulator.faults.fault import MAX_FAULTS, Effect, Fault
from target.emulator.faults.fault_index import MatchIndex
from target.iscsi.request_history import RequestHistory

log = logging.getLogger("pairvol.faults")

type CanApply = Callable[[Fault], bool]
"""A function that returns False if the effect of a matching fault would not change the request."""


class Description(Enum):
    """A reply from which an initiator learns which commands an LU accepts."""

    INQUIRY = auto()
    CAPACITY = auto()
    LIMITS = auto()


_DESCRIPTIONS = {
    ("INQUIRY", None): Description.INQUIRY,
    ("READ CAPACITY", None): Description.CAPACITY,
    ("INQUIRY", (VpdPage.SUPPORTED_PAGES.value, 0)): Description.LIMITS,  # it can hide the Block Limits page
    ("INQUIRY", (VpdPage.BLOCK_LIMITS.value, 0)): Description.LIMITS,
}


class Timer(Protocol):
    """A cancellable timer, such as ``asyncio.TimerHandle``."""

    def cancel(self) -> None: ...


class FaultEnvironment(Protocol):
    """The services of the running array that faults need. The array's ``Testbed`` implements them."""

    @property
    def allows_set_faults(self) -> bool:
        """True if initiators may set faults with the SET FAULTS command."""
        ...

    def prepare(self, faults: Sequence[Fault]) -> None:
        """Prepare the array for these faults. Raises UserError if one of them could never fire here."""
        ...

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Timer: ...

    def uses_digest(self, nexus: ITNexus, digest: str) -> bool:
        """Return True if the session of ``nexus`` has negotiated the "header" or "data" digest."""
        ...

    def reset_connection(self, nexus: ITNexus) -> None:
        """Reset the TCP connection of ``nexus``. Its commands that have not started never will."""
        ...

    def cut_power(self, seconds: float | None, seed: int | None) -> None:
        """Start a power cut, which ends after ``seconds`` unless that is None."""
        ...


class SetFault:
    """A fault that has been set, with its counters.

    ``matches`` counts the requests that the fault has matched, and ``hits`` those that its schedule has selected.
    """

    def __init__(self, number: int, fault: Fault) -> None:
        self.number = number
        self.fault = fault
        self.matches = self.hits = 0
        self.has_ended = False
        """True after the fault was removed or its duration has passed."""
        self.paused: dict[Event, None] = {}
        """The events that wake the requests that this fault delays or holds, oldest first."""
        self.shadowed_by: Fault | None = None
        """An older fault that has hit a request that this one matches."""
        self.expiry: Timer | None = None
        self._changed = Event()

    @property
    def is_active(self) -> bool:
        """True while the fault can still hit a request."""
        return not self.has_ended and self.hits != self.fault.schedule.times

    def count_match(self) -> bool:
        """Count a matching request, and return True if it is a hit."""
        self.matches += 1
        if not self.fault.schedule.selects(self.matches):
            return False
        self.hits += 1
        self._notify()
        return True

    def end(self, *, wakes_paused: bool) -> None:
        self.has_ended = True
        if self.expiry is not None:
            self.expiry.cancel()
        for wake in self.paused if wakes_paused else ():
            wake.set()
        self._notify()

    async def wait_for_hits(self, hits: int) -> bool:
        """Wait until the fault has had ``hits`` hits in total. Return False if that has become impossible."""
        while self.hits < hits and self.is_active:
            await self._changed.wait()
        return self.hits >= hits

    def explain_no_hits(self) -> str:
        """Return one line that reports that the fault never fired, and why."""
        if self.matches:
            return f"fault {self.fault} never fired: its schedule skipped all {self.matches} matching requests"
        if self.shadowed_by is not None:
            return f"fault {self.fault} never fired: the older fault {self.shadowed_by} hit its requests first"
        needs_digest = f" on a session with {self.fault.argument} digests" * (self.fault.effect is Effect.BAD_DIGEST)
        return f"fault {self.fault} never fired: no matching request reached it{needs_digest}"

    def _notify(self) -> None:
        self._changed.set()
        self._changed = Event()


class FaultInjector:
    """The faults of one array, in the order in which they were set.

    ``active`` lists those that can still fire, so that the data path only tests whether it is empty. A fault that is
    no longer active stays in ``faults`` for its counters, until it is removed or the list is full.
    """

    def __init__(self, environment: FaultEnvironment, history: RequestHistory | None) -> None:
        self.environment = environment
        self.history = history
        """The record of received requests, or None if none is kept."""
        self.emulates_write_cache = False
        """True once every unshared LU needs a write cache, whose contents a power cut discards."""
        self.faults: list[SetFault] = []
        self.active: list[SetFault] = []
        self.covered_luns: set[int | None] = set()
        """The LUNs whose commands an active fault can match. None stands for all."""
        self._index = MatchIndex(())  # of ``faults``
        self.obscured: set[tuple[int | None, Description]] = set()
        """The replies that a fault has ever hit, with their LUN. An initiator may have kept a false one, or have none.

        Every effect counts, because even a delay can make the initiator time out and continue without the reply.
        """
        self._removed_unfired: deque[SetFault] = deque(maxlen=MAX_FAULTS)
        self._numbers = count(1)

    def add(self, faults: Sequence[Fault], *, replacing: Sequence[SetFault] = ()) -> list[SetFault]:
        """Append all of ``faults`` and remove ``replacing``, or change nothing. Raises UserError."""
        # A full list makes room by dropping its oldest faults that can no longer fire and hold no request.
        spent = [each for each in self.faults if not (each.is_active or each.paused or each in replacing)]
        excess = len(self.faults) - len(replacing) + len(faults) - MAX_FAULTS
        if excess > len(spent):
            raise UserError(f"an array can have at most {MAX_FAULTS} active faults", fix="remove some first")
        self.environment.prepare(faults)

        # Nothing below can fail.
        self.remove([*replacing, *spent[: max(excess, 0)]])
        added = [SetFault(next(self._numbers), fault) for fault in faults]
        for each in added:
            log.info("fault %d: set: %s", each.number, each.fault)
            if (seconds := each.fault.schedule.duration_seconds) is not None:
                each.expiry = self.environment.call_later(seconds, partial(self._expire, each))
        self.faults += added
        self._update_index()
        return added

    def replace(self, lun: int, faults: Sequence[Fault]) -> None:
        """Replace the faults that were set for ``lun``. Raises UserError."""
        self.add(faults, replacing=self.list_for_lun(lun))

    def list_for_lun(self, lun: int) -> list[SetFault]:
        """Return the faults that were set for ``lun``, without those for all LUNs."""
        return [each for each in self.faults if each.fault.match.lun == lun]

    def remove(self, faults: Iterable[SetFault]) -> None:
        """Remove faults, and start the requests that they delay or hold. Removed faults are skipped."""
        for each in [each for each in faults if each in self.faults]:
            log.info("fault %d: removed after %d hits: %s", each.number, each.hits, each.fault)
            self.faults.remove(each)
            each.end(wakes_paused=True)
            if not each.hits:
                self._removed_unfired.append(each)
        self._update_index()

    def list_unfired(self) -> list[SetFault]:
        """Return the faults without a hit, including removed ones."""
        return [*self._removed_unfired, *(each for each in self.faults if not each.hits)]

    def is_exempt(self, initiator_name: str) -> bool:
        """Return True if faults are set, but must not affect this initiator: the CLI, which removes them."""
        return bool(self.faults) and initiator_name == ADMIN_INITIATOR_NAME

    def select_waits(self, request: ReceivedRequest, can_apply: CanApply = lambda fault: True) -> list[SetFault]:
        """Count a request that has just arrived against the delays and hangs, and return all that hit it."""
        waits = [each for each in self._list_matching(request, can_apply) if each.fault.effect.is_wait]
        return [each for each in waits if self._count_match(each, request)]

    def select_effect(self, request: ReceivedRequest, can_apply: CanApply = lambda fault: True) -> Fault | None:
        """Count a request against the other faults, oldest first, until one hits it. Return that fault.

        Call this after the waits of the request, so that a request that is aborted meanwhile uses up no hit.
        """
        hit = None
        for each in self._list_matching(request, can_apply):
            if each.fault.effect.is_wait:
                continue
            if hit is not None:
                each.shadowed_by = hit
            elif self._count_match(each, request):
                hit = each.fault
        return hit

    def _list_matching(self, request: ReceivedRequest, can_apply: CanApply) -> list[SetFault]:
        if self.is_exempt(request.initiator_name):
            return []
        matching = (self.faults[position] for position in self._index.find(request))
        return [each for each in matching if each.is_active and can_apply(each.fault)]

    def _count_match(self, matched: SetFault, request: ReceivedRequest) -> bool:
        if not matched.count_match():
            return False
        log.debug("fault %d: hit %d: %s from %s", matched.number, matched.hits, request.type, request.initiator_name)
        description = _DESCRIPTIONS.get((request.type.family, request.page))
        if description is not None:
            self.obscured.add((request.lun, description))
        if not matched.is_active:
            self._update_active()
        return True

    async def pause(self, hit: SetFault, wake: Event) -> None:
        """Wait for the end of a DELAY or HANG, or until the caller sets ``wake``. Sets ``wake`` in either case."""
        is_delay = hit.fault.effect is Effect.DELAY
        if hit not in self.faults or (hit.has_ended and not is_delay):  # it ended during an earlier wait
            return
        timer = self.environment.call_later(hit.fault.seconds, wake.set) if is_delay else None
        hit.paused[wake] = None
        try:
            await wake.wait()
        finally:
            del hit.paused[wake]
            if timer is not None:
                timer.cancel()

    def _expire(self, expired: SetFault) -> None:
        expired.end(wakes_paused=expired.fault.effect is Effect.HANG)
        self._update_active()

    def _update_index(self) -> None:
        self._index = MatchIndex([each.fault.match for each in self.faults])
        self._update_active()

    def _update_active(self) -> None:
        self.active[:] = [each for each in self.faults if each.is_active]  # in place, because the hooks share the list
        self.covered_luns = {each.fault.match.lun for each in self.active if each.fault.match.has_commands}
