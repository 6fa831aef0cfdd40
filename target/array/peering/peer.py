"""The peer array: owns the replication link and dispatches its events and frames to the pairs. [IO]"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cached_property, partial

from storage_model.event_marks import STEP
from storage_model.pair.generation import Generation
from storage_model.pair.record import Restart
from storage_model.pair.request import PairRequest
from storage_model.pair.states import Arbiter, PairRole
from storage_model.pair.timeouts import (
    RESTART_LINK_DELAY_SECONDS,
    WRITE_INTENT_PERIOD_SECONDS,
)
from storage_model.process.listening_sockets import ListeningSockets, Purpose
from storage_model.process.local_users import find_tcp_user, is_own_user
from storage_model.process.version import VERSION
from storage_model.protocol.hello_frames import (
    VERSIONS,
    AdvertisedPair,
    Hello,
    PairsUpdate,
)
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.site_names import SiteNames
from target.api.site_facts import GreetingFacts
from target.array.peering.peer_admission import PeerAdmission
from target.array.peering.peer_fact import PeerFact
from target.array.peering.peer_pairs import PeerPairs
from target.array.peering.rollback import Rollback
from target.array.peering.shared_target import SharedTarget
from target.array.peering.witness_polls import WitnessPolls
from target.configuration.remote_copy import RemoteCopyConfig
from target.replication.control.alua_sync import AluaSync
from target.replication.control.control import PairControl
from target.replication.control.first_contact import FirstContact
from target.replication.control.group import PairGroup
from target.replication.control.replacement import Replacement
from target.replication.control.restart import fence_after_restart, needs_handshake, wait_until_resumed
from target.replication.failover.host_reach import HostReach
from target.replication.failover.monitor import FailoverMonitor
from target.replication.failover.planned_stop import ResyncWait
from target.replication.failover.self_fencing import SelfFencing
from target.replication.link.event_barrier import EventBarrier
from target.replication.link.generation_exchange import GenerationExchange
from target.replication.link.heartbeat import Heartbeat
from target.replication.link.rpc import RpcConnection, RpcHandler
from target.replication.link.tls import LinkTls
from target.replication.link.transport import LinkTransport
from target.replication.replica.replica import Replica
from target.replication.resync.resync_queue import ResyncQueue
from target.replication.witness.signed_store import SignedStore
from target.replication.witness.store import KeyValueStore
from target.runtime.background_tasks import gather_all
from target.runtime.machine_identity import read_boot_id
from target.scsi.unit.alua import TargetPortGroups
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")

STOP_CHECKPOINT_TIMEOUT_SECONDS = 1.0  # how long a shutdown waits for the write-intent logs to be cleared


class Peer:
    """This array's connection to its peer, and the pairs that are replicated over it.

    ``ports`` holds this array's ALUA target port groups. ``peer_ports`` is a local copy of the peer's groups, which
    this object keeps up to date. Implements ``ArrayPairs`` for the pairs.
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
        self.pairs = PeerPairs()
        self.controls = self.pairs.controls
        self.rpc: RpcConnection | None = None
        """The channel for management commands; None while the link is down."""
        self._rpc_handler = rpc_handler
        self._on_rpc_opened = on_rpc_opened
        self._config = config
        self._store = store
        self._rollback = Rollback(self.pairs, store, sites, on_rolled_back)
        self.replacement = Replacement(self, store, sites, time.monotonic, asyncio.sleep)
        self.first_contact = FirstContact(witness, sites, store.identity, asyncio.sleep, on_hold_changed)

        hello = Hello(sites.serial, config.peer_serial, (), VERSIONS, store.identity, release=VERSION)
        hello = replace(hello, target_name=shared_target.name)
        self._admission = PeerAdmission(hello, self.pairs, store, sites, self.replacement, self.first_contact)
        self._barrier = EventBarrier()
        self.shared_target = shared_target
        save_release = partial(store.save_peer_release, config.peer_serial)
        self.release = PeerFact(store.load_peer_release(config.peer_serial), save_release)
        """The release that the peer last announced, which a newly installed version checks."""
        self.link = self._create_link(hello, tls, sockets)
        self.greeting: GreetingFacts | None = None
        """The reason why the peer does not connect although it is running, if the management service has found one."""

        self._has_crashed = False
        self._delayed_start: asyncio.Task[None] | None = None
        self._intent_timer: asyncio.Task[None] | None = None

        self.received_facts = b""
        """The payload of the peer's latest HEALTH frame on this connection."""
        self._published_facts = b""
        self._generations = GenerationExchange(store, (sites.serial, config.peer_serial), self.link, asyncio.sleep)
        self._alua_sync = AluaSync(ports, peer_ports, self.link.send)

        self.witness = SignedStore(witness, store.signer, self.identity or "")
        self.witness_polls = WitnessPolls(
            self.witness,
            store,
            sites,
            pairs=self.pairs,
            link=self.link,
            generations=self._generations,
            replacement=self.replacement,
            first_contact=self.first_contact,
            rollback=self._rollback,
        )
        self._registers = self.witness_polls.registers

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

    def _create_link(self, hello: Hello, tls: LinkTls | None, sockets: ListeningSockets) -> LinkTransport:
        """Return the replication link, not yet started, with its events connected to this object."""
        return LinkTransport(
            hello,
            self._on_link_up,
            self._on_link_down,
            self._on_frame,
            self._admission.get_expected_identity,
            sites=self.sites,
            sockets=sockets,
            write_now=self.pairs.try_apply_write,
            on_disk_stall=self.pairs.on_write_stalled,
            is_dispensable=self.pairs.is_dispensable,
            is_disk_blocked=self.pairs.is_disk_blocked,
            is_peer_new=lambda: self.is_new,
            get_generation=lambda: self._generations.generation,
            get_pairs=lambda: tuple(map(PairControl.describe, self.controls.values())),
            add_history=self._admission.add_history,
            on_identity_refused=self._admission.on_identity_refused,
            on_release_announced=self.release.on_announced,
            explain_wrong_user=self._explain_wrong_user,
            tls=tls,
        )

    def _explain_wrong_user(self, transport: asyncio.BaseTransport) -> str:
        """Return the reason why the user at the other end of a connection without TLS is not the peer's, or ""."""
        if not self._config.checks_peer_user:
            return ""
        user = find_tcp_user(transport)
        if user is None:
            return "the link has no TLS, and the user at its other end is unknown; give both sites certificates"
        if is_own_user(user) or user == self._config.peer_uid:
            return ""
        return (
            f"the link has no TLS, and user {user} is at its other end; if that user runs {self.sites.peer}, set"
            f" peer_uid = {user} in [remote_copy] of {self.sites.of(self.link.hello.serial)}"
        )

    @cached_property
    def resync_queue(self) -> ResyncQueue:
        """The queue that the automatic resyncs of all groups share."""
        return ResyncQueue(asyncio.sleep)

    @property
    def replicas(self) -> list[Replica]:
        return self.pairs.replicas

    @property
    def groups(self) -> list[PairGroup]:
        return self.pairs.groups

    @property
    def offline_pairs(self) -> Collection[str]:
        return self.pairs.offline

    @property
    def identity(self) -> str | None:
        """The peer's identity; None before the first contact, and ``ANY_BLANK_ARRAY`` while it is being replaced."""
        return self._admission.identity

    @property
    def is_new(self) -> bool:
        """True until the first connection with the peer, or with the machine that has replaced it."""
        return self._admission.identity is None or self.replacement.is_awaited

    @property
    def generation(self) -> Generation:
        """The stored generation numbers. This array's increases with every connection."""
        return self._generations.generation

    @property
    def is_witness_responding(self) -> bool:
        """True if this array can use the witness, and its latest poll succeeded."""
        return self._registers.is_responding

    @property
    def isolation_reason(self) -> str:
        """The failure of the state directory for which this array has dropped the link, or ""."""
        return self._self_fencing.reason

    def publish_facts(self, payload: bytes) -> None:
        """Send this array's health facts to the peer, now and after each reconnection."""
        self._published_facts = payload
        if payload and self.pairs.advertised is not None:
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
        if self.pairs.advertised is not None:
            for group in self.pairs.list_groups_of(changed):
                group.on_link_up(self.pairs.advertised, changed)

    @property
    def restart(self) -> Restart:
        """The way in which the previous run has ended. It is valid until :meth:`enable_failover`."""
        if self._store.has_lost_power(read_boot_id()):
            return Restart.LOST_POWER
        return Restart.UNCLEAN_STOP if self._store.has_stopped_uncleanly() else Restart.RESTARTED

    async def fence_after_restart(self) -> None:
        """Apply the array's start to the records of all groups, before their pairs start. Raises VolumeError."""
        restart = self.restart
        await gather_all(fence_after_restart(group.replicas, restart) for group in self.groups)

    async def enable_failover(self) -> None:
        """Start the failover tasks of new groups, and the polls of the witness if a pair needs them.

        Call this after adding pairs and before starting them, and after changing their settings.
        """
        self.witness_polls.follow_use()
        self._failover.watch(self.groups)

        # This follows the fences, so that a start that ends before they are durable is repeated.
        if self.controls or self.offline_pairs:
            self._store.record_startup(read_boot_id())

    def find_group(self, name: str, is_active_active: bool) -> PairGroup | None:
        """Implement ``ArrayPairs``."""
        return self.pairs.find_group(name, is_active_active)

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
        knows_peer = self._admission.identity is not None
        self.first_contact.start(knows_peer=knows_peer, uses_witness=uses_witness, has_pairs=bool(self.replicas))
        if waiting := [replica for replica in self.replicas if needs_handshake(replica)]:
            self.first_contact.extend(partial(wait_until_resumed, waiting))
        await self.link.listen(self._config.listen)

    async def start(self) -> None:
        """Start the replication link after :meth:`prepare`, by listening or by connecting in the background."""
        self.witness_polls.start()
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
        self.witness_polls.set_endpoints(endpoints)
        self.first_contact.on_witness_changed()
        for group in self.groups:
            group.replicas.changes.notify()  # without a witness, ForcedTakeover has no timer
        self._failover.send_heartbeat()  # so that the peer stops reporting its pairs as protected

    def poll_witness_now(self) -> None:
        """Poll the witness, send a heartbeat and select the first arbiter without waiting for their intervals.

        Use this only while the pairs are being set up, because the tolerance for failures is counted in polls.
        """
        self.witness_polls.poll_now()
        self._failover.send_heartbeat()
        for select_first_arbiter in filter(None, [group.replicas.on_saved for group in self.groups]):
            select_first_arbiter()  # the pairs may have reached PAIR before the witness was usable

    def announce_stop(self) -> None:
        """Inform the peer of a planned stop, and leave the tiebreaks to it from now on."""
        self.link.is_stopping = True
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
        self.witness_polls.stop()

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
        await self._admission.stop()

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
        self._admission.identity = identity

    def _on_link_up(self, hello: Hello) -> None:
        if hello.identity != self._admission.identity:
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
        await self._admission.detect_lost_records(hello, is_accepted=True)
        await self.set_identity(hello.identity)
        self._start_handshakes(hello)

    async def _connect_after_rollback(self, hello: Hello, serials: frozenset[str]) -> None:
        """Durably mark the arrays in ``serials`` as quarantined in each pair's record, then start the pair handshakes.

        An array is rolled back if its state is older than before, as after a restore from backup. The mark must be
        durable first, because the generation numbers that revealed the rollback will look consistent at the next
        connection.
        """
        await self._rollback.save(serials)
        self._start_handshakes(hello)

    def _start_handshakes(self, hello: Hello) -> None:
        self.greeting = None
        self.first_contact.on_contact()
        self.rpc = RpcConnection(self.link.send, self._rpc_handler)
        self._on_rpc_opened()

        self.pairs.advertised = {pair.name: pair for pair in hello.pairs}
        for group in self.groups:
            group.on_link_up(self.pairs.advertised)

        self._alua_sync.send_states()
        self.shared_target.on_link_up(hello, self.link.send)
        self._failover.send_heartbeat()
        self._generations.on_link_up(hello)
        self.publish_facts(self._published_facts)

    def _on_pairs_advertised(self, pairs: Mapping[str, AdvertisedPair], changed: Collection[str]) -> None:
        """Handle a PAIRS frame. A pair that is not among the ``changed`` ones stays connected, but may differ now."""
        before = self.pairs.advertised or {}
        self.pairs.advertised = pairs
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
        if self.pairs.advertised is not None:
            for group in self.pairs.list_groups_of(changed):
                group.on_link_up(self.pairs.advertised, changed)

    async def _on_link_down(self, reason: str) -> None:
        await self._barrier.reset()  # deliver link-up and the received frames to the pairs before link-down
        if self.rpc is not None:
            self.rpc.close()
        self.rpc = self.pairs.advertised = None
        self.received_facts = b""
        self._failover.on_link_down()
        self._generations.on_link_down()
        await asyncio.gather(*(control.on_link_down(reason) for control in self.controls.values()))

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
        elif control := self.pairs.by_ldev.get(frame.pair):
            await control.receive(frame)
        else:
            self.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.NO_SUCH_PAIR))
