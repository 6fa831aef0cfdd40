"""An in-memory witness whose reachability is set per array."""

import asyncio
import itertools
from collections import defaultdict
from typing import Protocol


class _Array(Protocol):
    serial: str
    peer_serial: str


class Witness:
    def __init__(self) -> None:
        self.is_configured = True
        self.registers: dict[str, str] = {}
        self.register_numbers = itertools.count(1)
        self.is_reachable: dict[str, bool] = defaultdict(lambda: True)
        """By array serial."""
        self.replies: dict[str, asyncio.Event] = defaultdict(_set_event)
        """By array serial: replies to ``set_if_absent`` are delayed while the event is clear."""

    def set_reachable_from(self, *arrays: _Array) -> None:
        """Make the witness reachable from ``arrays`` only."""
        self.is_reachable = defaultdict(bool, {array.serial: True for array in arrays})

    def client_for(self, array: _Array) -> WitnessClient:
        return WitnessClient(self, array)


def _set_event() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event


class WitnessClient:
    """The ``FailoverWitness`` of one array."""

    def __init__(self, witness: Witness, array: _Array) -> None:
        self._witness = witness
        self._array = array

    @property
    def is_usable(self) -> bool:
        return self._witness.is_reachable[self._array.serial]

    @property
    def is_usable_by_peer(self) -> bool:
        return self._witness.is_reachable[self._array.peer_serial]

    @property
    def is_configured(self) -> bool:
        return self._witness.is_configured

    def new_register(self) -> str:
        return f"register-{next(self._witness.register_numbers)}"

    async def read(self, register: str) -> str | None:
        await asyncio.sleep(0)
        return self._witness.registers.get(register, "") if self.is_usable else None

    async def set_if_absent(self, register: str, value: str) -> str | None:
        await asyncio.sleep(0)
        winner = self._witness.registers.setdefault(register, value) if self.is_usable else None
        await self._witness.replies[self._array.serial].wait()
        return winner

    create = set_if_absent
