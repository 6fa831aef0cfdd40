"""Acceptance of an empty array in place of a lost peer, with no change for the survivor's hosts. [C]

The survivor takes three durable steps, which it repeats from the start after a crash:

1. It retires the identity of the lost peer. That array is refused from now on, and stops serving hosts as soon as the
   link or the witness shows it its retirement.
2. It commits an epoch for each pair that marks the peer's replica as empty (``storage_model.pair.record``).
3. It opens the link to the first array that has the peer's serial number and no pair records.
"""

import logging
from asyncio import Lock
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Protocol

from storage_model.pair.agreement import RecordsByPair
from storage_model.pair.record import PairRecord, PairRefused, with_quarantined
from storage_model.pair.replacement import is_known_to_lack_data, with_empty_peer
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, Refusal, Side
from storage_model.pair.timeouts import REPLACEMENT_SEEN_SECONDS, REPLACEMENT_WAIT_SECONDS
from storage_model.protocol.hello_frames import ANY_BLANK_ARRAY, Hello
from storage_model.shell import format_command
from storage_model.site_names import SiteNames
from target.api.advice import RESYNC, Advice, advise
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.replica import record_changes
from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.array")

MAX_RETIRED_PEERS = 16
"""The number of retired identities that are kept. An older one is still refused, but is not told why."""
_POLL_SECONDS = 0.05


class ReplacementStore(Protocol):
    """The part of the metadata store that a replacement needs. The ``save`` methods raise VolumeError."""

    def load_retired_peers(self) -> tuple[str, ...]: ...
    async def save_retired_peers(self, identities: Collection[str]) -> None: ...
    def load_pair(self, name: str) -> PairRecord: ...
    async def save_pairs(self, records: RecordsByPair) -> None: ...


class ReplacedLink(Protocol):
    """The part of the replication link that a replacement needs."""

    @property
    def is_up(self) -> bool: ...


class PeerConnection(Protocol):
    """The members of ``Peer`` that a replacement uses. They are documented there."""

    @property
    def controls(self) -> Mapping[str, PairControl]: ...
    @property
    def groups(self) -> list[PairGroup]: ...
    @property
    def offline_pairs(self) -> Collection[str]: ...
    @property
    def link(self) -> ReplacedLink: ...
    @property
    def identity(self) -> str | None: ...
    @property
    def is_witness_responding(self) -> bool: ...
    async def set_identity(self, identity: str) -> None: ...


class Replacement:
    """Both sides of a replacement: the survivor's steps, and the end of service at the retired array.

    ``clock`` returns monotonic seconds.
    """

    def __init__(
        self,
        peer: PeerConnection,
        store: ReplacementStore,
        sites: SiteNames,
        clock: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._peer = peer
        self._store = store
        self._sites = sites
        self._serials = sites.serial, sites.peer_serial
        self._clock = clock
        self._sleep = sleep
        self._lock = Lock()
        self._candidate_seen_at = float("-inf")
        self._is_retired = False
        self.is_in_progress = False
        """True while a replacement for the peer is being accepted. No array may connect meanwhile."""
        self.retired_peers = store.load_retired_peers()
        """The identities of the peers that were replaced, oldest first."""

    @property
    def has_candidate(self) -> bool:
        """True while an array with the peer's serial number and no pair records keeps trying to connect."""
        return not self._peer.link.is_up and self._clock() - self._candidate_seen_at < REPLACEMENT_SEEN_SECONDS

    @property
    def is_awaited(self) -> bool:
        """True from the acceptance of a replacement until it has connected."""
        return self._peer.identity == ANY_BLANK_ARRAY

    def on_peer_refused(self, hello: Hello) -> None:
        """Note that this array has refused the authenticated sender of ``hello``."""
        if hello.is_blank and hello.identity not in self.retired_peers:
            self._candidate_seen_at = self._clock()

    @property
    def retirement(self) -> str:
        """A message for the operator if the peer has replaced this array; otherwise empty."""
        return self._describe_retirement() if self._is_retired else ""

    def list_rebuilds(self) -> tuple[Advice, ...]:
        """Return the resync of each group or pair if an empty peer waits to be accepted."""
        if not self.has_candidate:
            return ()

        resyncs = dict[Advice, None]()
        for group in self._peer.groups:
            is_incomplete = _lacks_data(group.replicas.values())
            for name, replica in group.replicas.items():
                if replica.role is not PairRole.SMPL:
                    source = replica.sites.site or replica.sites.serial
                    resyncs[advise(RESYNC, group.name or name, from_=source, incomplete=is_incomplete)] = None
        return tuple(resyncs)

    async def before_resync(self, control: PairControl, request: PairRequest) -> PairRequest:
        """Accept a waiting replacement, if any, because ``request`` names the local replica as the resync source.

        A replacement, or candidate, is an empty array that tries to connect with the serial number of the lost peer.

        Returns the request to execute, when the pair has connected or after a timeout. Accepting advances the epoch, so
        ``request.expected_epoch`` is checked here and cleared in the result. Raises PairRefused or VolumeError.
        """
        replica = control.replica
        deadline = self._clock() + REPLACEMENT_WAIT_SECONDS
        is_rebuild = self.has_candidate or replica.record.committed.empty_at == self._sites.peer_serial
        if not is_rebuild or replica.role is PairRole.SMPL:
            return request

        if request.good_side is not _side_of(replica):
            raise PairRefused(Refusal.RECORD_LOST)
        sources = control.group.replicas.values() if request.group else [replica]
        if not request.force and _lacks_data(sources):
            raise PairRefused(Refusal.STALE)  # the peer's volumes, or its whole state, may still be recoverable

        if not self.has_candidate:
            return request  # the replacement was accepted earlier, and only its resync is left
        if request.expected_epoch not in (0, replica.record.committed.epoch):
            raise PairRefused(Refusal.EPOCH_CHANGED)

        async with self._lock:
            if self.has_candidate:  # otherwise a concurrent resync has accepted it
                await self._accept(deadline, rebuild=False)
        await self._wait_until(lambda: control.pair.handshake.has_peer_caught_up, deadline)
        return replace(request, expected_epoch=0)

    async def accept(self, *, rebuild: bool) -> None:
        """Accept a replacement. Raises PairRefused or VolumeError; ``Peer.accept_replacement`` has the details."""
        async with self._lock:
            await self._accept(self._clock() + REPLACEMENT_WAIT_SECONDS, rebuild=rebuild)

    async def _accept(self, deadline: float, *, rebuild: bool) -> None:
        peer = self._peer
        if not await self._wait_until(lambda: not any(map(self._will_be_decided, peer.groups)), deadline):
            raise PairRefused(Refusal.BUSY, "a tiebreak is in progress")
        if peer.link.is_up:
            raise PairRefused(Refusal.PEER_REACHABLE)
        self.is_in_progress = True
        try:
            await self._take_steps(rebuild=rebuild)
        finally:
            self.is_in_progress = False

    async def retire_peer(self) -> None:
        """Durably refuse all further connections of the current peer. Raises VolumeError."""
        identity = self._peer.identity
        if identity and identity not in self.retired_peers:
            self.retired_peers = (*self.retired_peers, identity)[-MAX_RETIRED_PEERS:]
        await self._store.save_retired_peers(self.retired_peers)

    async def _take_steps(self, *, rebuild: bool) -> None:
        """Retire the peer, mark its replicas as empty, and only then open the link to a blank array."""
        peer = self._peer
        await self.retire_peer()

        offline = {name: self._store.load_pair(name) for name in peer.offline_pairs}
        if offline:
            await self._store.save_pairs(
                {name: with_empty_peer(record, self._serials, rebuild=rebuild) for name, record in offline.items()}
            )
        for group in peer.groups:
            await self._mark_peer_empty(group, rebuild=rebuild)

        await peer.set_identity(ANY_BLANK_ARRAY)
        self._candidate_seen_at = float("-inf")
        peer_name = self._sites.of(self._serials[1])
        log.warning("%s: retired; an array with its serial number and no pairs may replace it", peer_name)

    def _will_be_decided(self, group: PairGroup) -> bool:
        """Return True if the group has a tiebreak that ends by itself. Without the result, hosts would be fenced."""
        wins_by_default = all(replica.current.wins_by_default for replica in group.replicas.values())
        return group.replicas.is_partitioned and (wins_by_default or self._peer.is_witness_responding)

    async def _mark_peer_empty(self, group: PairGroup, *, rebuild: bool) -> None:
        """Commit, without a vote, the epochs that mark the peer's replicas as empty. Every region becomes dirty."""
        replicas = group.replicas

        def change(records: RecordsByPair) -> RecordsByPair:
            return {name: with_empty_peer(record, self._serials, rebuild=rebuild) for name, record in records.items()}

        replicas.wake_waiters()
        async with replicas.lock(replicas):  # writes are not drained, because one may hang on a dead disk
            for replica in replicas.values():
                if replica.role is not PairRole.SMPL:
                    await replica.dirty.reset(marked=True)
            await replicas.save(change, replicas)
            for pair in group.pairs.values():
                pair.replica.peer.note_superseded_writes(has_any=False)
                pair.on_epoch_applied(pair.replica.record.committed)

    async def _wait_until(self, condition: Callable[[], bool], deadline: float) -> bool:
        while not condition() and self._clock() < deadline:
            await self._sleep(_POLL_SECONDS)
        return condition()

    async def on_retired(self) -> None:
        """Stop serving every pair, because the peer has replaced this array. Raises VolumeError."""
        if not self._is_retired:
            self._is_retired = True
            log.error("%s", self._describe_retirement())

        serial = self._serials[0]
        for control in list(self._peer.controls.values()):
            await record_changes.save_quarantined(control.replica, {serial})
        offline = ((name, self._store.load_pair(name)) for name in self._peer.offline_pairs)
        marked = {
            name: with_quarantined(record, serial) for name, record in offline if serial not in record.quarantined
        }
        if marked:
            await self._store.save_pairs(marked)

    def _describe_retirement(self) -> str:
        if not (self._peer.controls or self._peer.offline_pairs):
            name = self._sites.peer_site or self._sites.peer_serial
            command = format_command("pairvol site remove {}", name)
            return f"{self._sites.peer} has removed or replaced this site; to use it alone, run {command}"
        return (
            f"{self._sites.of(self._serials[1])} has replaced this array with a new one, so the replicas here are stale"
            " and reject host I/O; stop this array. To read its data under new WWIDs first, run"
            " pairvol cci pairsplit -S NAME --force"
        )


def _side_of(replica: Replica) -> Side:
    return Side.P_VOL if replica.role is PairRole.P_VOL else Side.S_VOL


def _lacks_data(replicas: Iterable[Replica]) -> bool:
    return any(is_known_to_lack_data(replica.record, replica.identity.serial) for replica in replicas)
