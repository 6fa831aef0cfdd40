"""In-memory fakes of the witness's store, and of an array's records about the witness."""

from collections.abc import Collection
from dataclasses import dataclass

from storage_model.pair.generation import Generation
from target.replication.witness.store import GuardedResult, NoWitness, StoreUnreachable


class Store(NoWitness):
    """An in-memory ``WitnessClient``. With ``drops_responses``, requests take effect but still raise an error."""

    def __init__(self, *enrolled: str) -> None:
        super().__init__()
        self.data = {f"pairvol/mark/{identity}": "1/0" for identity in enrolled}
        self.drops_requests = self.drops_responses = False

    def _answer(self) -> None:
        if self.drops_responses:
            raise StoreUnreachable("the response was lost")

    def _arrive(self) -> None:
        if self.drops_requests:
            raise StoreUnreachable("the request was lost")

    async def read(self, key: str) -> str | None:
        self._arrive()
        self._answer()
        return self.data.get(key)

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        self._arrive()
        if self.data.get(key) == old:
            self.data[key] = new
        self._answer()
        return self.data.get(key)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        self._arrive()
        if self.data.get(guard) == expected:
            self.data.setdefault(key, value)
        self._answer()
        return GuardedResult(self.data.get(guard), self.data.get(key))


class CounterStore:
    def __init__(self) -> None:
        self.counter = 0
        self.endpoints: frozenset[str] | None = None

    def load_witness_endpoints(self) -> frozenset[str] | None:
        return self.endpoints

    async def save_witness_endpoints(self, endpoints: frozenset[str]) -> None:
        self.endpoints = endpoints

    def load_witness_counter(self) -> int:
        return self.counter

    async def save_witness_counter(self, counter: int) -> None:
        self.counter = counter


FORGED = "forged "
"""The prefix of a value that ``PlainSigner`` rejects."""


@dataclass(frozen=True)
class PlainSigner:
    """A ``Signer`` with a chosen identity, which leaves values readable."""

    identity: str

    def sign(self, key: str, text: str) -> str:
        return text

    def verify(self, key: str, value: str, identities: Collection[str]) -> str | None:
        return None if value.startswith(FORGED) else value


class FakeArray:
    """A ``LocalArray`` whose peer confirms mirroring while ``is_linked`` is True."""

    def __init__(self) -> None:
        self.is_linked = True
        self.generation = Generation()
        self.retired_peers: tuple[str, ...] = ()
        self.won: dict[str, str] = {}
        self.is_retired = False
        self.rollbacks = 0

    def list_won_registers(self) -> dict[str, str]:
        return self.won

    async def confirm_mirroring(self) -> bool:
        return self.is_linked

    async def on_retired(self) -> None:
        self.is_retired = True

    async def on_rolled_back(self) -> bool:
        self.rollbacks += 1
        return False
