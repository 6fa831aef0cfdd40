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

POLL_INTERVAL_SECONDS = 1.0
POLLS_PER_GENERATION = 10
MAX_FAILED_POLLS = 2
"""After so many looks in vain the witness counts as lost."""
_UNTRUSTED_MESSAGE = "the witness %s; it does not count until all stretched pairs are connected"
_MISMATCH_MESSAGE = "the other array has another witness: both must name the same endpoints"


class StoreUnreachable(Exception):
    """What was asked for may yet be done."""


class GuardedResult(NamedTuple):
    """What two keys have after a request."""

    guard: str | None
    value: str | None


class KeyValueStore(Protocol):
    """What is needed of the witness. Every request may be carried out twice, or late. Each raises StoreUnreachable."""

    async def read(self, key: str) -> str | None:
        """What it has now: of a cluster, not what one member remembers."""
        ...

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Put ``new`` if the key has ``old`` (None: if there is none); returns what it has afterwards."""
        ...

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Put ``value`` unless the key is there, if ``guard`` has ``expected``."""
        ...


class NoWitness:
    """Nobody has named one, or one that is of use."""

    def __init__(self, why: str = "the configuration has no [witness]") -> None:
        self._reason = why

    async def read(self, key: str) -> str | None:
        """Never."""
        raise StoreUnreachable(self._reason)

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Never."""
        return await self.read(key)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Never."""
        return GuardedResult(None, await self.read(key))


class WitnessGenerationStore(Protocol):
    """Where the array keeps its mark."""

    def load_witness_generation(self) -> int: ...

    async def save_witness_generation(self, mark: int) -> None:
        """Durable on return; raises VolumeError."""
        ...


class WitnessTrust(Enum):
    """What the mark says of the witness."""

    UNKNOWN = "not reached yet"
    TRUSTED = "has all that this array has written"
    WITNESS_ROLLED_BACK = "has forgotten: it was restored from a backup, or is another one"
    ARRAY_ROLLED_BACK = "knows more of this array than it does itself: this array was turned back"


class WitnessRegisters:
    """``serials``: this array and the other one. ``together`` asks that one whether all pairs that mirror here do so
    there: a link that merely seems to be up may have been cut before the witness forgot who went on.

    ``here`` and ``there`` say whether this array reaches the witness, and whether the other one has said so of itself.
    """

    def __init__(
        self,
        store: KeyValueStore,
        marks: WitnessGenerationStore,
        serials: tuple[str, str],
        draw: Callable[[], str],
        sleep: Callable[[float], Awaitable[None]],
        together: Callable[[], Awaitable[bool]],
    ) -> None:
        self._store = store
        self._generation_store = marks
        self._key_prefix = "pairvol/" + "-".join(sorted(serials))
        self._generation_key, self._peer_key = (f"{self._key_prefix}/mark/{serial}" for serial in serials)
        self._random_name = draw
        self._sleep = sleep
        self._confirm_mirroring = together
        self._max_generation = marks.load_witness_generation()
        """The highest that may be at the witness; the last one may not have arrived."""
        self._min_generation = max(1, self._max_generation - 1)
        """What is there, unless the witness has forgotten."""
        self._last_read = ""
        self._failed_polls = 0
        self._last_error = ""  # with the last of them
        self._trust = WitnessTrust.UNKNOWN
        self._peer_generation = 0
        """What the other array has at its witness, by its own word; 0: it reaches none."""
        self._is_same_witness = True
        """False where it is not known that both arrays ask one witness, and both reach theirs."""
        self._has_logged_mismatch = self._has_logged_distrust = self._is_enrolling = False
        self.is_usable = False
        self.is_usable_by_peer = False

    @property
    def generation(self) -> int:
        """What this array has at the witness, for :meth:`hear` there; 0: it does not count."""
        return int(self._last_read) if self._trust is WitnessTrust.TRUSTED else 0

    @property
    def unusable_reason(self) -> str:
        """Why it does not count, for an operator; "" where it does, or has yet to be asked."""
        if self._failed_polls >= MAX_FAILED_POLLS:
            return f"the witness cannot be used: {self._last_error}"
        if self._trust in (WitnessTrust.WITNESS_ROLLED_BACK, WitnessTrust.ARRAY_ROLLED_BACK):
            return _UNTRUSTED_MESSAGE % str(self._trust.value)
        return _MISMATCH_MESSAGE if self._has_logged_mismatch else ""

    def on_peer_heartbeat(self, mark: int, *, there: bool) -> None:
        """The other array tells :attr:`mark` and :attr:`here`."""
        if mark and not self._peer_generation:
            self._is_same_witness = False  # until the next look nobody is named; it may well be the same witness
        self._peer_generation, self.is_usable_by_peer = mark, there

    def new_register(self) -> str:
        """See ``WitnessHealth``."""
        return self._random_name()

    async def read(self, register: str) -> str | None:
        """See ``operators_word.TakeoverRegisters``."""
        try:
            return await self._store.read(self._key(register)) or "" if await self._check_trusted() else None
        except StoreUnreachable:
            return None

    async def set_if_absent(self, register: str, value: str) -> str | None:
        """See ``arbitration.Witness`` and ``operators_word.TakeoverRegisters``."""
        if not await self._check_trusted():
            return None
        expected = str(self._min_generation)  # while it is asked the mark may be counted on
        try:
            found = await self._store.create_guarded(self._key(register), value, self._generation_key, expected)
        except StoreUnreachable as error:
            log.debug("witness: %s", error)
            return None
        if found.guard == expected:
            return found.value
        self._update_trust(found.guard)  # a mark of this array may have arrived late
        return None

    def _key(self, register: str) -> str:
        return f"{self._key_prefix}/register/{register}"

    async def _check_trusted(self) -> bool:
        if self._trust is not WitnessTrust.TRUSTED:
            await self._poll(count=False)
        return self._trust is WitnessTrust.TRUSTED and self._is_same_witness

    async def poll_forever(self) -> None:
        """For as long as the array runs."""
        looks = 0
        while True:
            await self._poll(
                count=looks % POLLS_PER_GENERATION == 0 or self._failed_polls > 0
            )  # one that is full can be read
            looks += 1
            await self._sleep(POLL_INTERVAL_SECONDS)

    async def _poll(self, *, count: bool) -> None:
        try:
            self._update_trust(await self._store.read(self._generation_key))
            anew = self._trust is not WitnessTrust.TRUSTED and await self._confirm_mirroring()
            if anew or (count and self._trust is WitnessTrust.TRUSTED):
                await self._advance_generation(anew=anew)
            await self._check_same_witness()
        except (StoreUnreachable, VolumeError) as error:
            self._failed_polls, self._last_error = self._failed_polls + 1, str(error)
            if self._failed_polls == MAX_FAILED_POLLS:
                log.warning("%s; meanwhile hosts may have to wait for an array that is lost", self.unusable_reason)
            if self._failed_polls >= MAX_FAILED_POLLS:
                self._trust = WitnessTrust.UNKNOWN
        else:
            self._failed_polls = 0 if count or anew else self._failed_polls
        self.is_usable = self._trust is WitnessTrust.TRUSTED and self._is_same_witness

    async def _check_same_witness(self) -> None:
        told = self._peer_generation
        found = await self._store.read(self._peer_key) if told else None
        self._is_same_witness = not told or _parse_generation(found) >= told
        if not self._is_same_witness and not self._has_logged_mismatch:
            log.error(_MISMATCH_MESSAGE)
        self._has_logged_mismatch = not self._is_same_witness

    async def _advance_generation(self, *, anew: bool) -> None:
        """``rewritten``: whatever it has; both arrays are connected, and what they agree on from here on it will know."""
        found = _parse_generation(self._last_read)
        mark = max(
            self._max_generation + (anew and not self._is_enrolling), found + 1
        )  # the same again, if it has not arrived
        await self._generation_store.save_witness_generation(
            mark
        )  # first: it may arrive, and this array stop before it hears so
        self._max_generation, self._is_enrolling = mark, anew
        self._update_trust(await self._store.compare_and_swap(self._generation_key, self._last_read or None, str(mark)))
        if anew and self._trust is WitnessTrust.TRUSTED:
            log.info("witness: enrolled")

    def _update_trust(self, found: str | None) -> None:
        self._last_read = found or ""
        number = _parse_generation(found)
        if number > self._max_generation:
            self._trust = WitnessTrust.ARRAY_ROLLED_BACK
        elif not number and self._min_generation == 1:
            self._trust = WitnessTrust.UNKNOWN
        else:
            self._trust = WitnessTrust.TRUSTED if number >= self._min_generation else WitnessTrust.WITNESS_ROLLED_BACK
        if self._trust is WitnessTrust.TRUSTED:
            self._min_generation, self._has_logged_distrust, self._is_enrolling = (
                max(self._min_generation, number),
                False,
                False,
            )
        elif self._trust is not WitnessTrust.UNKNOWN and not self._has_logged_distrust:
            self._has_logged_distrust = True
            log.warning(_UNTRUSTED_MESSAGE, self._trust.value)


def _parse_generation(found: str | None) -> int:
    return int(found) if found is not None and found.isdecimal() else 0
