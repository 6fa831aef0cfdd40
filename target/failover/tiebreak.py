"""Who goes on alone: for the pairs of a stretched group, when the arrays cannot reach each other. [C]

Until it is known nobody is answered, at either array. The array with the P-VOL asks first, so that it goes on if both
live. Whoever finds that the other one has been named steps back, durably, before its hosts hear anything.
"""

import logging
from asyncio import Event, Task, create_task, wait
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Protocol

from storage_model.pair.record import PairEpoch, PairRefused
from storage_model.pair.states import PairRole
from storage_model.pair.tiebreak import is_p_vol_arbiter, make_standalone_epoch, possible_arbiters, registers_to_win
from storage_model.pair.timeouts import (
    HANDSHAKE_TIMEOUT_SECONDS,
    LINK_FLAP_SECONDS,
    MAX_IO_HOLD_SECONDS,
    P_VOL_HEAD_START_SECONDS,
    STARTUP_GRACE_SECONDS,
    TIEBREAK_RETRY_SECONDS,
)
from storage_model.volume import InTransition, VolumeError
from target.pairs.votes import Votes
from target.remote_copy.replica import Replica
from target.remote_copy.replica_group import ReplicaGroup
from target.runtime.background_tasks import BackgroundTasks, WaitWithTimeout

log = logging.getLogger("pairvol.pair")


class Witness(Protocol):
    """The third one, which keeps registers."""

    async def set_if_absent(self, register: str, value: str) -> str | None:
        """Whom the register names: the array ``value``, unless the other one was first. None: nobody knows, ask
        again."""
        ...

    async def read(self, register: str) -> str | None:
        """Whom the register names, "" if nobody yet. None: nobody knows, ask again."""
        ...


class Tiebreak:
    """For the pairs of one group, all of which are stretched; ``sleep`` waits for seconds.

    ``ended`` is called when the arrays have met again before anybody went on alone: the pairs are suspended, equal but
    for what was under way. Nobody goes on while ``must_wait`` is true.
    """

    def __init__(
        self,
        replicas: ReplicaGroup,
        votes: Votes,
        witness: Witness,
        sleep: Callable[[float], Awaitable[None]],
        within: WaitWithTimeout[Any],
        ended: Callable[[], None],
        *,
        must_wait: Callable[[], bool] = lambda: False,
    ) -> None:
        self._replicas = replicas
        self._votes = votes
        self._witness = witness
        self._sleep = sleep
        self._wait_for = within
        self._on_reconnected = ended
        self._must_wait = must_wait
        self._task: Task[None] | None = None
        self._resolved = Event()
        self._is_stopping = False
        self._result_text = ""  # in words
        self._tasks = BackgroundTasks(", ".join(replicas))
        self._grace_seconds = (
            STARTUP_GRACE_SECONDS if self._ready_replicas() else LINK_FLAP_SECONDS
        )  # it was restarted, or is new

    @property
    def problem(self) -> str:
        """For an operator, while the arrays are apart: what the arbiter has said since this array's start."""
        if self._replicas.is_partitioned:
            return "hosts wait until the witness, or the other array, says which one goes on"
        over = any(
            replica.is_connected or replica.record.committed.is_forced or replica.role is PairRole.SMPL
            for replica in self._replicas.values()
        )
        return "" if over else self._result_text

    def on_connected(self) -> None:
        """What the arbiter has said is over, and so is this array's start."""
        self._result_text, self._grace_seconds = "", LINK_FLAP_SECONDS

    def start(self, reason: str) -> None:
        """See ``halves.Tiebreaker``."""
        if self._task is None and not self._is_stopping:
            self._resolved, self._replicas.is_partitioned = Event(), True
            self._task = create_task(self._run(reason))
            self._tasks.add(self._task)

    async def hand_over(self) -> None:
        """This array is about to stop, and names the other one, if that is there: its hosts need not wait."""
        self._is_stopping = True
        armed = self._ready_replicas()
        if not armed or not all(replica.is_connected for replica in armed):
            return
        if len(armed) < len(self._replicas) and any(replica.is_leader for replica in armed):
            return  # named or not, that one does not go on with S-VOLs of a part of the group
        peer = armed[0].identity.peer_serial
        for register in {register: None for replica in armed for register in possible_arbiters(replica.record)}:
            if is_p_vol_arbiter(register) or await self._witness.set_if_absent(register, peer) != peer:
                return
        await self._replicas.self_fence(peer)

    async def stop(self) -> None:
        """Nobody is named any more by this array."""
        self._is_stopping = True
        await self._tasks.stop()

    def wake_waiters(self) -> None:
        """See ``halves.Tiebreaker``."""
        self._resolved.set()

    async def wait_for_result(self, *, inside: bool) -> None:
        """See ``half.ConsistencyGroup``."""
        task = self._task
        meeting = any(replica.link.is_up and not replica.is_connected for replica in self._replicas.values())
        if task is not None and not (inside and meeting):
            waiting = create_task(self._resolved.wait() if inside else wait([task]))
            try:
                await self._wait_for(waiting, MAX_IO_HOLD_SECONDS)
            except TimeoutError:
                waiting.cancel()
        if self._ready_replicas() and (inside or self._is_stopping or (task is not None and self._task is task)):
            raise InTransition("it is not known yet which array goes on")

    async def _run(self, reason: str) -> None:
        log.warning("pair %s: %s: hosts wait until it is known which array goes on", ", ".join(self._replicas), reason)
        patience, self._grace_seconds = self._grace_seconds, LINK_FLAP_SECONDS
        head_start = (
            P_VOL_HEAD_START_SECONDS
            if any(replica.role is PairRole.S_VOL for replica in self._ready_replicas())
            else 0.0
        )
        apart = 0.0
        try:
            while armed := self._ready_replicas():
                connected = all(replica.is_connected for replica in armed)
                linked = any(replica.link.is_up for replica in armed)
                # Nobody reads by a lease what does not meet: the promises that go on are for other pairs.
                delay = (HANDSHAKE_TIMEOUT_SECONDS if linked else patience) + head_start
                waits = apart < delay or (not linked and self._must_wait())
                try:
                    if connected and await self._resolve_with_peer(armed, reason):
                        return
                    if not (connected or waits) and await self._try_to_win(armed, reason):
                        return
                except VolumeError as error:  # what is not durable does not count
                    log.warning("pair %s: %s", ", ".join(self._replicas), error)
                await self._sleep(TIEBREAK_RETRY_SECONDS)
                apart = 0.0 if connected else apart + TIEBREAK_RETRY_SECONDS
        finally:
            self._task, self._replicas.is_partitioned = None, False
            self._resolved.set()

    def _ready_replicas(self) -> list[Replica]:
        return [replica for replica in self._replicas.values() if replica.is_failover_ready]

    async def _try_to_win(self, armed: Sequence[Replica], reason: str) -> bool:
        """False: it has to be tried again."""
        registers = _required_registers(armed)
        serial, p_vols = armed[0].identity.serial, any(replica.role is PairRole.P_VOL for replica in armed)
        if not self._can_take_over(armed) or (registers is None and not p_vols):
            await self._replicas.self_fence(armed[0].identity.peer_serial)
            return True
        if registers is None:
            return False
        # While a disk here does not answer the other array may have the name; if it has not, the disk has to come back.
        hangs = any(replica.watched_disk.is_stalled for replica in armed)
        for register in registers:
            asked = self._witness.read(register) if hangs else self._witness.set_if_absent(register, serial)
            named = await asked
            if named is None or not self._is_unchanged(armed, registers):
                return False
            if named not in (serial, ""):
                await self._replicas.self_fence(named, register)
                self._result_text = f"the witness has voted for array {named}, which goes on without this one"
                if any(replica.is_connected for replica in armed):
                    armed[0].send_status()  # they have met meanwhile
                return True
        return not hangs and await self._take_over(armed, registers, reason)

    def _is_unchanged(self, armed: Sequence[Replica], registers: Collection[str]) -> bool:
        """False if the arrays have met while the witness was asked: its answer may be about what is over."""
        return (
            self._ready_replicas() == armed
            and _required_registers(armed) == registers
            and not all(replica.is_connected for replica in armed)
        )

    def _can_take_over(self, armed: Sequence[Replica]) -> bool:
        """False where the other array alone may have everything, as of a group that is not whole here.

        Named for nothing, this one would keep it from going on.
        """
        whole = len(armed) == len(self._replicas) or all(replica.role is PairRole.P_VOL for replica in armed)
        return whole and not any(
            replica.is_rolled_back or replica.identity.serial in replica.record.disk_failed for replica in armed
        )

    async def _resolve_with_peer(self, armed: Sequence[Replica], reason: str) -> bool:
        """The arrays can reach each other. The P-VOL's has the mirror stop by agreement, and begin anew.

        The other one asks whether it still counts: its parting may have begun late, or the mirror anew already.
        """
        p_vols = [replica for replica in armed if replica.role is PairRole.P_VOL]
        for replica in p_vols or armed:
            if not await (replica.send_suspended() if p_vols else replica.confirm_epoch()):
                return False
        if p_vols:
            await self._replicas.stop_mirroring(p_vols[0], reason)
            self._on_reconnected()
        return len(p_vols) in (0, len(armed))  # those of a divided group are suspended by either array

    async def _take_over(self, armed: Sequence[Replica], registers: Collection[str], reason: str) -> bool:
        names = [replica.identity.name for replica in armed]
        p_vols = all(replica.role is PairRole.P_VOL for replica in armed)
        if p_vols:  # first: what its hosts have under way must end before anybody can change the pair
            await self._replicas.stop_mirroring(armed[0], f"{reason}; this array goes on")
            self._resolved.set()
        if not p_vols or any(replica.is_in_doubt for replica in armed):
            async with self._replicas.lock_and_quiesce(names):
                if not p_vols and (
                    any(replica.is_connected for replica in armed) or not self._is_unchanged(armed, registers)
                ):
                    return False
                try:
                    await self._votes.apply(self._standalone_epochs(armed), {})
                except PairRefused as refused:
                    log.error("pair %s: this array should go on, but it cannot: %s", ", ".join(names), refused)
                    return False
            if any(replica.is_connected for replica in armed):
                armed[0].send_status()  # they have met meanwhile, and the other array does not know this epoch
        why = "the witness has voted for it" if registers else "both had agreed on that without a witness"
        self._result_text = f"this array goes on without the other one: {why}"
        if any(replica.role is PairRole.S_VOL for replica in armed):
            self._result_text = (
                "the arrays have lost each other during a swap: hosts wait for the link, or for a takeover"
            )
        log.warning("pair %s: %s", ", ".join(names), self._result_text)
        return True

    def _standalone_epochs(self, armed: Sequence[Replica]) -> Mapping[str, PairEpoch]:
        return {
            replica.identity.name: make_standalone_epoch(
                replica.record, replica.identity.serial, replica.identity.peer_serial, replica.next_standalone_epoch
            )
            for replica in armed
        }


def _required_registers(armed: Sequence[Replica]) -> list[str] | None:
    """All that must have this array's name before it goes on; None: it must not."""
    needed: dict[str, None] = {}
    for replica in armed:
        registers = registers_to_win(replica.record, replica.identity.serial)
        if registers is None:
            return None
        needed |= dict.fromkeys(registers)
    return list(needed)
