"""Exchange of forced operations and staleness through the witness, while the link is down. [C]

For each pair and each name in ``takeover_logs``, the witness holds an append-only log of write-once registers,
``NAME/PAIR/1``, ``/2`` and so on. A forced takeover, or a forced delete that keeps the WWID, appends ``SERIAL EPOCH``,
and the last entry wins. An array that serves hosts alone polls the log and self-fences if the last entry names its
peer.

An array that has acknowledged writes alone also sets ``NAME/PAIR/written-SERIAL``. From that register, a replica that
may be stale learns that it is stale.

This is best effort: no command waits for the witness, and both arrays may accept writes until the poll.
"""

import logging
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Protocol

from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.tiebreak import is_p_vol_arbiter, takeover_logs
from storage_model.pair.timeouts import TAKEOVER_PUBLISH_RETRY_SECONDS, TAKEOVER_RETRIES_PER_POLL
from storage_model.volume import VolumeError
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup

log = logging.getLogger("pairvol.pair")


class TakeoverRegisters(Protocol):
    """Write-once registers at the witness."""

    async def set_if_absent(self, register: str, value: str) -> str | None:
        """Write ``value`` if the register is empty. Return its content, or None if the outcome is unknown."""
        ...

    async def read(self, register: str) -> str | None:
        """Return the register's content, an empty string if it is unset, or None if the witness is unusable."""
        ...


class ForcedTakeover:
    """The loop that records a group's forced takeovers at the witness, and checks there for those of the peer."""

    def __init__(
        self, replicas: ReplicaGroup, witness: TakeoverRegisters, sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        self._replicas = replicas
        self._witness = witness
        self._sleep = sleep
        self._published_writes: dict[str, tuple[str, ...]] = {}  # by pair: the logs that show this array's writes
        self._checked_logs: dict[str, tuple[str, ...]] = {}  # by pair: the logs last checked for the peer's writes

    async def watch(self) -> None:
        """Exchange forced operations and staleness for each disconnected replica, until cancelled."""
        for attempt in count():
            for replica in [each for each in self._replicas.values() if each.has_auto_failover]:
                if not (replica.is_connected or self._replicas.is_partitioned or replica.is_rolled_back):
                    await self._exchange(replica, is_poll_due=attempt % TAKEOVER_RETRIES_PER_POLL == 0)
            await self._sleep(TAKEOVER_PUBLISH_RETRY_SECONDS)
            await self._replicas.changes.wait_until(self._has_disconnected_pair)

    def _has_disconnected_pair(self) -> bool:
        return not all(replica.is_connected for replica in self._replicas.values() if replica.has_auto_failover)

    async def _exchange(self, replica: Replica, *, is_poll_due: bool) -> None:
        if replica.role is PairRole.SMPL:
            if replica.record.committed.wwid_holder == replica.identity.serial:
                await self._publish(replica)
        elif _serves_alone(replica):
            await self._publish(replica)
            await self._publish_writes(replica)
            if is_poll_due:
                await self._poll(replica)
        elif is_poll_due or self._checked_logs.get(replica.identity.name) != takeover_logs(replica.record):
            await self._check_peer_writes(replica)

    async def _publish(self, replica: Replica) -> None:
        """If an operator forced an operation at this array, write it to the witness so that the peer stops serving.

        Does nothing if it is already recorded. After a failure, the next call retries.
        """
        name = replica.identity.name
        committed = replica.record.committed
        if not _is_forced(replica) or replica.peer.published_epoch == committed.epoch:
            return
        entry = _make_entry(replica)
        for arbiter in takeover_logs(replica.record):
            # Claim the tiebreak register too, so that a peer that has not run its tiebreak yet loses it.
            if (
                not is_p_vol_arbiter(arbiter)
                and await self._witness.set_if_absent(arbiter, replica.identity.serial) is None
            ):
                return
            if not await self._append(_takeover_keys(arbiter, name), entry):
                return
        replica.peer.on_takeover_published(committed.epoch)

    async def _publish_writes(self, replica: Replica) -> None:
        """Record at the witness, once, that this array has acknowledged writes that the peer lacks."""
        name = replica.identity.name
        serial = replica.identity.serial
        logs = takeover_logs(replica.record)
        if serial not in replica.record.ahead or self._published_writes.get(name) == logs:
            return
        for arbiter in logs:
            if await self._witness.set_if_absent(_written_key(arbiter, name, serial), serial) is None:
                return
        self._published_writes[name] = logs

    async def _check_peer_writes(self, replica: Replica) -> None:
        """Record that a suspended replica is stale if the witness shows that the peer has acknowledged writes alone."""
        identity = replica.identity
        record = replica.record
        if record.state in MIRRORED_STATES or record.is_known_stale(identity.serial):
            return
        for arbiter in takeover_logs(record):
            found = await self._witness.read(_written_key(arbiter, identity.name, identity.peer_serial))
            if found is None:
                return
            if found:
                async with replica.change_lock:  # orders this save with a concurrent forced takeover
                    if replica.record.committed == record.committed:
                        await replica.save_ahead(identity.peer_serial)
        self._checked_logs[identity.name] = takeover_logs(record)

    async def _append(self, registers: Callable[[int], str], entry: str) -> bool:
        """Append ``entry`` to a pair's log of forced takeovers at the witness, unless it is already there.

        ``registers`` maps a position in the log to its key. Return False if the outcome is unknown.
        """
        for number in count(1):
            found = await self._witness.set_if_absent(registers(number), entry)
            if found in (None, entry):
                return found == entry
        raise AssertionError("there is always a next number")

    async def _poll(self, replica: Replica) -> None:
        """Stop serving hosts if the pair's last forced takeover, as logged at the witness, is the peer's."""
        epoch = replica.record.committed.epoch
        for arbiter in takeover_logs(replica.record):
            registers = _takeover_keys(arbiter, replica.identity.name)
            entries = []
            for number in count(1):
                found = await self._witness.read(registers(number))
                if found is None:
                    return
                if not found:
                    break
                entries.append(found)
            if replica.record.committed.epoch != epoch or not _serves_alone(replica):
                return
            if _is_forced(replica) and _make_entry(replica) not in entries:
                replica.peer.on_takeover_published(0)  # the log is outdated, so publish again before it counts
                return
            if entries and entries[-1].partition(" ")[0] == replica.identity.peer_serial:
                await yield_to_takeover(replica)
                return


async def yield_to_takeover(replica: Replica) -> None:
    """Stop serving hosts from ``replica``, because an operator has forced a takeover at the peer.

    If this array had taken over too, the replica is saved as rolled back, so it stays offline until an operator
    names the resync source. Otherwise it is assumed stale. If the replica keeps serving because the save failed,
    the next poll of the witness retries.
    """
    log.warning(
        "pair %s: self-fencing: the witness shows a forced takeover by %s; this replica stops serving hosts",
        replica.identity.name,
        replica.identity.peer_name,
    )
    try:
        if replica.record.committed.superseded:
            await replica.save_rolled_back({replica.identity.serial})
        else:
            await replica.save_fenced()
    except VolumeError as error:
        log.warning("pair %s: self-fencing: cannot save the pair record: %s", replica.identity.name, error)


def _serves_alone(replica: Replica) -> bool:
    """Return True for a disconnected P-VOL that accepts writes: it is standalone, or the pair is split."""
    is_split = replica.role is PairRole.P_VOL and replica.state is PairState.PSUS and not replica.is_connected
    return is_split or replica.is_standalone


def _is_forced(replica: Replica) -> bool:
    """Return True if the committed epoch belongs in the log. A forced resync has ``is_forced`` too, but no arbiter."""
    committed = replica.record.committed
    return committed.is_forced and bool(committed.arbiter)


def _make_entry(replica: Replica) -> str:
    return f"{replica.identity.serial} {replica.record.committed.epoch}"


def _written_key(arbiter: str, pair: str, serial: str) -> str:
    return f"{arbiter}/{pair}/written-{serial}"


def _takeover_keys(arbiter: str, pair: str) -> Callable[[int], str]:
    return lambda number: f"{arbiter}/{pair}/{number}"
