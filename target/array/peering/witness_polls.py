"""An array's polls of the witness: when they run, what they publish and what they reveal. [IO]"""

import asyncio
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress

from storage_model.pair.generation import Generation
from storage_model.pair.record import SUSPENDED_STATES
from storage_model.pair.timeouts import (
    ROLLBACK_LINK_WAIT_SECONDS,
)
from storage_model.site_names import SiteNames
from target.array.peering.peer_pairs import PeerPairs
from target.array.peering.rollback import Rollback
from target.replication.control.first_contact import FirstContact, Hold
from target.replication.control.replacement import Replacement
from target.replication.failover.enrolment import EnrolmentCheck
from target.replication.failover.forced_takeover import poll_takeover_logs
from target.replication.failover.tiebreak import list_won_registers
from target.replication.link.generation_exchange import GenerationExchange
from target.replication.link.transport import LinkTransport
from target.replication.witness.registers import WitnessRegisters
from target.replication.witness.signed_store import SignedStore
from target.replication.witness.store import StoreUnreachable
from target.state.metadata_store import MetadataStore

_WITNESS = "the witness"


class PollTimer:
    """A replacement for ``asyncio.sleep`` in one polling loop."""

    def __init__(self) -> None:
        self._expired: asyncio.Future[None] | None = None

    async def sleep(self, seconds: float) -> None:
        """Wait for ``seconds``, or until :meth:`expire` is called."""
        loop = asyncio.get_running_loop()
        self._expired = loop.create_future()
        timer = loop.call_later(seconds, self.expire)
        try:
            await self._expired
        finally:
            timer.cancel()

    def expire(self) -> None:
        """End the current :meth:`sleep`. Does nothing while the loop is polling, so that polls never overlap."""
        if self._expired is not None and not self._expired.done():
            self._expired.set_result(None)


class WitnessPolls:
    """The owner of this array's ``registers`` at the witness, and their ``LocalArray``."""

    def __init__(
        self,
        witness: SignedStore,
        store: MetadataStore,
        sites: SiteNames,
        *,
        pairs: PeerPairs,
        link: LinkTransport,
        generations: GenerationExchange,
        replacement: Replacement,
        first_contact: FirstContact,
        rollback: Rollback,
    ) -> None:
        self._sites = sites
        self._pairs = pairs
        self._link = link
        self._generations = generations
        self._replacement = replacement
        self._first_contact = first_contact
        self._rollback = rollback

        self._timer = PollTimer()
        self._has_witness = False
        self._is_running = False
        self._task: asyncio.Task[None] | None = None
        self._enrolment = EnrolmentCheck(pairs.controls, lambda: pairs.is_linked)
        self.registers = WitnessRegisters(witness, store, self, sites, lambda: uuid.uuid4().hex, self._timer.sleep)

    def start(self) -> None:
        """Poll from now on, whenever a pair needs that."""
        self._is_running = True
        self.follow_use()

    def stop(self) -> None:
        self._is_running = False
        self._cancel()

    def set_endpoints(self, endpoints: frozenset[str]) -> None:
        """Record the URLs to which the witness client now sends its requests."""
        self.registers.set_endpoints(endpoints)
        self._has_witness = bool(endpoints)
        self.follow_use()

    def poll_now(self) -> None:
        """End the wait for the next poll."""
        self._timer.expire()

    @property
    def is_shared(self) -> bool:
        """True if both arrays can use the witness, so that it becomes the arbiter of a pair that reaches PAIR."""
        return self.registers.is_usable and self.registers.is_usable_by_peer

    @property
    def unusable_reason(self) -> str:
        """The reason why this array cannot use the witness; "" if it can, or has not polled it yet."""
        return self.registers.unusable_reason

    def follow_use(self) -> None:
        """Start or stop the polls of the witness. Automatic failover needs them also to report a missing one."""
        if not self._is_running:
            return
        has_pairs = bool(self._pairs.controls or self._pairs.offline)
        is_used = (self._has_witness and has_pairs) or any(each.identity.needs_arbiter for each in self._pairs.replicas)
        if is_used and self._task is None:
            self._task = asyncio.create_task(self.registers.poll_forever())
        elif not is_used:
            self._cancel()

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._task = None

    async def read_peer_counter(self) -> int:
        """Return the number that the peer increments at the witness while it has pairs, or 0 if that is unknown."""
        with suppress(StoreUnreachable):
            if self._has_witness:
                return await self.registers.read_peer_counter()
        return 0

    async def check(self) -> None:
        """Learn at the witness whether this array is outdated, and publish its retired peers. Raises VolumeError.

        The polls do so too, but an array without pairs runs none, and a starting array cannot wait for them.
        """
        if self.retired_peers or not self._link.is_up:
            with suppress(StoreUnreachable):
                if await self.registers.check_own_state():
                    self._first_contact.on_outdated(_WITNESS)

        if self._first_contact.hold is Hold.RESTARTING and self._has_witness:
            suspended = [each for each in self._pairs.replicas if each.state in SUSPENDED_STATES]
            await asyncio.gather(*(poll_takeover_logs(each, self.registers.read_untrusted) for each in suspended))

    # LocalArray: called by the registers

    @property
    def is_linked(self) -> bool:
        return self._pairs.is_linked

    @property
    def generation(self) -> Generation:
        return self._generations.generation

    @property
    def retired_peers(self) -> Sequence[str]:
        return self._replacement.retired_peers

    def list_won_registers(self) -> Mapping[str, str]:
        if all(control.replica.is_connected for control in self._pairs.controls.values()):  # saves time at each poll
            return {}
        return list_won_registers(self._pairs.replicas)

    async def confirm_mirroring(self) -> bool:
        return await self._enrolment.confirm_mirroring()

    async def on_retired(self) -> None:
        await self._replacement.on_retired()

    async def on_rolled_back(self) -> bool:
        """Mark the replicas as quarantined, because the witness has seen a later state of this array.

        A starting array first waits for the link, with its replicas on hold. Return False if it has opened: the peer
        knows whether it has relied on that state. Raises VolumeError.
        """
        self._first_contact.on_outdated(_WITNESS)
        if self._first_contact.hold is Hold.OUTDATED:
            await asyncio.sleep(ROLLBACK_LINK_WAIT_SECONDS)
            if self._first_contact.hold is not Hold.OUTDATED:
                return False
        if self._link.is_up:
            return False

        await self._rollback.save(frozenset({self._sites.serial}))
        self._first_contact.on_rollback_saved()
        return True
