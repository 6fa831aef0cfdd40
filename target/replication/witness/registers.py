"""The array's view of the witness: write-once registers for tiebreaks, and rollback detection. [C]

A witness restored from a backup silently loses registers. Each array therefore keeps a counter there, its witness
generation, and increments it periodically. A value lower than the array has written means that the witness was rolled
back; a higher one means that the array was. In both cases the witness is not used until the peer confirms that it has
not taken over any of the mirroring pairs, and the array has written a new generation.

The arrays exchange their generations in heartbeats. An array uses a witness only if it finds the peer's generation
there too, because the peer could otherwise win the same tiebreak at another witness. A change of the
configured endpoints needs a stronger check (see below).

An array that has replaced its peer overwrites the generation of the retired one, which then cannot write any register.

Keys contain the arrays' random identities, not their serial numbers, so that installations can share one etcd.

Witness generations alone cannot keep two arrays from using different witnesses while the witness is being replaced.
The new witness may be a copy of the old one, or have been used before, and
then holds plausible generations of both arrays. An array that is configured with a new endpoint therefore uses no
register until it has *verified* the witness:

1. Before its first write there, it durably records that it has no verified witness.
2. It sees the peer's generation increase there, which proves that the peer writes to this witness now.
3. The peer then confirms that it has not taken over, so no result at the previous witness matters.

Of two arrays with different witnesses, the one that changed last cannot pass step 2, whatever the order of reloads,
crashes and link losses. The old witness is never consulted.
"""

import logging
from asyncio import create_task
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum
from typing import NamedTuple, Protocol, TypeVar

from storage_model.options.address import format_address
from storage_model.pair.timeouts import (
    WITNESS_FAST_POLL_INTERVAL_SECONDS,
    WITNESS_FAST_POLLS,
    WITNESS_MAX_FAILED_POLLS,
    WITNESS_POLL_INTERVAL_SECONDS,
    WITNESS_POLLS_PER_GENERATION,
)
from storage_model.site_names import SiteNames
from storage_model.volume import VolumeError
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.witness")

_KEY_IDENTITY_DIGITS = 12
"""The length of each identity in a register's key. A tiebreak of many pairs sends each key three times."""
_UNTRUSTED_MESSAGE = "%s; it is not used until all active/active volumes are connected"
_MISMATCH_MESSAGE = "%s uses a different witness; configure the same endpoints on both arrays"
_UNVERIFIED_MESSAGE = "the endpoints have changed; the witness is not used until %s is connected and uses it too"

T = TypeVar("T")


class BindingStore(Protocol):
    """Local persistent storage for the endpoints of the verified witness."""

    def load_witness_endpoints(self) -> frozenset[str] | None:
        """Return the stored URLs, or None if this array has never written to a witness."""
        ...

    async def save_witness_endpoints(self, endpoints: frozenset[str]) -> None:
        """Durably store the URLs. Raises VolumeError."""
        ...


class WitnessBinding:
    """The configured endpoints of the witness, and whether this array has verified that the peer uses it too."""

    def __init__(self, store: BindingStore) -> None:
        self._store = store
        self._verified = store.load_witness_endpoints()
        self._endpoints = frozenset[str]()
        self._changes = 0
        self._first_peer_generation: int | None = None

    @property
    def is_verified(self) -> bool:
        """True if the configured endpoints belong to the verified witness. An array's first witness needs no check."""
        return self._verified is None or self._endpoints <= self._verified

    def configure(self, endpoints: frozenset[str]) -> None:
        """Set the URLs to which requests go from now on."""
        self._changes = self._changes + 1
        self._endpoints = endpoints
        self.restart()

    def restart(self) -> None:
        """Discard the peer's generation that a verification in progress has seen."""
        self._first_peer_generation = None

    async def prepare_write(self) -> None:
        """Do step 1. Call this immediately before writing a generation. Raises VolumeError."""
        if self._verified is None and self._endpoints:
            await self._save(self._endpoints)
        if self._verified and not self.is_verified:
            await self._save(frozenset())

    async def verify(self, peer_generation: int, confirm_mirroring: Callable[[], Awaitable[bool]]) -> None:
        """Try steps 2 and 3 with the peer's generation that was just read from the witness. Raises VolumeError."""
        endpoints = self._endpoints
        changes = self._changes
        if self._first_peer_generation is None:
            self._first_peer_generation = peer_generation
        elif peer_generation > self._first_peer_generation and await confirm_mirroring() and changes == self._changes:
            await self._save(endpoints)
            log.info("witness: both arrays use %s; it can now decide tiebreaks", ", ".join(sorted(endpoints)))

    async def _save(self, endpoints: frozenset[str]) -> None:
        await self._store.save_witness_endpoints(endpoints)
        self._verified = endpoints


class StoreUnreachable(Exception):
    """A witness request failed or timed out. It may still take effect later."""


class GuardedResult(NamedTuple):
    """The result of a conditional create at the witness: the values of two keys afterwards, each None if absent.

    ``guard`` is the value of the key that the condition tested, and ``value`` that of the key to be created.
    ``value`` is meaningful only if the condition held.
    """

    guard: str | None
    value: str | None


class KeyValueStore(Protocol):
    """The store behind the witness. Requests may be executed twice or late. All methods raise StoreUnreachable."""

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None. The read must be linearizable, not from one member's stale copy."""
        ...

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Set the key to ``new`` if its value is ``old`` (None: absent). Return the resulting value."""
        ...

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Set ``key`` to ``value`` if it is absent and the key ``guard`` has the value ``expected``, atomically.

        Calls with the same guard that start in the same event-loop iteration take effect in one transaction.
        """
        ...


class WitnessClient(KeyValueStore, Protocol):
    """A ``KeyValueStore`` together with the state of its connections."""

    @property
    def refusing_endpoints(self) -> tuple[str, ...]:
        """The URLs of the endpoints that have refused the connection for the last request."""
        ...

    @property
    def endpoint_errors(self) -> dict[str, str | None]:
        """The error of the last request, by the URL of each endpoint: "" after a success, None before any request."""
        ...

    @property
    def certificates(self) -> Mapping[str, Sequence[bytes]]:
        """The certificates on which the connections depend, in DER format, by label."""
        ...

    async def read_at_each_endpoint(self, key: str) -> dict[str, str | None]:
        """Return the key's value, or None, by the URL of each endpoint that responds."""
        ...

    async def close(self) -> None:
        """Cancel the requests in flight, and close the connections."""
        ...


class NoWitness:
    """A ``WitnessClient`` that always fails, for an array without a usable witness configuration."""

    def __init__(self, reason: str = "the configuration has no [witness]") -> None:
        self._reason = reason
        self.refusing_endpoints: tuple[str, ...] = ()
        self.endpoint_errors: dict[str, str | None] = {}
        self.certificates: Mapping[str, Sequence[bytes]] = {}

    async def read_at_each_endpoint(self, key: str) -> dict[str, str | None]:
        return {}

    async def close(self) -> None:
        pass

    async def read(self, key: str) -> str | None:
        """Raise StoreUnreachable, because no usable witness is configured."""
        raise StoreUnreachable(self._reason)

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Raise StoreUnreachable, because no usable witness is configured."""
        return await self.read(key)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Raise StoreUnreachable, because no usable witness is configured."""
        return GuardedResult(None, await self.read(key))


class WitnessGenerationStore(BindingStore, Protocol):
    """Local persistent storage for the array's witness generation."""

    def load_witness_generation(self) -> int: ...

    async def save_witness_generation(self, generation: int) -> None:
        """Durably store the witness generation. Raises VolumeError."""
        ...


class Retirements(Protocol):
    """The replacements of lost arrays, which the witness passes on to the retired ones."""

    @property
    def retired_peers(self) -> Sequence[str]:
        """The identities of this array's former peers."""
        ...

    async def on_retired(self) -> None:
        """Stop serving hosts, because the peer has replaced this array. Raises VolumeError."""
        ...


class WitnessTrust(Enum):
    """Whether the witness can be trusted, or whether it or this array was restored from a backup.

    This is found by comparing this array's counter (generation) at the witness with the locally stored copy.
    """

    UNKNOWN = "not reached yet"
    TRUSTED = "trusted"
    WITNESS_ROLLED_BACK = "data lost: it was restored from a backup or replaced"
    ARRAY_ROLLED_BACK = "generation is ahead of the local state: this array was rolled back"


class WitnessRegisters:
    """The write-once registers at the witness that decide tiebreaks, with detection of a restored witness.

    A register is written only if this array's counter (generation) at the witness has the expected value.
    ``identities`` is (this array, peer); the peer's is "" until the arrays have connected for the first time.

    Before an untrusted witness is used again, ``confirm_mirroring`` is called to check with the peer that all pairs
    mirroring here are also mirroring there. An open link does not prove that: it may have failed unnoticed, and the
    witness may have lost the record of a takeover since.

    ``is_usable_by_peer`` is the peer's report of its :attr:`is_usable`.
    """

    def __init__(
        self,
        store: KeyValueStore,
        generation_store: WitnessGenerationStore,
        identities: tuple[str, str],
        sites: SiteNames,
        random_name: Callable[[], str],
        sleep: Callable[[float], Awaitable[None]],
        confirm_mirroring: Callable[[], Awaitable[bool]],
        retirements: Retirements | None = None,
    ) -> None:
        self._store = store
        self._generation_store = generation_store
        self._identity, self._peer_identity = identities
        self._generation_key = _generation_key(self._identity)
        self._sites = sites
        self._random_name = random_name
        self._sleep = sleep
        self._confirm_mirroring = confirm_mirroring
        self._binding = WitnessBinding(generation_store)
        self._fast_polls = 0  # remaining
        self._max_generation = generation_store.load_witness_generation()
        """The highest generation that this array has tried to write to the witness. That write may not have arrived."""
        self._min_generation = max(1, self._max_generation - 1)
        """The lowest generation that the witness can have unless it was rolled back."""
        self._last_read = ""
        self._failed_polls = 0
        self._last_error = ""  # of the most recent failed poll
        self._trust = WitnessTrust.UNKNOWN
        self._peer_generation = 0
        """The witness generation that the peer last reported; 0 if it has no trusted witness."""
        self._min_peer_generation = 1
        """The lowest generation that the peer has at its own witness, once it has enrolled there."""
        self._is_same_witness = True
        """False if the peer reports a generation that has not been found at this array's witness."""
        self._is_peer_enrolled = False
        """True if the last poll found the peer's generation."""
        self._has_logged_mismatch = self._has_logged_distrust = self._is_enrolling = self._is_healthy = False
        self.is_usable_by_peer = False
        self.retirements = retirements

    @property
    def is_usable(self) -> bool:
        """True if this array can use the witness. If the peer has just enrolled, the next poll confirms that."""
        return self._is_healthy and (self._is_peer_enrolled or self.is_usable_by_peer)

    @property
    def is_responding(self) -> bool:
        """True if the witness is usable and the latest poll succeeded. :attr:`is_usable` tolerates a failed poll."""
        return self.is_usable and not self._failed_polls

    @property
    def generation(self) -> int:
        """This array's witness generation, to send in heartbeats; 0 if the witness is not trusted."""
        return int(self._last_read) if self._trust is WitnessTrust.TRUSTED else 0

    @property
    def unusable_reason(self) -> str:
        """The reason why the witness is unusable, for operators; "" if it is usable or has not been polled yet."""
        if self._failed_polls >= WITNESS_MAX_FAILED_POLLS:
            return self._last_error
        if not self._binding.is_verified:
            return _UNVERIFIED_MESSAGE % self._sites.peer
        if self._trust in (WitnessTrust.WITNESS_ROLLED_BACK, WitnessTrust.ARRAY_ROLLED_BACK):
            return _UNTRUSTED_MESSAGE % str(self._trust.value)
        return _MISMATCH_MESSAGE % self._sites.peer if self._has_logged_mismatch else ""

    def set_endpoints(self, endpoints: frozenset[str]) -> None:
        """Record the URLs that the store now uses. A witness with a new URL is unusable until it is verified."""
        self._binding.configure(endpoints)
        if not self._binding.is_verified:
            log.info(f"witness: {_UNVERIFIED_MESSAGE}", self._sites.peer)
            self._trust = WitnessTrust.UNKNOWN
            self._failed_polls = 0
            self._fast_polls = WITNESS_FAST_POLLS
            # a new witness is expected to be empty
            self._is_healthy = False
            self._has_logged_distrust = True

    def on_peer_heartbeat(self, generation: int, *, there: bool) -> None:
        """Record the witness state from the peer's heartbeat: its generation, and whether it can use the witness."""
        if generation and not self._peer_generation:
            self._is_same_witness = False  # unverified, and so unusable, until the next poll
        self._peer_generation = generation
        self.is_usable_by_peer = there
        self._min_peer_generation = generation or self._min_peer_generation

    def set_peer_identity(self, identity: str) -> None:
        """Record the identity of a new peer. No pair has an arbiter at this point, so no register is in use."""
        self._peer_identity = identity
        self._peer_generation = 0
        self._min_peer_generation = 1
        self._is_peer_enrolled = self.is_usable_by_peer = False
        self._binding.restart()

    def new_register(self) -> str:
        """Return a random name for a new register."""
        return self._random_name()

    async def read(self, register: str) -> str | None:
        """Return the register's value, "" if it is unset, or None if the witness is unreachable or untrusted."""
        try:
            return await self._store.read(self._key(register)) or "" if self._can_use_registers else None
        except StoreUnreachable:
            return None

    async def set_if_absent(self, register: str, value: str) -> str | None:
        """Set the register unless it is set, and return the winning value. None means that the outcome is unknown."""
        if not self._can_use_registers:
            return None
        expected = str(self._min_generation)  # copy: the generation may advance during the request
        try:
            found = await self._store.create_guarded(self._key(register), value, self._generation_key, expected)
        except StoreUnreachable as error:
            log.debug("witness: %s", error)
            return None
        if found.guard == expected:
            return found.value
        self._update_trust(found.guard)  # a delayed generation write of this array may have arrived
        return None

    def _key(self, register: str) -> str:
        arrays = sorted(identity[:_KEY_IDENTITY_DIGITS] for identity in (self._identity, self._peer_identity))
        return f"pairvol/{'-'.join(arrays)}/{register}"

    @property
    def _can_use_registers(self) -> bool:
        return self._is_valid and self._is_peer_enrolled

    @property
    def _is_valid(self) -> bool:
        return self._trust is WitnessTrust.TRUSTED and self._is_same_witness and self._binding.is_verified

    async def poll_forever(self) -> None:
        """Check periodically that the witness is reachable and has not been restored from a backup, until cancelled.

        This array also increments its counter (generation) there regularly, so that a restore can be detected.
        """
        polls = 0
        while True:
            # After a failure, test a write, because a full etcd still serves reads.
            is_due = polls % WITNESS_POLLS_PER_GENERATION == 0 or self._failed_polls > 0
            is_peer_verifying = self._fast_polls > 0 or (self._peer_generation > 0 and not self.is_usable_by_peer)
            await self._poll(advance=is_due or is_peer_verifying)
            polls = polls + 1
            self._fast_polls = max(0, self._fast_polls - 1)
            await self._sleep(WITNESS_FAST_POLL_INTERVAL_SECONDS if self._fast_polls else WITNESS_POLL_INTERVAL_SECONDS)

    async def _confirm_with_peer(self) -> bool:
        is_confirmed = await self._confirm_mirroring()
        if not is_confirmed:
            self._fast_polls = 0  # a pair is fenced if it blocks a number of attempts, which must not pass faster
        return is_confirmed

    async def _poll(self, *, advance: bool) -> None:
        try:
            found = await self._store.read(self._generation_key)
            if await self._detect_retirement(found):
                return
            self._update_trust(found)
            await self._publish_retirements(is_full=advance)
            enroll = self._trust is not WitnessTrust.TRUSTED and await self._confirm_with_peer()
            if enroll or (advance and self._trust is WitnessTrust.TRUSTED):
                await self._advance_generation(enroll=enroll)
            await self._check_same_witness()
        except (StoreUnreachable, VolumeError) as error:
            self._failed_polls = self._failed_polls + 1
            self._last_error = str(error)
            if self._failed_polls == WITNESS_MAX_FAILED_POLLS:
                log.warning("the witness cannot be used: %s; if an array fails now, host I/O may block", error)
            if self._failed_polls >= WITNESS_MAX_FAILED_POLLS:
                self._trust = WitnessTrust.UNKNOWN
        else:
            if self._failed_polls >= WITNESS_MAX_FAILED_POLLS:
                log.info("witness: reachable again")
            self._failed_polls = 0  # the poll after a failure has tested a write
        self._is_healthy = self._is_valid

    async def exchange_retirements(self) -> None:
        """Do only the part of a poll that concerns retired arrays. Raises StoreUnreachable or VolumeError."""
        if not await self._detect_retirement(await self._store.read(self._generation_key)):
            await self._publish_retirements(is_full=True)

    async def _detect_retirement(self, found: str | None) -> bool:
        """Stop serving hosts, and return True, if the value of this array's generation key shows its retirement."""
        if self.retirements is None or found != _retirement(by=self._peer_identity):
            return False
        self._trust = WitnessTrust.UNKNOWN
        self._is_healthy = False
        await self.retirements.on_retired()
        return True

    async def _publish_retirements(self, *, is_full: bool) -> None:
        """Overwrite the generation of the last retired peer or, with ``is_full``, those of all retired peers.

        This is repeated, because the witness may lose its data, and a retired array may win a compare-and-set.
        """
        retired = () if self.retirements is None else self.retirements.retired_peers
        mark = _retirement(by=self._identity)
        for identity in retired if is_full else retired[-1:]:
            found = await self._store.read(_generation_key(identity))
            if found != mark:
                await self._store.compare_and_swap(_generation_key(identity), found, mark)

    async def _check_same_witness(self) -> None:
        is_reported = bool(self._peer_generation)
        expected = self._min_peer_generation
        found = await self._store.read(_generation_key(self._peer_identity))
        self._is_peer_enrolled = _parse_generation(found) >= expected
        self._is_same_witness = self._is_peer_enrolled or not is_reported
        is_mismatch = not self._is_same_witness and not self._fast_polls  # the peer may be about to follow
        if is_mismatch and not self._has_logged_mismatch:
            log.error(f"witness: {_MISMATCH_MESSAGE}", self._sites.peer)
        self._has_logged_mismatch = is_mismatch
        if self._trust is WitnessTrust.TRUSTED and not self._binding.is_verified:
            await self._binding.verify(_parse_generation(found), self._confirm_with_peer)

    async def _advance_generation(self, *, enroll: bool) -> None:
        """Increment this array's counter (generation) at the witness, after saving the new value locally.

        With ``enroll``, a missing or unexpected value is overwritten, which makes the witness trusted again. That is
        safe because the peer has just confirmed that it has not taken over, so no lost tiebreak result matters.
        """
        found = _parse_generation(self._last_read)
        generation = max(
            self._max_generation + (enroll and not self._is_enrolling), found + 1
        )  # reuse the number if the last write did not arrive
        await self._generation_store.save_witness_generation(
            generation
        )  # persist first: the array may crash after the witness has applied the write
        self._max_generation = generation
        self._is_enrolling = enroll
        await self._binding.prepare_write()
        self._update_trust(
            await self._store.compare_and_swap(self._generation_key, self._last_read or None, str(generation))
        )
        if enroll and self._trust is WitnessTrust.TRUSTED and self._binding.is_verified:
            log.info("witness: enrolled; it can now decide tiebreaks")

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
            self._min_generation = max(self._min_generation, number)
            self._has_logged_distrust = False
            self._is_enrolling = False
        elif self._trust is not WitnessTrust.UNKNOWN and not self._has_logged_distrust:
            self._has_logged_distrust = True
            log.warning(f"witness: {_UNTRUSTED_MESSAGE}", self._trust.value)


def _generation_key(identity: str) -> str:
    return f"pairvol/mark/{identity}"


def _retirement(*, by: str) -> str:
    return f"retired by {by}"


def _parse_generation(found: str | None) -> int:
    return int(found) if found is not None and found.isdecimal() else 0


class ReplaceableWitness:
    """A ``WitnessClient`` that forwards to the current client. ``endpoints`` has the URLs of that client."""

    def __init__(self) -> None:
        self._client: WitnessClient = NoWitness()
        self.endpoints = frozenset[str]()
        self._requests = Counter[WitnessClient]()  # in flight
        self._closing = BackgroundTasks("witness")

    def replace(self, client: WitnessClient, endpoints: frozenset[str]) -> None:
        """Send all further requests to ``client``. The old client is closed once its requests have ended."""
        old = self._client
        self._client = client
        self.endpoints = endpoints
        self._close_if_unused(old)

    @property
    def refusing_endpoints(self) -> tuple[str, ...]:
        """The URLs of the endpoints that have refused the connection for the last request."""
        return self._client.refusing_endpoints

    @property
    def endpoint_errors(self) -> dict[str, str | None]:
        """The error of the last request, by the URL of each endpoint: "" after a success, None before any request."""
        return self._client.endpoint_errors

    @property
    def certificates(self) -> Mapping[str, Sequence[bytes]]:
        """The certificates on which the connections depend, in DER format, by label."""
        return self._client.certificates

    async def close(self) -> None:
        """Cancel the requests in flight, and close the connections."""
        for client in dict.fromkeys((self._client, *self._requests)):
            await client.close()
        await self._closing.stop()

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None."""
        return await self._request(lambda client: client.read(key))

    async def read_at_each_endpoint(self, key: str) -> dict[str, str | None]:
        """Return the key's value, or None, by the URL of each endpoint that responds."""
        return await self._request(lambda client: client.read_at_each_endpoint(key))

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Set the key to ``new`` if its value is ``old`` (None: absent). Return the resulting value."""
        return await self._request(lambda client: client.compare_and_swap(key, old, new))

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Set ``key`` to ``value`` if it is absent and the key ``guard`` has the value ``expected``, atomically."""
        return await self._request(lambda client: client.create_guarded(key, value, guard, expected))

    async def _request(self, send: Callable[[WitnessClient], Awaitable[T]]) -> T:
        client = self._client
        endpoints = self.endpoints
        self._requests[client] += 1
        try:
            result = await send(client)
        finally:
            self._requests[client] -= 1
            self._close_if_unused(client)
        if endpoints != self.endpoints:  # the caller would take the response for that of the new witness
            raise StoreUnreachable("the endpoints have just changed")
        return result

    def _close_if_unused(self, client: WitnessClient) -> None:
        if client is not self._client and not self._requests[client]:
            del self._requests[client]
            self._closing.add(create_task(client.close()))


class WitnessEndpoint(NamedTuple):
    """The host and port of an etcd member. ``tls`` selects HTTPS."""

    host: str
    port: int
    tls: bool = False

    @property
    def url(self) -> str:
        return f"{'https' if self.tls else 'http'}://{format_address((self.host, self.port))}"
