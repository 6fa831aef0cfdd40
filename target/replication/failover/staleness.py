"""Staleness notices, by which the replicas of active/passive pairs learn that they are stale without a link. [C]

Each array keeps one notice at the witness. While the link is down, it lists the pairs whose P-VOL here has acknowledged
writes alone, or has taken over by force. The peer then records what the link would have shown:

- Its S-VOL lacks those writes. A takeover there needs ``--incomplete``, and changes the WWID. A quorum disk is exempt,
  because its owner writes all the time, and its cluster must not lose it.
- Its P-VOL has been superseded, and stops serving hosts. It does so even if the takeover has changed the WWID, because
  each further write would be one more that a resync must discard. Its data stays, and can still be the resync source.
  If the new P-VOL has acknowledged writes, the first rule applies to the superseded one too.
- Its takeover has been overruled: the notice's author learned of that takeover, and then took over too. The overruled
  P-VOL stops serving hosts. If neither array knew of the other's takeover, their order is unknown, and both continue.

No write waits for the witness, and no replica is promoted. A missing notice therefore proves nothing.

A notice is void once the arrays have connected again, and an entry is void in a later epoch. Active/active pairs use
``target.replication.failover.forced_takeover`` instead, whose records are tied to an arbiter.
"""

import logging
from asyncio import gather
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Protocol

from storage_model.formats import Message
from storage_model.pair.generation import Generation
from storage_model.pair.record import SUSPENDED_STATES, PairRecord
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.timeouts import STALENESS_POLL_SECONDS
from target.replication.failover.forced_takeover import yield_to_takeover
from target.replication.replica.replica import Replica
from target.replication.witness.signed_store import SignedStore
from target.replication.witness.store import StoreUnreachable

log = logging.getLogger("pairvol.pair")


class StalenessEntry(Message, frozen=True):
    """A P-VOL that serves hosts alone."""

    pair: str
    epoch: int
    """The latest epoch in which the peer's replica is stale."""
    has_writes: bool = False
    has_taken_over: bool = False
    overruled_epoch: int = 0
    """The epoch of the peer's takeover that this one has overruled, or 0."""


class StalenessNotice(Message, frozen=True):
    """An array's record at the witness. ``generation`` is its generation number, which increases at each connection."""

    generation: int = 0
    entries: tuple[StalenessEntry, ...] = ()


class NoticeSource(Protocol):
    """The members of ``Peer`` that the exchange uses. They are documented there."""

    @property
    def replicas(self) -> Sequence[Replica]: ...
    @property
    def generation(self) -> Generation: ...
    @property
    def is_linked(self) -> bool: ...


class StalenessExchange:
    """The exchange of notices for all active/passive pairs of one array."""

    def __init__(self, peer: NoticeSource, witness: SignedStore, sleep: Callable[[float], Awaitable[None]]) -> None:
        self._peer = peer
        self._witness = witness
        self._sleep = sleep
        self._is_withdrawn = False  # True if the witness is known to have no entry of this array

    async def watch(self) -> None:
        """Exchange notices periodically, until cancelled."""
        while True:
            await self.exchange()
            await self._sleep(STALENESS_POLL_SECONDS)

    async def exchange(self) -> None:
        """Update this array's notice, and apply the peer's. Does nothing if the witness is unreachable."""
        with suppress(StoreUnreachable):
            if self._peer.is_linked:
                await self._withdraw()
            elif replicas := [each for each in self._peer.replicas if _is_suspended_passive(each)]:
                await self._publish(replicas)
                await self._apply_peer_notice(replicas)

    async def _withdraw(self) -> None:
        """Empty the notice, which would become valid again if both arrays were restored from backups."""
        if not self._is_withdrawn:
            self._is_withdrawn = await self._store(StalenessNotice())

    async def _publish(self, replicas: Iterable[Replica]) -> None:
        if entries := tuple(filter(None, map(_make_entry, replicas))):
            self._is_withdrawn = False
            await self._store(StalenessNotice(self._peer.generation.own, entries))

    async def _store(self, notice: StalenessNotice) -> bool:
        """Return True if the witness has ``notice`` now. It is read first, because the witness may have lost it."""
        key = _notice_key(self._witness.identity)
        text = notice.encode().decode()
        found = await self._witness.read(key)
        is_stored = found.text == text or (found.value is None and not notice.entries)
        return is_stored or (await self._witness.replace(key, found, text)).text == text

    async def _apply_peer_notice(self, replicas: Iterable[Replica]) -> None:
        found = await self._witness.read(_notice_key(self._witness.peer_identity))
        notice = StalenessNotice.decode(found.text or "{}")
        entries = {entry.pair: entry for entry in notice.entries}
        named = [each for each in replicas if each.identity.name in entries]
        await gather(*(self._apply(notice, entries[each.identity.name], each) for each in named))

    async def _apply(self, notice: StalenessNotice, entry: StalenessEntry, replica: Replica) -> None:
        name = replica.identity.name
        peer = replica.sites.peer
        async with replica.change_lock:  # orders the saves with a handshake, and with a forced takeover
            if self._is_void(notice) or not _is_suspended_passive(replica):
                return
            if (_is_superseded(replica, entry) and not replica.is_fenced) or _is_overruled(replica, entry):
                await yield_to_takeover(replica)
            if _lacks_writes(replica, entry):
                log.warning("pair %s: this replica is stale: the witness shows writes that only %s has", name, peer)
                await replica.save_ahead(replica.identity.peer_serial)
            if entry.has_taken_over and entry.epoch > replica.record.peer_takeover_epoch:
                await replica.save_peer_takeover(entry.epoch)

    def _is_void(self, notice: StalenessNotice) -> bool:
        return self._peer.is_linked or notice.generation < self._peer.generation.peer


def _is_suspended_passive(replica: Replica) -> bool:
    return not replica.has_auto_failover and replica.state in SUSPENDED_STATES


def _make_entry(replica: Replica) -> StalenessEntry | None:
    """Return the entry for a suspended replica, or None if the peer's replica is not known to be stale."""
    record = replica.record
    identity = replica.identity
    has_writes = identity.serial in record.ahead
    has_taken_over = record.committed.superseded == identity.peer_serial
    if replica.role is not PairRole.P_VOL or not (has_writes or has_taken_over):
        return None
    epoch = _last_stale_epoch(record)
    return StalenessEntry(identity.name, epoch, has_writes, has_taken_over, record.committed.overruled_epoch)


def _last_stale_epoch(record: PairRecord) -> int:
    """Return the prepared epoch, which the peer may have committed, unless it is a resync. Otherwise the committed."""
    prepared = record.prepared
    return record.committed.epoch if prepared is None or prepared.state is PairState.COPY else prepared.epoch


def _lacks_writes(replica: Replica, entry: StalenessEntry) -> bool:
    """Return True if ``entry`` is news that the local S-VOL, or superseded P-VOL, lacks acknowledged writes."""
    record = replica.record
    if replica.identity.is_quorum or not (replica.role is PairRole.S_VOL or _is_superseded(replica, entry)):
        return False
    is_current = entry.epoch >= record.committed.epoch
    return entry.has_writes and is_current and not record.is_known_stale(replica.identity.serial)


def _is_superseded(replica: Replica, entry: StalenessEntry) -> bool:
    """Return True if ``entry`` shows a takeover from the local P-VOL, which has not taken over itself."""
    committed = replica.record.committed
    if replica.role is not PairRole.P_VOL or committed.superseded:
        return False
    return entry.has_taken_over and entry.epoch > committed.epoch


def _is_overruled(replica: Replica, entry: StalenessEntry) -> bool:
    """Return True if ``entry`` is news that the peer has taken over after it had learned of the local takeover."""
    committed = replica.record.committed
    if committed.superseded != replica.identity.peer_serial or replica.is_rolled_back:
        return False
    return entry.has_taken_over and entry.overruled_epoch >= committed.epoch


def _notice_key(identity: str) -> str:
    return f"pairvol/stale/{identity}"
