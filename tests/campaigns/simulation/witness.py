"""A simulated etcd witness on its own machine. Requests can be lost or delayed, and replies can be lost."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from copy import copy
from random import Random

from target.replication.witness.store import GuardedResult, NoWitness, StoreUnreachable
from target.runtime.shielding import shield
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.network import Network

WITNESS = "witness"
_MARK = "/mark/"
_ANSWER_SECONDS = 1.0
_FORGED_COUNTER = "999999/999999"
type _Data = dict[str, str]


def _parse_counter(value: str) -> int:
    """Return the witness counter in ``value``, or 0 if it has none or a forged one."""
    text = value.partition(" ")[0]
    number = text.partition("/")[0]
    return int(number) if number.isdecimal() and text != _FORGED_COUNTER else 0


class SimulatedEtcd:
    """The witness's key-value store, which is backed up after each change."""

    def __init__(self, network: Network, random: Random, journal: Journal) -> None:
        self.machine = network.machine(WITNESS)
        self.port = 0
        self.data: _Data = {}
        self.loses_next_create = False
        """Whether the next guarded create is lost on its way. That request resets the flag."""
        self.late_rate = 0.0
        """Probability that a request is delayed by up to 5 s."""
        self.named: Callable[[], None] = lambda: None
        """Called after a guarded create has passed its guard, while the reply is in flight."""
        self._network = network
        self._random = random
        self._journal = journal
        self._backups: list[_Data] = []

    def restore(self) -> None:
        """Replace the data with nothing, or with a backup so old that both arrays can detect the rollback."""
        marks = {key: _parse_counter(value) for key, value in self.data.items() if _MARK in key}
        old = [
            data
            for data in self._backups
            if all(_parse_counter(data.get(key, "")) < mark - 1 for key, mark in marks.items())
        ]
        self.data = self._random.choice([{}, *old])
        self._backups.clear()

    def lose_registers(self) -> None:
        """Roll back so little that no witness counter shows it."""
        self.data = {key: value for key, value in self.data.items() if _MARK in key}

    def forge(self) -> None:
        """Change the text of one record, and keep its signature."""
        if self.data:
            key = self._random.choice(tuple(self.data))
            identities = [each.partition(_MARK)[2] for each in self.data if _MARK in each and each != key]
            retirements = [f"retired by {each}" for each in identities]
            texts = [_FORGED_COUNTER, *retirements] if _MARK in key else ["30095", "30096"]
            self.data[key] = f"{self._random.choice(texts)} {self.data[key].rpartition(' ')[2]}"

    def replay_log_entry(self) -> None:
        """Put back an entry of a takeover log, which the witness may have lost or forged."""
        entries = dict.fromkeys(each for data in self._backups for each in data.items() if ":epoch-" in each[0])
        if entries:
            self.data.update([self._random.choice(tuple(entries))])

    def make_successor(self, *, is_copy: bool) -> SimulatedEtcd:
        """Return another witness on the same machine. It is empty, or has a copy of the current data."""
        successor = copy(self)
        successor.port = self.port + 1
        successor.data = dict(self.data if is_copy else {})
        successor._backups = []
        successor.named = lambda: None
        return successor

    def seen_by(self, machine: str) -> SimulatedStore:
        return SimulatedStore(self, machine)

    async def ask[T](self, machine: str, do: Callable[[_Data], T]) -> T:
        """Run ``do`` on the store. Raise ``StoreUnreachable`` on timeout, in which case it may still take effect."""
        loop = asyncio.get_running_loop()
        random = self._random
        there = self._network.path(machine, WITNESS)
        back = self._network.path(WITNESS, machine)
        answer: asyncio.Future[T] = loop.create_future()

        def arrive() -> None:
            if not self.machine.up:
                return
            result = do(self.data)
            if [self.data] != self._backups[-1:]:
                self._backups.append(dict(self.data))
            if not back.blocked:
                loop.call_later(back.delay * (0.5 + random.random()), heard, result, context=Context())

        def heard(result: T) -> None:
            if not answer.done():
                answer.set_result(result)

        if there.refused:
            await asyncio.sleep(there.delay + back.delay)
            raise StoreUnreachable("connection refused")
        if not there.blocked:
            late = 5.0 * random.random() if random.random() < self.late_rate else 0.0
            loop.call_later(late + there.delay * (0.5 + random.random()), arrive, context=Context())
        try:
            return await asyncio.wait_for(answer, _ANSWER_SECONDS)
        except TimeoutError:
            raise StoreUnreachable("no answer") from None


class SimulatedStore(NoWitness):
    """Implements ``WitnessClient`` for one array."""

    def __init__(self, etcd: SimulatedEtcd, machine: str) -> None:
        super().__init__()
        self._etcd = etcd
        self._machine = machine
        self._batches: dict[tuple[str, str], tuple[_Data, asyncio.Task[_Data | None]]] = {}

    async def read(self, key: str) -> str | None:
        return await self._etcd.ask(self._machine, lambda data: data.get(key))

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        def do(data: _Data) -> str | None:
            if data.get(key) == old:
                data[key] = new
            return data.get(key)

        return await self._etcd.ask(self._machine, do)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Create a key, in one transaction with the other calls of this event-loop iteration that have its guard."""
        if (guard, expected) not in self._batches:
            keys: _Data = {}
            self._batches[guard, expected] = keys, asyncio.create_task(self._create_all(keys, guard, expected))
        keys, transaction = self._batches[guard, expected]
        keys.setdefault(key, value)
        if (data := await shield(transaction)) is None:
            raise StoreUnreachable("no answer")
        return GuardedResult(data.get(guard), data.get(key))

    async def _create_all(self, keys: _Data, guard: str, expected: str) -> _Data | None:
        """Send one transaction. Return the store's data after it, or None if the outcome is unknown."""

        def do(data: _Data) -> _Data:
            if data.get(guard) == expected:
                data.update(keys | data)
                asyncio.get_running_loop().call_soon(self._etcd.named)
            return dict(data)

        del self._batches[guard, expected]
        if self._etcd.loses_next_create:
            self._etcd.loses_next_create = False
            await asyncio.sleep(_ANSWER_SECONDS)
            return None
        try:
            return await self._etcd.ask(self._machine, do)
        except StoreUnreachable:
            return None
