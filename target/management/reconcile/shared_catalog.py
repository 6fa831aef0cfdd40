"""This array's copy of the catalog, and its exchange with the peer. [IO]

The arrays exchange one kind of message, as a call and as its reply. It has the digest of the sender's version and the
progress of its reconciler, and the whole version only if the receiver is known to have another. A version is durable
before it is sent or applied. ``target.catalog.versions`` has the rules for merging.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from itertools import count

from msgspec import field

from storage_model.errors import UserError
from storage_model.formats import Message
from target.api.protocol import Failure, JsonObject
from target.array.array import Array
from target.catalog.catalog import Catalog
from target.catalog.versions import CatalogVersion
from target.configuration.derivation import check_catalog
from target.replication.link.interface import LinkDown
from target.replication.link.rpc import RpcConnection
from target.runtime.shielding import shield
from target.state.site_files import SiteFiles

log = logging.getLogger("pairvol.catalog")

CATALOG = "catalog"
"""The RPC method of the exchange."""
EXCHANGE_SECONDS = 10.0
HOSTS = "hosts"
"""The subject of a ``PassResult`` for all hosts together. ``name_volume`` returns those of the volumes."""
WITNESS = "witness"


class PassResult(Message, frozen=True):
    """The result of a reconciler's latest pass, which worked on the version ``digest``."""

    digest: str = ""
    waiting: tuple[str, ...] = ()
    """The subjects that wait for their pair or for the peer."""
    problems: dict[str, Failure] = field(default_factory=dict)
    """The error of each subject that could not be applied."""


class _Report(Message, frozen=True):
    sequence: int
    """A number that increases with each report of its sender, because a call and a reply can overtake each other."""
    digest: str
    progress: PassResult
    version: CatalogVersion | None = None


def _commit(version: CatalogVersion, catalog: Catalog) -> CatalogVersion:
    return version.commit(catalog, secrets.token_hex(6), time.time())


def _merge(ours: CatalogVersion, theirs: CatalogVersion) -> CatalogVersion:
    """Merge two versions, and note the values that this overrides. Raises UserError if ``theirs`` is invalid."""
    check_catalog(theirs.catalog)

    # A fast-forward is the normal case between connected sites, and need not visit each fact.
    for newer, older in (ours, theirs), (theirs, ours):
        if newer.digest == older.digest or newer.extends(older):
            return newer

    merged = ours.merge(theirs)
    overridden = ours.describe_overridden(theirs)
    for entry, text in overridden.items():
        log.warning("%s: both sites changed it while disconnected; overridden: %s; see pairvol health", entry, text)
    catalog = merged.catalog
    return _commit(merged, replace(catalog, overridden=catalog.overridden | overridden)) if overridden else merged


class SharedCatalog:
    """The stored ``version``, and the ``progress`` of both reconcilers. The constructor raises UserError.

    ``has_news`` is set when the version or the peer's progress changes, and when the link comes up. ``check_trust``
    raises UserError unless the link may carry the catalog.
    """

    def __init__(self, array: Array, files: SiteFiles, check_trust: Callable[[], None]) -> None:
        self._array = array
        self._files = files
        self._check_trust = check_trust
        self._saving = asyncio.Lock()
        self._sequence = count()
        self._received: tuple[RpcConnection, _Report] | None = None
        self._acknowledged: tuple[RpcConnection, str, PassResult] | None = None
        self.version = files.load_catalog()
        self.progress = PassResult()
        array.remote.catalog = self.version.catalog
        self.has_news = array.remote.has_connected

    @property
    def peer_progress(self) -> PassResult | None:
        """The progress of the connected peer, or None unless it has completed a pass on this array's version."""
        report = self._find_peer_report()
        return report.progress if report is not None and report.progress.digest == self.version.digest else None

    async def change(self, *steps: Callable[[Catalog], Catalog]) -> None:
        """Durably replace the catalog with the result of ``steps``, which run on a thread. Raises UserError.

        They are stored together, but each is a change of its own. A volume that one removes and the next adds is new.
        """

        def compute(version: CatalogVersion) -> CatalogVersion:
            for step in steps:
                version = _commit(version, step(version.catalog))
            return version

        await self._save(compute)

    async def merge(self, theirs: CatalogVersion) -> None:
        """Durably merge a version of the peer. Raises UserError."""
        await self._save(lambda version: _merge(version, theirs))

    async def exchange(self) -> None:
        """Make both versions equal, and send the progress if it has changed. Raises UserError or LinkDown."""
        if (connection := self._connection) is None:
            raise LinkDown
        self._check_trust()

        # A report has the whole version only once the digests are known to differ, so this can take several rounds.
        while self._acknowledged != (state := (connection, self.version.digest, self.progress)) or self._is_different:
            try:
                reply = await asyncio.wait_for(connection.call(CATALOG, self._make_report()), EXCHANGE_SECONDS)
            except TimeoutError:
                peer = self._array.sites.peer
                raise UserError(f"{peer} has not stored the catalog in time", fix="check its state directory") from None
            await self._accept(connection, reply)
            self._acknowledged = state

    async def answer(self, connection: RpcConnection, message: JsonObject) -> JsonObject:
        """Execute the peer's call of ``CATALOG``. Raises UserError."""
        self._check_trust()
        await self._accept(connection, message)
        return self._make_report()

    @property
    def _connection(self) -> RpcConnection | None:
        return None if self._array.peer is None else self._array.peer.rpc

    @property
    def _is_different(self) -> bool:
        report = self._find_peer_report()
        return report is not None and report.digest != self.version.digest

    def _find_peer_report(self) -> _Report | None:
        return self._received[1] if self._received is not None and self._received[0] is self._connection else None

    def _make_report(self) -> JsonObject:
        version = self.version if self._is_different else None
        return _Report(next(self._sequence), self.version.digest, self.progress, version).as_json()

    async def _accept(self, connection: RpcConnection, message: JsonObject) -> None:
        """Merge the version in a report of the peer, and note its progress unless a later report has arrived."""
        try:
            report = _Report.from_json(message)
        except ValueError:  # its message could quote a secret
            problem = f"the catalog of {self._array.sites.peer} is malformed"
            raise UserError(problem, fix="upgrade both arrays to the same version") from None

        if report.version is not None:
            await self.merge(report.version)

        before = self._find_peer_report()
        if connection is self._connection and (before is None or before.sequence < report.sequence):
            self._received = connection, _Report(report.sequence, report.digest, report.progress)
            if before is None or before.progress != report.progress:
                self.has_news.set()

    async def _save(self, compute: Callable[[CatalogVersion], CatalogVersion]) -> None:
        def store() -> CatalogVersion:
            if (version := compute(self.version)).digest != self.version.digest:
                self._files.save_catalog(version)
            return version

        async def save() -> None:
            async with self._saving:
                self.version = await asyncio.to_thread(store)
                self._array.remote.catalog = self.version.catalog
            self.has_news.set()

        await shield(save())  # a cancelled command must not leave a stored version that is not in effect
