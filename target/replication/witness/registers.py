"""The array's view of the witness: write-once registers for tiebreaks, and rollback detection. [C]

A witness restored from a backup silently loses registers. Each array therefore keeps a number there, its witness
counter, and increments it periodically. A value lower than the array has written means that the witness was rolled
back; a higher one means that the array was. In both cases the witness is not used until the peer confirms that it has
not taken over any of the mirroring pairs, and the array has written a new counter. An array that was rolled back,
and cannot connect, marks its replicas as quarantined instead.

A connection handles every earlier rollback, but the witness may keep or repeat a higher counter from before it. The
record therefore also has the array's generation number (``storage_model.pair.generation``), which each connection
raises above all that the peer has received. A record with a lower one marks no replica.

The arrays exchange their counters in heartbeats. An array uses a witness only if it finds the peer's counter
there too, because the peer could otherwise win the same tiebreak at another witness. A change of the
configured endpoints needs a stronger check (see below).

A backup can be too recent for the peer's counter to reveal it, and the peer could then win a register again. The
winner of a tiebreak therefore restores its claims at each poll, until the pairs have reconnected. An array that has
been away from the witness leaves it time for that: it claims nothing for ``WITNESS_RETURN_POLLS`` polls.

An array that has replaced its peer overwrites the counter of the retired one, which then cannot write any register.

All records are signed (``target.replication.witness.signed_store``). A false register has no winner.

Keys contain the arrays' random identities, not their serial numbers, so that installations can share one etcd.

Witness counters alone cannot keep two arrays from using different witnesses while the witness is being replaced.
The new witness may be a copy of the old one, or have been used before, and
then holds plausible counters of both arrays. An array that is configured with a new endpoint therefore uses no
register until it has *verified* the witness:

1. Before its first write there, it durably records that it has no verified witness.
2. It sees the peer's counter increase there, which proves that the peer writes to this witness now.
3. The peer then confirms that it has not taken over, so no result at the previous witness matters.

Of two arrays with different witnesses, the one that changed last cannot pass step 2, whatever the order of reloads,
crashes and link losses. The old witness is never consulted.
"""

import logging
from asyncio import gather
from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum
from typing import NamedTuple, Protocol

from storage_model.event_marks import STEP, EventMarks
from storage_model.pair.generation import Generation
from storage_model.pair.timeouts import (
    WITNESS_FAST_POLL_INTERVAL_SECONDS,
    WITNESS_FAST_POLLS,
    WITNESS_MAX_FAILED_POLLS,
    WITNESS_POLL_INTERVAL_SECONDS,
    WITNESS_POLLS_PER_INCREMENT,
    WITNESS_RETURN_POLLS,
)
from storage_model.site_names import SiteNames
from storage_model.volume import VolumeError
from target.replication.witness.signed_store import Record, SignedStore
from target.replication.witness.store import StoreUnreachable

log = logging.getLogger("pairvol.witness")

_KEY_IDENTITY_DIGITS = 12
"""The length of each identity in a register's key. A tiebreak of many pairs sends each key three times."""
_UNTRUSTED_MESSAGE = "%s; it is not used until all active/active volumes are connected"
_MISMATCH_MESSAGE = "%s uses a different witness; configure the same endpoints on both arrays"
_UNVERIFIED_MESSAGE = "the endpoints have changed; the witness is not used until %s is connected and uses it too"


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
        self._first_peer_counter: int | None = None

    @property
    def is_verified(self) -> bool:
        """True if the configured endpoints belong to the verified witness. An array's first witness needs no check."""
        return self._verified is None or self._endpoints <= self._verified

    @property
    def is_configured(self) -> bool:
        return bool(self._endpoints)

    def configure(self, endpoints: frozenset[str]) -> None:
        """Set the URLs to which requests go from now on."""
        self._changes = self._changes + 1
        self._endpoints = endpoints
        self.restart()

    def restart(self) -> None:
        """Discard the peer's counter that a verification in progress has seen."""
        self._first_peer_counter = None

    async def prepare_write(self) -> None:
        """Do step 1. Call this immediately before writing a counter. Raises VolumeError."""
        if self._verified is None and self._endpoints:
            await self._save(self._endpoints)
        if self._verified and not self.is_verified:
            await self._save(frozenset())

    async def verify(self, peer_counter: int, confirm_mirroring: Callable[[], Awaitable[bool]]) -> None:
        """Try steps 2 and 3 with the peer's counter that was just read from the witness. Raises VolumeError."""
        endpoints = self._endpoints
        changes = self._changes
        if self._first_peer_counter is None:
            self._first_peer_counter = peer_counter
        elif peer_counter > self._first_peer_counter and await confirm_mirroring() and changes == self._changes:
            await self._save(endpoints)
            log.info("witness: both arrays use %s; it can now decide tiebreaks", ", ".join(sorted(endpoints)))

    async def _save(self, endpoints: frozenset[str]) -> None:
        await self._store.save_witness_endpoints(endpoints)
        self._verified = endpoints


class WitnessCounterStore(BindingStore, Protocol):
    """Local persistent storage for the array's witness counter."""

    def load_witness_counter(self) -> int: ...

    async def save_witness_counter(self, counter: int) -> None:
        """Durably store the witness counter. Raises VolumeError."""
        ...


class LocalArray(Protocol):
    """The array whose facts the polls of the witness publish, and which learns there that it is outdated."""

    @property
    def is_linked(self) -> bool:
        """True while the link is up, and the handshakes of the pairs have started."""
        ...

    @property
    def generation(self) -> Generation:
        """The stored generation numbers. This array's increases with every connection."""
        ...

    @property
    def retired_peers(self) -> Sequence[str]:
        """The identities of this array's former peers."""
        ...

    def list_won_registers(self) -> Mapping[str, str]:
        """Return this array's serial number by each register that the peer could still try to win."""
        ...

    async def confirm_mirroring(self) -> bool:
        """Return True if the peer confirms that all pairs that are mirroring here are mirroring there too.

        An open link does not prove that: it may have failed unnoticed, and the witness may have lost the record of a
        takeover since. Raises VolumeError.
        """
        ...

    async def on_retired(self) -> None:
        """Stop serving hosts, because the peer has replaced this array. Raises VolumeError."""
        ...

    async def on_rolled_back(self) -> bool:
        """Durably mark all replicas as quarantined, or return False to leave that to the link. Raises VolumeError."""
        ...


class _CounterRecord(NamedTuple):
    """The text of an array's counter key: its witness counter, and its generation number at that time."""

    witness: int = 0
    link: int = 0

    @classmethod
    def parse(cls, found: Record) -> _CounterRecord:
        """Return the numbers of ``found``, or zeros if it is absent, false or a retirement."""
        witness, _, link = (found.text or "").partition("/")
        return cls(int(witness), int(link)) if witness.isdecimal() and link.isdecimal() else cls()

    def format(self) -> str:
        return f"{self.witness}/{self.link}"


class WitnessTrust(Enum):
    """Whether the witness can be trusted, or whether it or this array was restored from a backup.

    This is found by comparing this array's counter at the witness with the locally stored copy.
    """

    UNKNOWN = "not reached yet"
    TRUSTED = "trusted"
    WITNESS_ROLLED_BACK = "data lost: it was restored from a backup or replaced"
    ARRAY_ROLLED_BACK = "counter is ahead of the local state: this array was rolled back"


class WitnessRegisters:
    """The write-once registers at the witness that decide tiebreaks, with detection of a restored witness.

    A register is written only if this array's counter at the witness has the expected value.
    Before an untrusted witness is used again, the peer must confirm that it has not taken over.

    ``is_usable_by_peer`` is the peer's report of its :attr:`is_usable`.
    """

    def __init__(
        self,
        store: SignedStore,
        counter_store: WitnessCounterStore,
        array: LocalArray,
        sites: SiteNames,
        random_name: Callable[[], str],
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._store = store
        self._counter_store = counter_store
        self._array = array
        self._counter_key = _counter_key(store.identity)
        self._sites = sites
        self._random_name = random_name
        self._sleep = sleep
        self._binding = WitnessBinding(counter_store)
        self._fast_polls = 0  # the number of polls that still use the short interval

        self._max_counter = counter_store.load_witness_counter()
        """The highest counter that this array has tried to write to the witness. That write may not have arrived."""
        self._min_counter = max(1, self._max_counter - 1)
        """The lowest counter that the witness can have unless it was rolled back."""
        self._last_read = Record()
        self._polls_until_claim = WITNESS_RETURN_POLLS
        """The successful polls needed before a tiebreak, so that the peer can first restore any result that it won."""
        self._failed_polls = 0
        self._last_error = ""  # of the most recent failed poll
        self._trust = WitnessTrust.UNKNOWN

        self._peer_counter = 0
        """The witness counter that the peer last reported; 0 if it has no trusted witness."""
        self._min_peer_counter = 1
        """The lowest counter that the peer has at its own witness, once it has enrolled there."""
        self._is_same_witness = True
        """False if the peer reports a counter that has not been found at this array's witness."""
        self._is_peer_enrolled = False
        """True if the last poll found the peer's counter."""
        self._has_logged_mismatch = self._has_logged_distrust = self._is_enrolling = self._is_healthy = False
        self.is_usable_by_peer = False

    @property
    def is_usable(self) -> bool:
        """True if this array can use the witness. If the peer has just enrolled, the next poll confirms that."""
        return self._is_healthy and (self._is_peer_enrolled or self.is_usable_by_peer)

    @property
    def is_responding(self) -> bool:
        """True if the witness is usable and the latest poll succeeded. :attr:`is_usable` tolerates a failed poll."""
        return self.is_usable and not self._failed_polls

    @property
    def counter(self) -> int:
        """This array's witness counter, to send in heartbeats; 0 if the witness is not trusted."""
        return _parse_counter(self._last_read) if self._trust is WitnessTrust.TRUSTED else 0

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
            self._is_healthy = False
            self._has_logged_distrust = True  # a new witness is expected to be empty

    def on_peer_heartbeat(self, counter: int, *, there: bool) -> None:
        """Record the witness state from the peer's heartbeat: its counter, and whether it can use the witness."""
        if counter and not self._peer_counter:
            self._is_same_witness = False  # unverified, and so unusable, until the next poll
        self._peer_counter = counter
        self._polls_until_claim = 0  # the link shows a takeover
        self.is_usable_by_peer = there
        self._min_peer_counter = counter or self._min_peer_counter

    def set_peer_identity(self, identity: str) -> None:
        """Record the identity of a new peer. No pair has an arbiter at this point, so no register is in use."""
        self._store.peer_identity = identity
        self._peer_counter = 0
        self._min_peer_counter = 1
        self._is_peer_enrolled = self.is_usable_by_peer = False
        self._binding.restart()

    @property
    def is_configured(self) -> bool:
        """True if this array has a witness, whether or not it responds."""
        return self._binding.is_configured

    def new_register(self) -> str:
        """Return a random name for a new register."""
        return self._random_name()

    async def read(self, register: str) -> str | None:
        """Return the register's value, "" if it is unset, or None if it is false or the witness is unusable."""
        return await self.read_untrusted(register) if self._can_use_registers else None

    async def read_untrusted(self, register: str) -> str | None:
        """Like :meth:`read`, but even before the first poll. A value is authentic, but "" proves nothing."""
        try:
            found = await self._store.read(self._key(register))
        except StoreUnreachable:
            return None
        return "" if found.value is None else found.text

    async def set_if_absent(self, register: str, value: str) -> str | None:
        """Set the register unless it is set, and return the winning value. None means that the outcome is unknown."""
        return None if self._must_wait_for_winner else await self.create(register, value)

    async def create(self, register: str, value: str) -> str | None:
        """Like :meth:`set_if_absent`, for a register that decides no tiebreak, and so has no winner to wait for."""
        if not self._can_use_registers:
            return None
        expected = self._last_read.text or ""  # copy: the counter may advance during the request
        try:
            guard, found = await self._store.create_guarded(self._key(register), value, self._counter_key, expected)
        except StoreUnreachable as error:
            log.debug("witness: %s", error)
            return None
        if guard.text == expected:
            return found.text
        self._update_trust(guard)  # a delayed counter write of this array may have arrived
        return None

    def _key(self, register: str) -> str:
        identities = self._store.identity, self._store.peer_identity
        arrays = sorted(identity[:_KEY_IDENTITY_DIGITS] for identity in identities)
        return f"pairvol/{'-'.join(arrays)}/{register}"

    @property
    def _can_use_registers(self) -> bool:
        return self._is_valid and self._is_peer_enrolled

    @property
    def _must_wait_for_winner(self) -> bool:
        return self._polls_until_claim > 0

    @property
    def _is_valid(self) -> bool:
        return self._trust is WitnessTrust.TRUSTED and self._is_same_witness and self._binding.is_verified

    async def poll_forever(self) -> None:
        """Check periodically that the witness is reachable and has not been restored from a backup, until cancelled.

        This array also increments its counter there regularly, so that a restore can be detected.
        """
        polls = 0
        while True:
            # After a failure, test a write, because a full etcd still serves reads.
            is_due = polls % WITNESS_POLLS_PER_INCREMENT == 0 or self._failed_polls > 0
            is_peer_verifying = self._fast_polls > 0 or (self._peer_counter > 0 and not self.is_usable_by_peer)
            await self._poll(advance=is_due or is_peer_verifying)
            polls = polls + 1
            self._fast_polls = max(0, self._fast_polls - 1)
            await self._sleep(WITNESS_FAST_POLL_INTERVAL_SECONDS if self._fast_polls else WITNESS_POLL_INTERVAL_SECONDS)

    async def _confirm_with_peer(self) -> bool:
        is_confirmed = await self._array.confirm_mirroring()
        if is_confirmed:
            self._polls_until_claim = 0
        else:
            self._fast_polls = 0  # a pair is fenced if it blocks a number of attempts, which must not pass faster
        return is_confirmed

    async def _poll(self, *, advance: bool) -> None:
        """Check this array's counter at the witness, and update whether the witness can decide a tiebreak.

        With ``advance``, also increment the counter, so that a later restore of the witness is detected.
        """
        try:
            counter = await self._store.read(self._counter_key)
            # An array is retired if its peer has accepted a replacement for it.
            if await self._detect_retirement(counter):
                return
            self._update_trust(counter)

            # A witness that was restored from a backup may have lost the tiebreaks that this array has won (its
            # claims), and the records of the peers that it has replaced (retirements).
            await self._restore_claims(counter)
            await self._publish_retirements(is_full=advance)

            # An untrusted witness is used again only after the peer has confirmed that it has not taken over.
            enroll = self._trust is not WitnessTrust.TRUSTED and await self._confirm_with_peer()
            if not enroll and self._shows_own_rollback(counter):
                await self._record_own_rollback(counter)
            if enroll or (advance and self._trust is WitnessTrust.TRUSTED):
                await self._advance_counter(enroll=enroll)

            await self._check_same_witness()
        except (StoreUnreachable, VolumeError) as error:
            self._failed_polls = self._failed_polls + 1
            self._last_error = str(error)
            if self._failed_polls == WITNESS_MAX_FAILED_POLLS:
                # A site may have no witness on purpose, and health reports a volume that needs one.
                level = logging.WARNING if self.is_configured else logging.INFO
                log.log(
                    level,
                    "the witness cannot be used: %s; if an array fails now, host I/O may block",
                    error,
                    extra=STEP,
                )
            if self._failed_polls >= WITNESS_MAX_FAILED_POLLS:
                self._trust = WitnessTrust.UNKNOWN
                # The peer may win meanwhile, and then needs time to restore its claims.
                self._polls_until_claim = WITNESS_RETURN_POLLS
        else:
            if self._failed_polls >= WITNESS_MAX_FAILED_POLLS:
                log.info("witness: reachable again")
            self._failed_polls = 0  # the poll after a failure has tested a write
            self._polls_until_claim = max(0, self._polls_until_claim - 1)

        self._is_healthy = self._is_valid

    async def check_own_state(self) -> bool:
        """Exchange retirements, as a poll does. Return True if the witness has seen a later state of this array.

        Raises StoreUnreachable or VolumeError.
        """
        found = await self._store.read(self._counter_key)
        if not await self._detect_retirement(found):
            await self._publish_retirements(is_full=True)
        return self._shows_own_rollback(found)

    def _shows_own_rollback(self, found: Record) -> bool:
        """Return True if ``found`` is from a later state of this array, and no connection has handled that yet."""
        record = _CounterRecord.parse(found)
        return record.witness > self._max_counter and record.link >= self._array.generation.own

    async def read_peer_counter(self) -> int:
        """Return the peer's witness counter, or 0 if it may not increment that here. Raises StoreUnreachable.

        A rollback of this array does not matter, because the peer's record is its own.
        """
        if (
            self._trust is WitnessTrust.WITNESS_ROLLED_BACK
            or self._has_logged_mismatch
            or not self._binding.is_verified
        ):
            return 0
        return _parse_counter(await self._store.read(_counter_key(self._store.peer_identity)))

    async def _detect_retirement(self, found: Record) -> bool:
        """Stop serving hosts, and return True, if the record of this array's counter key shows its retirement."""
        if found.text != _retirement(by=self._store.peer_identity):
            return False
        if self._array.is_linked:  # an array refuses the link of a peer that it has retired
            self._store.report_false_record(self._counter_key)
            return False
        self._trust = WitnessTrust.UNKNOWN
        self._is_healthy = False
        await self._array.on_retired()
        return True

    async def _publish_retirements(self, *, is_full: bool) -> None:
        """Overwrite the counter of the last retired peer or, with ``is_full``, those of all retired peers.

        This is repeated, because the witness may lose its data, and a retired array may win a compare-and-set.
        """
        retired = self._array.retired_peers
        for identity in retired if is_full else retired[-1:]:
            await self._store.overwrite(_counter_key(identity), _retirement(by=self._store.identity))

    async def _restore_claims(self, counter: Record) -> None:
        """Write the registers that this array has won again, if the witness has lost them. It need not be trusted.

        Without a ``counter`` of this array at the witness, the peer cannot use any register there.
        """
        claims = {self._key(register): value for register, value in self._array.list_won_registers().items()}
        if not claims or counter.text is None:
            return
        records = await gather(*map(self._store.read, claims))
        lost = [key for key, record in zip(claims, records, strict=True) if record.value is None]
        guard = self._counter_key, counter.text
        await gather(*(self._store.create_guarded(key, claims[key], *guard) for key in lost))

    async def _record_own_rollback(self, found: Record) -> None:
        """Adopt the counter ``found`` once the replicas are marked, so that a later takeover is not marked again."""
        if await self._array.on_rolled_back():
            counter = _parse_counter(found)
            await self._counter_store.save_witness_counter(counter)
            self._max_counter = counter
            self._update_trust(found)

    async def _check_same_witness(self) -> None:
        """Look for the peer's counter at this witness. If it uses another, both arrays could win one tiebreak."""
        is_reported = bool(self._peer_counter)
        expected = self._min_peer_counter
        found = await self._store.read(_counter_key(self._store.peer_identity))
        self._is_peer_enrolled = _parse_counter(found) >= expected
        self._is_same_witness = self._is_peer_enrolled or not is_reported

        is_mismatch = not self._is_same_witness and not self._fast_polls  # the peer may be about to follow
        if is_mismatch and not self._has_logged_mismatch:
            log.error(f"witness: {_MISMATCH_MESSAGE}", self._sites.peer)
        self._has_logged_mismatch = is_mismatch

        if self._trust is WitnessTrust.TRUSTED and not self._binding.is_verified:
            await self._binding.verify(_parse_counter(found), self._confirm_with_peer)

    async def _advance_counter(self, *, enroll: bool) -> None:
        """Increment this array's counter at the witness, after saving the new value locally.

        With ``enroll``, a missing or unexpected value is overwritten, which makes the witness trusted again. That is
        safe because the peer has just confirmed that it has not taken over, so no lost tiebreak result matters.
        """
        # If the last write did not arrive, its number is used again. Only the first attempt of an enrolment always
        # takes a new number.
        at_witness = _parse_counter(self._last_read)
        starts_enrolment = enroll and not self._is_enrolling
        lowest = self._max_counter + 1 if starts_enrolment else self._max_counter
        counter = max(lowest, at_witness + 1)

        # Persist first, because the array may crash after the witness has applied the write.
        await self._counter_store.save_witness_counter(counter)
        self._max_counter = counter
        self._is_enrolling = enroll

        await self._binding.prepare_write()
        text = _CounterRecord(counter, self._array.generation.own).format()
        result = await self._store.replace(self._counter_key, self._last_read, text)
        self._update_trust(result)
        if enroll and self._trust is WitnessTrust.TRUSTED and self._binding.is_verified:
            text = "witness: enrolled; it can now decide tiebreaks"
            log.info(text, extra=EventMarks(brief=text))

    def _update_trust(self, found: Record) -> None:
        """Compare this array's counter record at the witness with the values that the array may have written."""
        self._last_read = found
        number = _parse_counter(found)
        if number > self._max_counter:
            self._trust = WitnessTrust.ARRAY_ROLLED_BACK
        elif not number and self._min_counter == 1:  # the first write may never have arrived
            self._trust = WitnessTrust.UNKNOWN
        else:
            self._trust = WitnessTrust.TRUSTED if number >= self._min_counter else WitnessTrust.WITNESS_ROLLED_BACK

        if self._trust is WitnessTrust.TRUSTED:
            self._min_counter = max(self._min_counter, number)
            self._has_logged_distrust = False
            self._is_enrolling = False
        elif self._trust is not WitnessTrust.UNKNOWN and not self._has_logged_distrust:
            self._has_logged_distrust = True
            log.warning(f"witness: {_UNTRUSTED_MESSAGE}", self._trust.value)


def _counter_key(identity: str) -> str:
    return f"pairvol/mark/{identity}"


def _retirement(*, by: str) -> str:
    return f"retired by {by}"


def _parse_counter(found: Record) -> int:
    return _CounterRecord.parse(found).witness
