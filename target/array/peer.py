"""The peer array: owns the replication link and dispatches its events and frames to the pairs. [IO]"""

import asyncio
import logging
import time
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial

from storage_model.event_marks import STEP
from storage_model.pair.generation import Generation
from storage_model.pair.record import SUSPENDED_STATES, with_quarantined
from storage_model.pair.request import PairRequest
from storage_model.pair.states import Arbiter, FenceLevel, PairRole
from storage_model.pair.timeouts import (
    RESTART_LINK_DELAY_SECONDS,
    ROLLBACK_LINK_WAIT_SECONDS,
    WRITE_INTENT_PERIOD_SECONDS,
)
from storage_model.process.listening_sockets import ListeningSockets, Purpose
from storage_model.process.version import VERSION
from storage_model.protocol.hello_frames import (
    VERSIONS,
    AdvertisedPair,
    Hello,
    PairsUpdate,
)
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.site_names import SiteNames
from storage_model.volume import VolumeError
from target.api.site_facts import GreetingFacts
from target.array.peer_fact import PeerFact
from target.array.shared_target import SharedTarget
from target.configuration.remote_copy import RemoteCopyConfig
from target.replication.control.alua_sync import AluaSync
from target.replication.control.control import PairControl
from target.replication.control.first_contact import FirstContact, Hold
from target.replication.control.group import PairGroup
from target.replication.control.replacement import Replacement
from target.replication.control.restart import fence_after_restart, needs_handshake, wait_until_resumed
from target.replication.failover.enrolment import EnrolmentCheck
from target.replication.failover.forced_takeover import poll_takeover_logs
from target.replication.failover.host_reach import HostReach
from target.replication.failover.monitor import FailoverMonitor
from target.replication.failover.planned_stop import ResyncWait
from target.replication.failover.self_fencing import SelfFencing
from target.replication.failover.tiebreak import list_won_registers
from target.replication.link.event_barrier import EventBarrier
from target.replication.link.generation_exchange import GenerationExchange
from target.replication.link.heartbeat import Heartbeat
from target.replication.link.rpc import RpcConnection, RpcHandler
from target.replication.link.tls import LinkTls
from target.replication.link.transport import LinkTransport
from target.replication.replica import record_changes
from target.replication.replica.replica import Replica
from target.replication.resync.resync_queue import ResyncQueue
from target.replication.witness.registers import WitnessRegisters
from target.replication.witness.signed_store import SignedStore
from target.replication.witness.store import KeyValueStore, StoreUnreachable
from target.runtime.background_tasks import gather_all
from target.runtime.machine_identity import read_boot_id
from target.scsi.unit.alua import TargetPortGroups
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")

STOP_CHECKPOINT_TIMEOUT_SECONDS = 1.0  # how long a shutdown waits for the write-intent logs to be cleared
_WITNESS = "the witness"
_NO_ARRAY = "none"
"""An expected identity that no array has."""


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


class Peer:
    """This array's connection to its peer, and the pairs that are replicated over it.

    ``controls`` maps each pair's name to the controller of its local replica. ``ports`` holds this array's ALUA target
    port groups. ``peer_ports`` is a local copy of the peer's groups, which this object keeps up to date.
    """

    def __init__(
        self,
        sites: SiteNames,
        config: RemoteCopyConfig,
        store: MetadataStore,
        tls: LinkTls | None,
        ports: TargetPortGroups,
        peer_ports: TargetPortGroups,
        shared_target: SharedTarget,
        witness: KeyValueStore,
        rpc_handler: RpcHandler,
        on_rpc_opened: Callable[[], None],
        on_hold_changed: Callable[[], None],
        on_rolled_back: Callable[[], Awaitable[None]],
        sockets: ListeningSockets,
    ) -> None:
        self.sites = sites
        self.rpc: RpcConnection | None = None
        """The channel for management commands; None while the link is down."""
        self._rpc_handler = rpc_handler
        self._on_rpc_opened = on_rpc_opened
        self._on_rolled_back = on_rolled_back

        self.controls: dict[str, PairControl] = {}
        self._by_ldev: dict[int, PairControl] = {}
        self._config = config
        self._store = store
        self._peer_identity = store.load_peer_identity(config.peer_serial)
        self._peer_pairs: Mapping[str, AdvertisedPair] | None = None
        """The pairs that the peer advertises, by name; None while the link is down or before the handshakes start."""

        self._barrier = EventBarrier()
        self.shared_target = shared_target
        save_release = partial(store.save_peer_release, config.peer_serial)
        self.release = PeerFact(store.load_peer_release(config.peer_serial), save_release)
        """The release that the peer last announced, which a newly installed version checks."""
        self.link = self._create_link(tls, sockets)
        self.replacement = Replacement(self, store, sites, time.monotonic, asyncio.sleep)

        self.offline_pairs: Collection[str] = ()
        """The names of the stored pairs that have no replica because their volumes are offline."""
        self.first_contact = FirstContact(witness, sites, store.identity, asyncio.sleep, on_hold_changed)
        self.greeting: GreetingFacts | None = None
        """The reason why the peer does not connect although it is running, if the management service has found one."""

        self._has_crashed = False
        self._delayed_start: asyncio.Task[None] | None = None
        self._intent_timer: asyncio.Task[None] | None = None
        self._refusal_task: asyncio.Task[None] | None = None

        self.received_facts = b""
        """The payload of the peer's latest HEALTH frame on this connection."""
        self._published_facts = b""
        self._generations = GenerationExchange(store, (sites.serial, config.peer_serial), self.link, asyncio.sleep)
        self._alua_sync = AluaSync(ports, peer_ports, self.link.send)

        self._witness_timer = PollTimer()
        self.witness = SignedStore(witness, store.signer, self._peer_identity or "")
        self._has_witness = False
        self._is_running = False
        self._witness_polls: asyncio.Task[None] | None = None
        self._enrolment = EnrolmentCheck(self.controls, lambda: self.is_linked)
        self._registers = WitnessRegisters(
            self.witness, store, self, sites, lambda: uuid.uuid4().hex, self._witness_timer.sleep
        )

        self._self_fencing = SelfFencing(
            store.watchdog, store.probe, self.link, self.controls, sites, asyncio.sleep, self._registers.read
        )
        self._failover = self._create_failover_monitor(sockets)

    def _create_failover_monitor(self, sockets: ListeningSockets) -> FailoverMonitor:
        return FailoverMonitor(
            self.controls,
            self.link,
            self._registers,
            Heartbeat(time.monotonic),
            self._self_fencing,
            HostReach(self.controls, partial(sockets.has_lost_all, Purpose.PORTAL), asyncio.sleep),
            asyncio.sleep,
        )

    def _create_link(self, tls: LinkTls | None, sockets: ListeningSockets) -> LinkTransport:
        """Return the replication link, not yet started, with its events connected to this object."""
        hello = Hello(self.sites.serial, self._config.peer_serial, (), VERSIONS, self._store.identity, release=VERSION)
        return LinkTransport(
            replace(hello, target_name=self.shared_target.name),
            self._on_link_up,
            self._on_link_down,
            self._on_frame,
            self._expected_identity,
            sites=self.sites,
            sockets=sockets,
            write_now=self._try_apply_write,
            on_disk_stall=self._on_write_stalled,
            is_dispensable=self._is_dispensable,
            is_peer_new=lambda: self.is_new,
            get_generation=lambda: self._generations.generation,
            get_pairs=lambda: tuple(map(PairControl.describe, self.controls.values())),
            add_history=self._add_history,
            on_identity_refused=self._on_identity_refused,
            on_release_announced=self.release.on_announced,
            tls=tls,
        )

    @cached_property
    def resync_queue(self) -> ResyncQueue:
        """The queue that the automatic resyncs of all groups share."""
        return ResyncQueue(asyncio.sleep)

    @property
    def replicas(self) -> list[Replica]:
        return [control.replica for control in self.controls.values()]

    @property
    def groups(self) -> list[PairGroup]:
        return list({id(control.group): control.group for control in self.controls.values()}.values())

    @property
    def identity(self) -> str | None:
        """The peer's identity; None before the first contact, and ``ANY_BLANK_ARRAY`` while it is being replaced."""
        return self._peer_identity

    @property
    def is_new(self) -> bool:
        """True until the first connection with the peer, or with the machine that has replaced it."""
        return self._peer_identity is None or self.replacement.is_awaited

    @property
    def generation(self) -> Generation:
        """The stored generation numbers. This array's increases with every connection."""
        return self._generations.generation

    @property
    def is_witness_responding(self) -> bool:
        """True if this array can use the witness, and its latest poll succeeded."""
        return self._registers.is_responding

    @property
    def missing_pairs(self) -> tuple[str, ...]:
        """The names of the local pairs that the connected peer does not have."""
        return () if self._peer_pairs is None else tuple(sorted(self.controls.keys() - self._peer_pairs.keys()))

    def lacks_counterpart(self, name: str) -> bool:
        """Return True if the connected peer does not have the local pair ``name``, or may not connect it."""
        if self._peer_pairs is None:
            return False
        return not self.controls[name].pair.handshake.is_counterpart(self._peer_pairs.get(name))

    @property
    def pairs_only_at_peer(self) -> tuple[str, ...]:
        """The names of the connected peer's pairs that this array does not have."""
        return () if self._peer_pairs is None else tuple(sorted(self._peer_pairs.keys() - self.controls.keys()))

    @property
    def witness_unusable_reason(self) -> str:
        """The reason why this array cannot use the witness; "" if it can, or has not polled it yet."""
        return self._registers.unusable_reason

    @property
    def isolation_reason(self) -> str:
        """The failure of the state directory for which this array has dropped the link, or ""."""
        return self._self_fencing.reason

    def publish_facts(self, payload: bytes) -> None:
        """Send this array's health facts to the peer, now and after each reconnection."""
        self._published_facts = payload
        if payload and self._peer_pairs is not None:
            self.link.send(Frame(FrameType.HEALTH, payload=payload))

    @property
    def certificates(self) -> Mapping[str, Sequence[bytes]]:
        """The certificates on which the next connection depends, in DER format, by label."""
        if (tls := self.link.tls) is None:
            return {}
        presented = [self.link.peer_certificate] if self.link.peer_certificate else []
        return {
            f"link certificate of {self.sites.of(self.sites.serial)}": [tls.certificate],
            f"link certificate of {self.sites.of(self.sites.peer_serial)}": presented,
            "link CA certificate": [each for each in tls.trusted if each not in presented],
        }

    def find_group(self, name: str, is_active_active: bool) -> PairGroup | None:
        """Return the consistency group ``name`` for pairs of one mode, or None if it has no pairs yet."""
        groups = (control.group for control in self.controls.values())
        return next((each for each in groups if each.name == name and each.is_active_active is is_active_active), None)

    def add(self, control: PairControl) -> None:
        """Register a pair. A connected peer does not learn of it until :meth:`advertise` is called."""
        self.controls[control.replica.identity.name] = self._by_ldev[control.replica.identity.ldev] = control

    def remove(self, name: str) -> PairControl:
        """Unregister a pair and return its controller. Call :meth:`advertise` afterwards to notify the peer."""
        control = self.controls.pop(name)
        del self._by_ldev[control.replica.identity.ldev]
        control.group.remove(name)
        return control

    def advertise(self, changed: Collection[str], groups: Collection[str]) -> None:
        """Notify the peer that the pairs ``changed``, of the consistency ``groups``, were added, removed or modified.

        If the link is up, also repeat their handshakes, and those of the groups' disconnected pairs, which the change
        may allow to connect. The connected pairs are not disturbed.
        """
        replicas = (replica for replica in self.replicas if replica.group.name in groups)
        changed = {*changed, *(replica.identity.name for replica in replicas if not replica.is_connected)}
        if any(replica.identity.needs_arbiter for replica in self.replicas):
            self.first_contact.use_witness()

        self.link.advertise_pairs(changed)
        if self._peer_pairs is not None:
            for group in self._groups_containing(changed):
                group.on_link_up(self._peer_pairs, changed)

    def _groups_containing(self, pairs: Collection[str]) -> list[PairGroup]:
        return [group for group in self.groups if not group.replicas.keys().isdisjoint(pairs)]

    @property
    def has_lost_power(self) -> bool:
        """True if the machine crashed or lost power during the previous run, until :meth:`enable_failover`."""
        return self._store.has_lost_power(read_boot_id())

    async def fence_after_restart(self) -> None:
        """Apply the array's start to the records of all groups, before their pairs start. Raises VolumeError."""
        has_lost_power = self.has_lost_power
        await gather_all(fence_after_restart(group.replicas, has_lost_power=has_lost_power) for group in self.groups)

    async def enable_failover(self) -> None:
        """Start the failover tasks of new groups, and the polls of the witness if a pair needs them.

        Call this after adding pairs and before starting them, and after changing their settings.
        """
        self._follow_witness_use()
        self._failover.watch(self.groups)

        # This follows the fences, so that a start that ends before they are durable is repeated.
        if self.controls or self.offline_pairs:
            self._store.record_startup(read_boot_id())

    async def on_regrouped(self) -> None:
        """Handle the move of a pair to another consistency group, which may be new."""
        await self.enable_failover()
        self.link.advertise_pairs(())

    async def before_resync(self, control: PairControl, request: PairRequest) -> PairRequest:
        """Implement ``ArrayPairs``."""
        return await self.replacement.before_resync(control, request)

    async def prepare(self) -> None:
        """Start the hold before the first contact, and bind the link's address. Raises UserError."""
        self._failover.start()
        uses_witness = any(replica.identity.needs_arbiter for replica in self.replicas)
        knows_peer = self._peer_identity is not None
        self.first_contact.start(knows_peer=knows_peer, uses_witness=uses_witness, has_pairs=bool(self.replicas))
        if waiting := [replica for replica in self.replicas if needs_handshake(replica)]:
            self.first_contact.extend(partial(wait_until_resumed, waiting))
        await self.link.listen(self._config.listen)

    async def start(self) -> None:
        """Start the replication link after :meth:`prepare`, by listening or by connecting in the background."""
        self._is_running = True
        self._follow_witness_use()
        self._intent_timer = asyncio.create_task(self._time_intent_periods())

        is_primary_with_witness = any(
            replica.role is PairRole.P_VOL and replica.current.arbiter is Arbiter.WITNESS for replica in self.replicas
        )
        if is_primary_with_witness:
            self._delayed_start = asyncio.create_task(self._start_link(RESTART_LINK_DELAY_SECONDS))
        else:
            await self._start_link(0.0)

    async def _start_link(self, delay_seconds: float) -> None:
        if delay_seconds:
            log.info(
                "replication link: starting in %g s, so that %s can take over first",
                delay_seconds,
                self.sites.peer,
                extra=STEP,
            )
            await asyncio.sleep(delay_seconds)
        await self.link.start(self._config.listen, *self._config.peer_addresses)

    async def _time_intent_periods(self) -> None:
        while True:
            await asyncio.sleep(WRITE_INTENT_PERIOD_SECONDS)
            for control in self.controls.values():
                control.pair.intent_cleaner.end_period()

    @asynccontextmanager
    async def reconfiguring(self, config: RemoteCopyConfig, tls: LinkTls | None) -> AsyncIterator[None]:
        """Apply new link settings to all further connections, unless the body raises. Raises UserError."""
        try:
            await self.link.listen(config.listen)
            yield
        except BaseException:
            await self.link.listen(self._config.listen)
            raise
        self._config = config
        self.link.reconfigure(config.peer_addresses, tls)

    def set_witness_endpoints(self, endpoints: frozenset[str]) -> None:
        """Record the URLs to which the witness client now sends its requests."""
        self._registers.set_endpoints(endpoints)
        self._has_witness = bool(endpoints)
        self._follow_witness_use()
        self.first_contact.on_witness_changed()
        for group in self.groups:
            group.replicas.changes.notify()  # without a witness, ForcedTakeover has no timer
        self._failover.send_heartbeat()  # so that the peer stops reporting its pairs as protected

    @property
    def is_witness_shared(self) -> bool:
        """True if both arrays can use the witness, so that it becomes the arbiter of a pair that reaches PAIR."""
        return self._registers.is_usable and self._registers.is_usable_by_peer

    def _follow_witness_use(self) -> None:
        """Start or stop the polls of the witness. Automatic failover needs them also to report a missing one."""
        if not self._is_running:
            return
        has_pairs = bool(self.controls or self.offline_pairs)
        is_used = (self._has_witness and has_pairs) or any(each.identity.needs_arbiter for each in self.replicas)
        if is_used and self._witness_polls is None:
            self._witness_polls = asyncio.create_task(self._registers.poll_forever())
        elif not is_used:
            self._stop_witness_polls()

    def _stop_witness_polls(self) -> None:
        if self._witness_polls is not None:
            self._witness_polls.cancel()
        self._witness_polls = None

    async def read_peer_witness_counter(self) -> int:
        """Return the number that the peer increments at the witness while it has pairs, or 0 if that is unknown."""
        with suppress(StoreUnreachable):
            if self._has_witness:
                return await self._registers.read_peer_counter()
        return 0

    async def check_witness(self) -> None:
        """Learn at the witness whether this array is outdated, and publish its retired peers. Raises VolumeError.

        The polls do so too, but an array without pairs runs none, and a starting array cannot wait for them.
        """
        if self.retired_peers or not self.link.is_up:
            with suppress(StoreUnreachable):
                if await self._registers.check_own_state():
                    self.first_contact.on_outdated(_WITNESS)

        if self.first_contact.hold is Hold.RESTARTING and self._has_witness:
            suspended = [each for each in self.replicas if each.state in SUSPENDED_STATES]
            await asyncio.gather(*(poll_takeover_logs(each, self._registers.read_untrusted) for each in suspended))

    @property
    def is_linked(self) -> bool:
        """True while the link is up, and the handshakes of the pairs have started."""
        return self._peer_pairs is not None

    @property
    def retired_peers(self) -> Sequence[str]:
        """The identities of the peers that were replaced, oldest first."""
        return self.replacement.retired_peers

    def list_won_registers(self) -> Mapping[str, str]:
        """Implement ``LocalArray``."""
        if all(control.replica.is_connected for control in self.controls.values()):  # saves time at each poll
            return {}
        return list_won_registers(self.replicas)

    async def confirm_mirroring(self) -> bool:
        """Implement ``LocalArray``."""
        return await self._enrolment.confirm_mirroring()

    async def on_retired(self) -> None:
        """Implement ``LocalArray``."""
        await self.replacement.on_retired()

    async def on_rolled_back(self) -> bool:
        """Mark the replicas as quarantined, because the witness has seen a later state of this array.

        A starting array first waits for the link, with its replicas on hold. Return False if it has opened: the peer
        knows whether it has relied on that state. Raises VolumeError.
        """
        self.first_contact.on_outdated(_WITNESS)
        if self.first_contact.hold is Hold.OUTDATED:
            await asyncio.sleep(ROLLBACK_LINK_WAIT_SECONDS)
            if self.first_contact.hold is not Hold.OUTDATED:
                return False
        if self.link.is_up:
            return False

        await self._save_rollback(frozenset({self.sites.serial}))
        self.first_contact.on_rollback_saved()
        return True

    def poll_witness_now(self) -> None:
        """Poll the witness, send a heartbeat and select the first arbiter without waiting for their intervals.

        Use this only while the pairs are being set up, because the tolerance for failures is counted in polls.
        """
        self._witness_timer.expire()
        self._failover.send_heartbeat()
        for select_first_arbiter in filter(None, [group.replicas.on_saved for group in self.groups]):
            select_first_arbiter()  # the pairs may have reached PAIR before the witness was usable

    def announce_stop(self) -> None:
        """Inform the peer of a planned stop, and leave the tiebreaks to it from now on."""
        self._failover.announce_stop()

    def start_resync_wait(self) -> ResyncWait:
        """Return the wait in which a stopping array lets its peer catch up."""
        return self._failover.start_resync_wait(time.monotonic)

    @property
    def can_hand_over_early(self) -> bool:
        return self._failover.can_hand_over_early

    async def hand_over_early(self, groups: Collection[PairGroup]) -> None:
        """During a planned stop, let the peer take over those ``groups`` that are in sync."""
        await self._failover.hand_over_early(groups)

    async def crash(self) -> None:
        """Close the link at once, for tests. :meth:`stop` then hands over no pair and clears no write-intent log."""
        self._has_crashed = True
        if self._delayed_start is not None:
            self._delayed_start.cancel()
        self.link.close()
        for tiebreak in filter(None, [group.tiebreak for group in self.groups]):
            await tiebreak.stop()  # this ends the host commands that wait for its result

    async def stop(self) -> None:
        """Stop the tasks that need the link, then the link, and then the pairs' operations in flight."""
        if self._delayed_start is not None:
            self._delayed_start.cancel()
            await asyncio.wait([self._delayed_start])
        await self.first_contact.stop()
        await self._generations.stop()
        await self._failover.stop(() if self._has_crashed else self.groups)
        self._is_running = False
        self._stop_witness_polls()

        # Clear the write-intent logs, so that the next resync need not copy the recently written regions.
        if self._intent_timer is not None:
            self._intent_timer.cancel()
            controls = () if self._has_crashed else self.controls.values()
            clearing = [control.pair.intent_cleaner.start_final_cleaning() for control in controls]
            await asyncio.wait([self._intent_timer, *clearing], timeout=STOP_CHECKPOINT_TIMEOUT_SECONDS)

        await self.link.stop()
        for group in self.groups:
            await group.stop()
        for control in self.controls.values():
            await control.stop()

        await self._barrier.reset()
        await self.release.stop()
        await self.shared_target.stop()
        if self._refusal_task is not None:
            await asyncio.gather(self._refusal_task, return_exceptions=True)

    async def accept_replacement(self) -> None:
        """Durably retire the lost peer, and accept the next array that has its serial number and no pair records.

        Each pair that has a current P-VOL here is then copied to that array automatically, also after a restart. Hosts,
        WWIDs and reservations are not affected. Raises PairRefused with PEER_REACHABLE if the link is up, or with BUSY
        during a tiebreak. After a VolumeError or a crash, call it again.
        """
        await self.replacement.accept(rebuild=True)

    async def set_identity(self, identity: str) -> None:
        """Durably store the identity of a new peer, and discard what was known of its predecessor."""
        await self._store.save_peer_identity(self._config.peer_serial, identity)
        self._generations.reset_peer()
        self._registers.set_peer_identity(identity)
        self._peer_identity = identity

    def _expected_identity(self) -> str | None:
        """Return the array identity that the peer must present when it connects, or None if any is acceptable.

        While any pair exists or has a state change in doubt, only the array that it was created with is accepted.
        The stored identity is "" if that array is known, but is about to get a new one.
        """
        if self.replacement.is_in_progress:
            return _NO_ARRAY
        paired = any(replica.role is not PairRole.SMPL or replica.is_in_doubt for replica in self.replicas)
        return (self._peer_identity or None) if paired or self.offline_pairs else None

    def _add_history(self, hello: Hello) -> Hello:
        """Return ``hello`` with the stored facts from which the peer decides whether to accept this array."""
        created = (name for name, control in self.controls.items() if control.replica.record.committed.wwid)
        return replace(
            hello,
            created_pairs=(*created, *self.offline_pairs),
            is_blank=not self.offline_pairs and all(replica.record.is_blank for replica in self.replicas),
            retired_peers=self.replacement.retired_peers,
        )

    def _on_identity_refused(self, hello: Hello) -> None:
        own = replace(self._add_history(self.link.hello), peer_identity=self._expected_identity())
        if not own.accepts(hello):
            self.replacement.on_peer_refused(hello)
        elif self._refusal_task is None or self._refusal_task.done():
            self._refusal_task = asyncio.create_task(self._handle_refusal(hello))

    async def _handle_refusal(self, hello: Hello) -> None:
        """Stop serving the volumes that the peer's refusal of this array shows to be empty or stale."""
        if hello.identity == self._peer_identity and self._store.identity in hello.retired_peers:
            with suppress(VolumeError):  # the next refusal retries
                await self.replacement.on_retired()
        await self._detect_lost_records(hello)

    async def _detect_lost_records(self, hello: Hello) -> None:
        """Stop serving each volume that has no record of a pair that the peer has created. Ends the initial hold."""
        for name in hello.created_pairs:
            if control := self.controls.get(name):
                await record_changes.save_record_lost(control.replica, f"{self.sites.of(hello.serial)} has one")
        self.first_contact.on_contact()

    def _on_link_up(self, hello: Hello) -> None:
        if hello.identity != self._peer_identity:
            self._barrier.run_first(self._connect_new_peer(hello))
        elif rolled_back := self._generations.detect_rollback(hello):
            self._barrier.run_first(self._connect_after_rollback(hello, rolled_back))
        else:
            self._start_handshakes(hello)

    async def _connect_new_peer(self, hello: Hello) -> None:
        """Persist the identity of a new peer array, and then start the handshakes of the pairs.

        The identity must be durable before any pair change is prepared. Otherwise, after a crash, a different array
        with the same serial number could pass for this peer.
        """
        await self._detect_lost_records(hello)
        await self.set_identity(hello.identity)
        self._start_handshakes(hello)

    async def _connect_after_rollback(self, hello: Hello, serials: frozenset[str]) -> None:
        """Durably mark the arrays in ``serials`` as quarantined in each pair's record, then start the pair handshakes.

        An array is rolled back if its state is older than before, as after a restore from backup. The mark must be
        durable first, because the generation numbers that revealed the rollback will look consistent at the next
        connection.
        """
        await self._save_rollback(serials)
        self._start_handshakes(hello)

    async def _save_rollback(self, serials: frozenset[str]) -> None:
        """Durably quarantine the replicas of the arrays ``serials``, whose state is older than before."""
        serial = self.sites.serial
        replicas = [replica for replica in self.replicas if replica.role is not PairRole.SMPL]
        if replicas:
            log.error(
                "%s: rollback detected: its state is older than before (restored backup or VM snapshot); its"
                " replicas of %s reject host I/O until you choose the source of a full resync (see pairvol status)",
                " and ".join(map(self.sites.of, sorted(serials))),
                ", ".join(replica.identity.name for replica in replicas),
            )

        is_local = serial in serials
        if is_local:
            await self._on_rolled_back()
        for replica in replicas:
            if is_local:
                await record_changes.save_state_rollback(replica)
            await record_changes.save_quarantined(replica, serials)
        if is_local and self.offline_pairs:  # the peer marks its own offline replicas
            records = {name: self._store.load_pair(name) for name in self.offline_pairs}
            await self._store.save_pairs({name: with_quarantined(record, serial) for name, record in records.items()})

    def _start_handshakes(self, hello: Hello) -> None:
        self.greeting = None
        self.first_contact.on_contact()
        self.rpc = RpcConnection(self.link.send, self._rpc_handler)
        self._on_rpc_opened()

        self._peer_pairs = {pair.name: pair for pair in hello.pairs}
        for group in self.groups:
            group.on_link_up(self._peer_pairs)

        self._alua_sync.send_states()
        self.shared_target.on_link_up(hello, self.link.send)
        self._failover.send_heartbeat()
        self._generations.on_link_up(hello)
        self.publish_facts(self._published_facts)

    def _on_pairs_advertised(self, pairs: Mapping[str, AdvertisedPair], changed: Collection[str]) -> None:
        """Handle a PAIRS frame. A pair that is not among the ``changed`` ones stays connected, but may differ now."""
        before = self._peer_pairs or {}
        self._peer_pairs = pairs
        self._barrier.run_first(self._restart_handshakes(changed))

        for name, control in self.controls.items():
            if name in changed or name not in pairs or pairs[name] == before.get(name):
                continue
            control.on_advertised(pairs[name])
            if control.pair.handshake.reject_reason:  # the peer's volume may have been too small
                self.advertise([name], [control.group.name])

    async def _restart_handshakes(self, changed: Collection[str]) -> None:
        """Repeat the handshake for each pair that the peer has reconfigured.

        These pairs handle this like a link loss followed by a reconnection.
        """
        controls = [control for name, control in self.controls.items() if name in changed]
        await asyncio.gather(*(control.on_link_down(f"pair reconfigured on {self.sites.peer}") for control in controls))
        if self._peer_pairs is not None:
            for group in self._groups_containing(changed):
                group.on_link_up(self._peer_pairs, changed)

    async def _on_link_down(self, reason: str) -> None:
        await self._barrier.reset()  # deliver link-up and the received frames to the pairs before link-down
        if self.rpc is not None:
            self.rpc.close()
        self.rpc = self._peer_pairs = None
        self.received_facts = b""
        self._failover.on_link_down()
        self._generations.on_link_down()
        await asyncio.gather(*(control.on_link_down(reason) for control in self.controls.values()))

    def _try_apply_write(self, frame: Frame) -> bool:
        control = self._by_ldev.get(frame.pair)
        return control is not None and control.pair.s_vol.try_apply_write(frame)

    def _is_dispensable(self, ldev: int) -> bool:
        """Return True if the peer accepts writes without this replica, as always with automatic failover."""
        control = self._by_ldev.get(ldev)
        return control is not None and control.replica.record.effective_fence is FenceLevel.NEVER

    def _on_write_stalled(self, ldev: int) -> None:
        if control := self._by_ldev.get(ldev):
            control.pair.s_vol.on_write_stalled()

    async def _on_frame(self, frame: Frame) -> None:
        """Dispatch a frame of the peer. The types listed here concern the whole array, and all others one pair."""
        await self._barrier.admit()

        if frame.type is FrameType.PORT_GROUPS:
            self._alua_sync.receive(frame)
        elif frame.type is FrameType.PORTALS:
            self.shared_target.receive(frame)
        elif frame.type is FrameType.HEARTBEAT:
            self._failover.on_heartbeat(frame)
        elif frame.type is FrameType.RPC:
            if self.rpc is not None:
                self.rpc.receive(frame)
        elif frame.type is FrameType.HEALTH:
            self.received_facts = bytes(frame.payload)
        elif frame.type is FrameType.GENERATION:
            await self._generations.receive(frame)
        elif frame.type is FrameType.PAIRS:
            update = PairsUpdate.decode(frame.payload)
            self._on_pairs_advertised({pair.name: pair for pair in update.pairs}, frozenset(update.changed))
        elif control := self._by_ldev.get(frame.pair):
            await control.receive(frame)
        else:
            self.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.NO_SUCH_PAIR))
