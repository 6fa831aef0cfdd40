"""The witness as its array uses it: registers that take one name, and a mark by which its memory is judged. [C]

A store that was restored from a backup has forgotten names, and says so nowhere. So each array has a mark there, a
number that it counts on. Whoever finds less than it had written does not believe the store; who finds more has itself
been turned back. Neither counts as reached until the other array has said that it goes on alone with nothing of what
this one would ask about, and the mark is written anew.

The arrays tell each other their marks. Who does not find the other's asks another witness, and neither counts.
"""

import logging
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import NamedTuple, Protocol

from storage_model.volume import VolumeError

log = logging.getLogger("pairvol.witness")

LOOK_SECONDS = 1.0
LOOKS_PER_MARK = 10
MISSES = 2
"""After so many looks in vain the witness counts as lost."""
_DOUBTED = "the witness %s; it does not count until all stretched pairs are connected"
_ANOTHER = "the other array has another witness: both must name the same endpoints"


class StoreUnreachable(Exception):
    """What was asked for may yet be done."""


class Guarded(NamedTuple):
    """What two keys have after a request."""

    guard: str | None
    value: str | None


class KeyValueStore(Protocol):
    """What is needed of the witness. Every request may be carried out twice, or late. Each raises StoreUnreachable."""

    async def read(self, key: str) -> str | None:
        """What it has now: of a cluster, not what one member remembers."""
        ...

    async def replace(self, key: str, old: str | None, new: str) -> str | None:
        """Put ``new`` if the key has ``old`` (None: if there is none); returns what it has afterwards."""
        ...

    async def create(self, key: str, value: str, guard: str, expected: str) -> Guarded:
        """Put ``value`` unless the key is there, if ``guard`` has ``expected``."""
        ...


class NoWitness:
    """Nobody has named one, or one that is of use."""

    def __init__(self, why: str = "the configuration has no [witness]") -> None:
        self._why = why

    async def read(self, key: str) -> str | None:
        """Never."""
        raise StoreUnreachable(self._why)

    async def replace(self, key: str, old: str | None, new: str) -> str | None:
        """Never."""
        return await self.read(key)

    async def create(self, key: str, value: str, guard: str, expected: str) -> Guarded:
        """Never."""
        return Guarded(None, await self.read(key))


class MarkStore(Protocol):
    """Where the array keeps its mark."""

    def load_witness_mark(self) -> int: ...

    async def save_witness_mark(self, mark: int) -> None:
        """Durable on return; raises VolumeError."""
        ...


class Memory(Enum):
    """What the mark says of the witness."""

    UNKNOWN = "not reached yet"
    GOOD = "has all that this array has written"
    FORGOT = "has forgotten: it was restored from a backup, or is another one"
    AHEAD = "knows more of this array than it does itself: this array was turned back"


class WitnessRegisters:
    """``serials``: this array and the other one. ``together`` asks that one whether all pairs that mirror here do so
    there: a link that merely seems to be up may have been cut before the witness forgot who went on.

    ``here`` and ``there`` say whether this array reaches the witness, and whether the other one has said so of itself.
    """

    def __init__(
        self,
        store: KeyValueStore,
        marks: MarkStore,
        serials: tuple[str, str],
        draw: Callable[[], str],
        sleep: Callable[[float], Awaitable[None]],
        together: Callable[[], Awaitable[bool]],
    ) -> None:
        self._store = store
        self._marks = marks
        self._place = "pairvol/" + "-".join(sorted(serials))
        self._mark_key, self._other_key = (f"{self._place}/mark/{serial}" for serial in serials)
        self._draw = draw
        self._sleep = sleep
        self._together = together
        self._mark = marks.load_witness_mark()
        """The highest that may be at the witness; the last one may not have arrived."""
        self._least = max(1, self._mark - 1)
        """What is there, unless the witness has forgotten."""
        self._seen = ""
        self._misses = 0
        self._fault = ""  # with the last of them
        self._memory = Memory.UNKNOWN
        self._other_mark = 0
        """What the other array has at its witness, by its own word; 0: it reaches none."""
        self._one = True
        """False where it is not known that both arrays ask one witness, and both reach theirs."""
        self._told_apart = self._told_doubt = self._enrolling = False
        self.here = False
        self.there = False

    @property
    def mark(self) -> int:
        """What this array has at the witness, for :meth:`hear` there; 0: it does not count."""
        return int(self._seen) if self._memory is Memory.GOOD else 0

    @property
    def trouble(self) -> str:
        """Why it does not count, for an operator; "" where it does, or has yet to be asked."""
        if self._misses >= MISSES:
            return f"the witness cannot be used: {self._fault}"
        if self._memory in (Memory.FORGOT, Memory.AHEAD):
            return _DOUBTED % str(self._memory.value)
        return _ANOTHER if self._told_apart else ""

    def hear(self, mark: int, *, there: bool) -> None:
        """The other array tells :attr:`mark` and :attr:`here`."""
        if mark and not self._other_mark:
            self._one = False  # until the next look nobody is named; it may well be the same witness
        self._other_mark, self.there = mark, there

    def new_register(self) -> str:
        """See ``WitnessInSight``."""
        return self._draw()

    async def read(self, register: str) -> str | None:
        """See ``operators_word.WitnessOfTakeovers``."""
        try:
            return await self._store.read(self._key(register)) or "" if await self._remembers() else None
        except StoreUnreachable:
            return None

    async def named(self, register: str, value: str) -> str | None:
        """See ``arbitration.Witness`` and ``operators_word.WitnessOfTakeovers``."""
        if not await self._remembers():
            return None
        expected = str(self._least)  # while it is asked the mark may be counted on
        try:
            found = await self._store.create(self._key(register), value, self._mark_key, expected)
        except StoreUnreachable as error:
            log.debug("witness: %s", error)
            return None
        if found.guard == expected:
            return found.value
        self._judge(found.guard)  # a mark of this array may have arrived late
        return None

    def _key(self, register: str) -> str:
        return f"{self._place}/register/{register}"

    async def _remembers(self) -> bool:
        if self._memory is not Memory.GOOD:
            await self._look(count=False)
        return self._memory is Memory.GOOD and self._one

    async def watch(self) -> None:
        """For as long as the array runs."""
        looks = 0
        while True:
            await self._look(count=looks % LOOKS_PER_MARK == 0 or self._misses > 0)  # one that is full can be read
            looks += 1
            await self._sleep(LOOK_SECONDS)

    async def _look(self, *, count: bool) -> None:
        try:
            self._judge(await self._store.read(self._mark_key))
            anew = self._memory is not Memory.GOOD and await self._together()
            if anew or (count and self._memory is Memory.GOOD):
                await self._count_on(anew=anew)
            await self._compare()
        except (StoreUnreachable, VolumeError) as error:
            self._misses, self._fault = self._misses + 1, str(error)
            if self._misses == MISSES:
                log.warning("%s; meanwhile hosts may have to wait for an array that is lost", self.trouble)
            if self._misses >= MISSES:
                self._memory = Memory.UNKNOWN
        else:
            self._misses = 0 if count or anew else self._misses
        self.here = self._memory is Memory.GOOD and self._one

    async def _compare(self) -> None:
        told = self._other_mark
        found = await self._store.read(self._other_key) if told else None
        self._one = not told or _number(found) >= told
        if not self._one and not self._told_apart:
            log.error(_ANOTHER)
        self._told_apart = not self._one

    async def _count_on(self, *, anew: bool) -> None:
        """``anew``: whatever it has; both arrays are connected, and what they agree on from here on it will know."""
        found = _number(self._seen)
        mark = max(self._mark + (anew and not self._enrolling), found + 1)  # the same again, if it has not arrived
        await self._marks.save_witness_mark(mark)  # first: it may arrive, and this array stop before it hears so
        self._mark, self._enrolling = mark, anew
        self._judge(await self._store.replace(self._mark_key, self._seen or None, str(mark)))
        if anew and self._memory is Memory.GOOD:
            log.info("witness: enrolled")

    def _judge(self, found: str | None) -> None:
        self._seen = found or ""
        number = _number(found)
        if number > self._mark:
            self._memory = Memory.AHEAD
        elif not number and self._least == 1:
            self._memory = Memory.UNKNOWN
        else:
            self._memory = Memory.GOOD if number >= self._least else Memory.FORGOT
        if self._memory is Memory.GOOD:
            self._least, self._told_doubt, self._enrolling = max(self._least, number), False, False
        elif self._memory is not Memory.UNKNOWN and not self._told_doubt:
            self._told_doubt = True
            log.warning(_DOUBTED, self._memory.value)


def _number(found: str | None) -> int:
    return int(found) if found is not None and found.isdecimal() else 0
