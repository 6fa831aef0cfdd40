"""The wait of a starting array for the first contact with its peer. [C]

An array with a new state directory cannot tell a first installation from a rebuilt site, whose hosts log in again and
would take its empty volumes for the replicas. The peer knows. Until it answers, volumes that are configured for a pair
are therefore held. A volume that was served before a reload added its pair is held only if the witness knows a
predecessor.

Nor can an array tell that its state directory is a restored backup, or that it was replaced. Its replicas are held
until the peer and the witness have been queried once, and for longer if either reports that they are outdated.
For a fenced primary or an active/active secondary, the hold also covers the handshake, so that an ordinary restart
fails no command.
"""

import logging
from asyncio import Event, Task, create_task
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import Enum, auto

from storage_model.pair.timeouts import FIRST_CONTACT_SECONDS, WITNESS_POLL_INTERVAL_SECONDS
from storage_model.site_names import SiteNames
from target.replication.witness.store import KeyValueStore, StoreUnreachable
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.array")


class Hold(Enum):
    """The reason why paired volumes do not serve hosts yet."""

    NONE = auto()
    STARTING = auto()
    PREDECESSOR = auto()
    """The witness shows that an array with the same serial number, but another identity, had the same peer."""
    REQUIRED = auto()
    """The state directory is new, and the peer has not answered within ``FIRST_CONTACT_SECONDS``."""
    RESTARTING = auto()
    OUTDATED = auto()
    """The peer or the witness has seen a later state of this array, but the link is down."""

    @property
    def is_brief(self) -> bool:
        """True if the hold ends within ``FIRST_CONTACT_SECONDS``, so that host commands wait instead of failing."""
        return self in (Hold.STARTING, Hold.RESTARTING)

    @property
    def is_for_replicas(self) -> bool:
        """True if the hold applies to the replicas of existing pairs, and False if to volumes without a pair record."""
        return self in (Hold.RESTARTING, Hold.OUTDATED)


class FirstContact:
    """The hold on the paired volumes of a starting array. ``identity`` is this array's.

    ``on_change`` is called after :attr:`hold` has changed.
    """

    def __init__(
        self,
        witness: KeyValueStore,
        sites: SiteNames,
        identity: str,
        sleep: Callable[[float], Awaitable[None]],
        on_change: Callable[[], None],
    ) -> None:
        self._witness = witness
        self._sites = sites
        self._key = f"pairvol/serial/{sites.serial}/{sites.peer_serial}"
        self._identity = identity
        self._sleep = sleep

        self._has_contact = self._has_contact_since_start = False
        """Whether the peer has ever connected, and whether it has since this array started."""
        self._consulting: Task[None] | None = None
        """The task that looks at the witness for an earlier array with this serial number."""
        self._tasks = BackgroundTasks("first contact")
        self.hold = Hold.NONE
        """The reason why the paired volumes do not serve hosts yet."""
        self.started = Event()
        """Set when a brief hold has ended."""
        self._on_change = on_change
        self._informant = ""
        """The name of the peer or witness that has seen a later state of this array, for messages."""
        self._is_extended = False
        """True while :meth:`extend` prolongs the hold of a restarted array."""

    @property
    def problem(self) -> str:
        """A message for the operator while the hold lasts indefinitely; otherwise empty."""
        if self.hold is Hold.OUTDATED:
            return (
                f"{self._informant} has seen a later state of this array; the replicas here reject host I/O until the"
                " link is up"
            )
        if self.hold not in (Hold.PREDECESSOR, Hold.REQUIRED):
            return ""

        evidence = ", but the witness knows an earlier array with this serial number"
        return (
            f"the state directory is new{evidence if self.hold is Hold.PREDECESSOR else ''}; volumes that are"
            f" configured for a pair reject host I/O until {self._sites.of(self._sites.peer_serial)} is reachable"
        )

    def start(self, *, knows_peer: bool, uses_witness: bool, has_pairs: bool) -> None:
        """Start the hold. ``knows_peer`` is True if the arrays have ever connected.

        Only the peer can end the hold of a new array. That of any other array also ends with :meth:`on_checked`, or
        after ``FIRST_CONTACT_SECONDS``. Without ``has_pairs``, as after a join, the hold affects no volume.
        """
        self._has_contact = knows_peer
        if not knows_peer:
            self._set(Hold.STARTING)
            self._tasks.add(create_task(self._expire(Hold.REQUIRED, should_warn=has_pairs)))
        else:
            self._set(Hold.RESTARTING)
            self._tasks.add(create_task(self._expire(Hold.NONE)))

        if uses_witness:
            self.use_witness()

    def extend(self, wait: Callable[[], Awaitable[None]]) -> None:
        """Keep the hold of a restarted array until ``wait`` returns, but not beyond ``FIRST_CONTACT_SECONDS``."""

        async def end_hold() -> None:
            await wait()
            self._is_extended = False
            self.on_checked()

        self._is_extended = True
        self._tasks.add(create_task(end_hold()))

    def use_witness(self) -> None:
        """Start consulting the witness, because the array has an active/active pair. Further calls do nothing."""
        if self._consulting is None:
            self._consulting = create_task(self._consult_witness())
            self._tasks.add(self._consulting)

    def on_witness_changed(self) -> None:
        """Start afresh at a new witness, so that a successor finds this array's identity there too."""
        if self._consulting is not None:
            self._consulting.cancel()
            self._consulting = None
            self.use_witness()

    def on_contact(self) -> None:
        """End the hold. The caller has applied the peer's list of pairs, and has recorded any rollback."""
        self._has_contact = self._has_contact_since_start = True
        if not (self.hold is Hold.RESTARTING and self._is_extended):
            self._set(Hold.NONE)

    def on_checked(self) -> None:
        """End the hold of a restarted array, because neither the peer nor the witness has objected."""
        if self.hold is Hold.RESTARTING and not self._is_extended:
            self._set(Hold.NONE)

    def on_outdated(self, informant: str) -> None:
        """Hold the replicas until the first contact, if that is still to come. ``informant`` may be unauthenticated."""
        if self._has_contact and not self._has_contact_since_start and self.hold is not Hold.OUTDATED:
            self._informant = informant
            self._set(Hold.OUTDATED)
            log.error("%s", self.problem)

    def on_rollback_saved(self) -> None:
        """End the hold of an outdated array, whose pair records now keep hosts out until an operator decides."""
        if self.hold is Hold.OUTDATED:
            self._set(Hold.NONE)

    async def stop(self) -> None:
        """Cancel the background tasks."""
        await self._tasks.stop()

    async def _expire(self, hold: Hold, *, should_warn: bool = False) -> None:
        await self._sleep(FIRST_CONTACT_SECONDS)
        if self.hold.is_brief:
            self._set(hold)
            if should_warn:
                log.warning("%s", self.problem)

    async def _consult_witness(self) -> None:
        """Look for a predecessor until the first contact, and then leave this array's identity for a successor."""
        is_checked = False
        while True:
            with suppress(StoreUnreachable):
                if self._has_contact:
                    await self._witness.compare_and_swap(self._key, None, self._identity)
                    return

                if not is_checked:
                    found = await self._witness.read(self._key)
                    is_checked = True
                    if found not in (None, self._identity) and not self._has_contact:
                        self._set(Hold.PREDECESSOR)
                        log.warning("%s", self.problem)
            await self._sleep(WITNESS_POLL_INTERVAL_SECONDS)

    def _set(self, hold: Hold) -> None:
        if hold is not self.hold:
            self.hold = hold
            self._on_change()
        if not hold.is_brief:
            self.started.set()
