"""Takeover logs, by which a disconnected replica of any pair learns at the witness what the link would have shown. [C]

For each pair and each name in ``takeover_logs``, the witness holds an append-only log of write-once registers,
``NAME/PAIR/1``, ``/2`` and so on. An array appends an entry after a forced takeover, after a forced delete that keeps
the WWID, and once it has acknowledged writes alone. Its last entry replaces its earlier ones. The peer polls the log:

- A P-VOL stops serving hosts if the entry has precedence (``storage_model.pair.precedence``). It does so even if the
  takeover has changed the WWID, because each further write would be one more that a resync must discard.
- A replica that serves no host records that it lacks the peer's writes. A takeover there then needs ``--incomplete``,
  and changes the WWID. An active/passive quorum disk is exempt, because its owner writes all the time, and its cluster
  must not lose it.

A resync leads to a new name. But a name that is derived from an epoch number returns if both arrays are restored, or if
the pair is created again. A connected array therefore reads such a log once, and replaces an obsolete entry of its own.

This is best effort: no command waits for the witness, and both arrays may accept writes until the poll.
"""

import logging
from asyncio import gather
from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

from storage_model.pair.precedence import Precedence
from storage_model.pair.record import SUSPENDED_STATES, PairEpoch
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.tiebreak import epoch_logs, is_p_vol_arbiter, takeover_logs
from storage_model.pair.timeouts import TAKEOVER_POLL_SECONDS, TAKEOVER_POLLED_PAIRS_PER_SECOND
from target.replication.replica import failover_state, record_changes
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup

log = logging.getLogger("pairvol.pair")

type ReadRegister = Callable[[str], Awaitable[str | None]]

_UNFORCED = "unforced "
"""The prefix of an entry without a forced operation. It is part of the format of the logs at the witness."""
_WRITTEN = " written"


class TakeoverRegisters(Protocol):
    """Write-once registers at the witness. ``WitnessRegisters`` documents the members."""

    @property
    def is_configured(self) -> bool: ...
    async def read(self, register: str) -> str | None: ...
    async def create(self, register: str, value: str) -> str | None: ...
    async def set_if_absent(self, register: str, value: str) -> str | None: ...


class _Entry(NamedTuple):
    """The state of one array's replica. The defaults apply to an array that has no entry."""

    serial: str
    forced_at: int = 0
    has_writes: bool = False

    @classmethod
    def parse(cls, text: str) -> _Entry:
        serial, _, forced_at = text.removeprefix(_UNFORCED).removesuffix(_WRITTEN).rpartition(" ")
        return cls(serial, int(forced_at), text.endswith(_WRITTEN))

    def format(self) -> str:
        prefix = "" if self.forced_at else _UNFORCED
        suffix = _WRITTEN if self.has_writes else ""
        return f"{prefix}{self.serial} {self.forced_at}{suffix}"


class _Log(NamedTuple):
    """The content of one takeover log."""

    name: str
    pair: str
    entries: list[_Entry]

    @property
    def next_register(self) -> str:
        return f"{self.name}/{self.pair}/{len(self.entries) + 1}"

    def find_last(self, serial: str) -> _Entry:
        return next((each for each in reversed(self.entries) if each.serial == serial), _Entry(serial))


class ForcedTakeover:
    """The loop that keeps the takeover logs of one group. ``count_pairs`` returns the number of the array's pairs."""

    def __init__(
        self,
        replicas: ReplicaGroup,
        witness: TakeoverRegisters,
        sleep: Callable[[float], Awaitable[None]],
        count_pairs: Callable[[], int] = lambda: 1,
    ) -> None:
        self._replicas = replicas
        self._witness = witness
        self._sleep = sleep
        self._count_pairs = count_pairs
        self._checked_epochs: dict[str, PairEpoch] = {}  # by pair: the last epoch whose log had no obsolete entry

    async def watch(self) -> None:
        """Repeat :meth:`exchange` whenever a replica needs it, until cancelled."""
        while True:
            await self.exchange()
            await self._sleep(max(TAKEOVER_POLL_SECONDS, self._count_pairs() / TAKEOVER_POLLED_PAIRS_PER_SECOND))
            await self._replicas.changes.wait_until(lambda: any(map(self._is_due, self._replicas.values())))

    async def exchange(self) -> None:
        """Apply the peer's entries, and update this array's. After a failure, the next call retries."""
        if not self._replicas.is_partitioned:  # the requests would delay the tiebreak
            await gather(*map(self._exchange, filter(self._is_due, self._replicas.values())))

    def _is_due(self, replica: Replica) -> bool:
        """Return True if ``replica`` is disconnected and must poll its logs, or must check for an obsolete entry."""
        committed = replica.record.committed
        if not self._witness.is_configured or replica.is_quarantined:
            return False
        if not replica.is_connected:
            return replica.state in SUSPENDED_STATES or bool(failover_state.get_precedence(replica).forced_at)

        can_name_repeat = replica.role is not PairRole.SMPL and not committed.arbiter
        return can_name_repeat and self._checked_epochs.get(replica.identity.name) != committed

    async def _exchange(self, replica: Replica) -> None:
        if replica.is_connected:
            await self._replace_obsolete_entry(replica)
            return

        for takeover_log in await poll_takeover_logs(replica, self._witness.read):
            await self._publish(replica, takeover_log)

    async def _publish(self, replica: Replica, takeover_log: _Log) -> None:
        """Append this array's entry to ``takeover_log``, unless the log has it or there is nothing to report."""
        entry = _make_entry(replica)
        if entry in (_Entry(entry.serial), takeover_log.find_last(entry.serial)):
            return
        if replica.is_quarantined or takeover_log.name not in _list_writable_logs(replica):
            return

        # Claim the tiebreak register too, so that a peer that has not run its tiebreak yet loses it.
        needs_claim = entry.forced_at and not is_p_vol_arbiter(takeover_log.name)
        if not needs_claim or await self._witness.set_if_absent(takeover_log.name, entry.serial) is not None:
            await self._witness.create(takeover_log.next_register, entry.format())

    async def _replace_obsolete_entry(self, replica: Replica) -> None:
        """Override an entry of this array that remains from an earlier use of the log's name."""
        committed = replica.record.committed
        entry = _make_entry(replica)
        takeover_log = await _read_log(self._witness.read, epoch_logs(committed)[0], replica.identity.name)
        if takeover_log is None:
            return

        if takeover_log.find_last(entry.serial) in (entry, _Entry(entry.serial)):
            self._checked_epochs[replica.identity.name] = committed
        else:
            await self._witness.create(takeover_log.next_register, entry.format())


async def poll_takeover_logs(replica: Replica, read: ReadRegister) -> list[_Log]:
    """Apply the peer's entries to a suspended and disconnected ``replica``. Return the logs that could be read."""
    identity = replica.identity
    logs = []
    for name in takeover_logs(replica.record):
        takeover_log = await _read_log(read, name, identity.name)
        if takeover_log is not None:
            logs.append(takeover_log)

    for takeover_log in logs:
        entry = takeover_log.find_last(identity.peer_serial)
        if entry == _Entry(entry.serial):
            continue
        async with replica.change_lock:  # orders the saves with a handshake, and with a forced takeover
            is_current = takeover_log.name in takeover_logs(replica.record) and not replica.is_connected
            if is_current and replica.state in SUSPENDED_STATES:
                await _apply(replica, entry)
    return logs


async def _apply(replica: Replica, entry: _Entry) -> None:
    """Yield to the peer, or record that the replica is stale, if the peer's ``entry`` requires that."""
    identity = replica.identity
    replica.peer.note_forced(entry.forced_at)
    if _is_overruled(replica, entry):
        await record_changes.yield_to_peer(replica, f"the witness shows a forced takeover by {identity.peer_name}")

    if _lacks_writes(replica, entry):
        peer = identity.peer_name
        log.warning("pair %s: this replica is stale: the witness shows writes that only %s has", identity.name, peer)
        await record_changes.save_ahead(replica, identity.peer_serial)


def _is_overruled(replica: Replica, entry: _Entry) -> bool:
    if not entry.forced_at:
        return False
    of_peer = Precedence(entry.forced_at, has_taken_over=True, serial=entry.serial)
    return of_peer > failover_state.get_precedence(replica)


def _lacks_writes(replica: Replica, entry: _Entry) -> bool:
    """Return True if ``entry`` is news that the local S-VOL, or fenced P-VOL, lacks acknowledged writes."""
    if replica.identity.is_won_by_claim or not (replica.role is PairRole.S_VOL or replica.is_fenced):
        return False
    return entry.has_writes and not replica.record.is_known_stale(replica.identity.serial)


def _make_entry(replica: Replica) -> _Entry:
    serial = replica.identity.serial
    has_writes = replica.role is PairRole.P_VOL and serial in replica.record.ahead
    return _Entry(serial, failover_state.get_precedence(replica).forced_at, has_writes)


def _list_writable_logs(replica: Replica) -> tuple[str, ...]:
    """Return the logs for this array's entry. In that of a prepared resync, the entry would outlast the copy."""
    record = replica.record
    if record.prepared is not None and record.prepared.state is PairState.COPY:
        return epoch_logs(record.committed)
    return takeover_logs(record)


async def _read_log(read: ReadRegister, name: str, pair: str) -> _Log | None:
    """Return a log, or None if the witness is unusable. Nothing is cached, because the witness may lose entries."""
    takeover_log = _Log(name, pair, [])
    while text := await read(takeover_log.next_register):
        takeover_log.entries.append(_Entry.parse(text))
    return None if text is None else takeover_log
