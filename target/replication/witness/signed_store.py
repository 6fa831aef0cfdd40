"""The records that two arrays keep at the witness. Each is signed, because the witness is not trusted. [C]

The witness can still withhold a record, or return an earlier one of the same key. Each reader must tolerate that:

=======================  ===============================================================================
record                   an earlier one is harmless because
=======================  ===============================================================================
witness counter          it makes the witness untrusted, and marks no replica after the next connection
tiebreak register        it is written once, and its name is never used again
takeover log             each entry is written once, and a later forced takeover has precedence
retirement               it is final, and is ignored while the link is up
catalog outline          it revokes only the grants that it names, and a repeated grant has a new stamp
=======================  ===============================================================================
"""

import logging
from collections.abc import Collection
from typing import NamedTuple, Protocol

from target.replication.witness.store import KeyValueStore

log = logging.getLogger("pairvol.witness")


class Signer(Protocol):
    """An array's key. The same key and text always give the same value, so that the witness can compare values."""

    @property
    def identity(self) -> str: ...

    def sign(self, key: str, text: str) -> str:
        """Return the value to store under ``key``."""
        ...

    def verify(self, key: str, value: str, identities: Collection[str]) -> str | None:
        """Return the text of ``value`` if one of the arrays ``identities`` has signed it for ``key``, or else None."""
        ...


class Record(NamedTuple):
    """The content of a key. ``value`` is None if the key is absent, and ``text`` also if neither array signed it."""

    value: str | None = None
    text: str | None = None


class SignedStore:
    """The access of one array to the witness. All requests raise StoreUnreachable.

    ``peer_identity`` is "" until the arrays have connected for the first time.
    """

    def __init__(self, store: KeyValueStore, signer: Signer, peer_identity: str) -> None:
        self._store = store
        self._signer = signer
        self.identity = signer.identity
        self.peer_identity = peer_identity
        self.false_key = ""
        """The first key under which the witness has returned a false record; "" if there was none."""

    async def read(self, key: str) -> Record:
        """Return the record of ``key``."""
        authors = self._authors  # copy: the peer may be replaced during the request
        return self._open(key, await self._store.read(key), authors)

    async def replace(self, key: str, old: Record, text: str) -> Record:
        """Store ``text`` if the key still has the record ``old``. Return the resulting record."""
        authors = self._authors
        value = await self._store.compare_and_swap(key, old.value, self._signer.sign(key, text))
        return self._open(key, value, authors)

    async def overwrite(self, key: str, text: str) -> None:
        """Try once to store ``text`` in place of any other value, which a third array may have signed."""
        value = self._signer.sign(key, text)
        found = await self._store.read(key)
        if found != value:
            await self._store.compare_and_swap(key, found, value)

    async def create_guarded(self, key: str, text: str, guard: str, expected: str) -> tuple[Record, Record]:
        """Store ``text`` if ``key`` is absent, and this array has stored ``expected`` under ``guard``.

        Return the records of ``guard`` and of ``key``. The second is meaningful only if the first is as expected.
        """
        authors = self._authors
        sign = self._signer.sign
        found = await self._store.create_guarded(key, sign(key, text), guard, sign(guard, expected))
        return self._open(guard, found.guard, authors), self._open(key, found.value, authors)

    def report_false_record(self, key: str) -> None:
        """Note, for the log and for health, that the record of ``key`` is false."""
        if not self.false_key:
            self.false_key = key
            log.error("witness: the record %s is false, and is ignored; see pairvol health", key)

    def clear_report(self) -> None:
        """Stop reporting past false records, because the operator has set up the witness again."""
        self.false_key = ""

    @property
    def _authors(self) -> tuple[str, str]:
        return self.identity, self.peer_identity

    def _open(self, key: str, value: str | None, authors: Collection[str]) -> Record:
        if value is None:
            return Record()
        text = self._signer.verify(key, value, authors)
        if text is None:
            self.report_false_record(key)
        return Record(value, text)
