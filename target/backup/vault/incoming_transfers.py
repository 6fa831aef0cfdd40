"""The requests with which a source begins, fills and commits a transfer to the vault. [C]

A backup has at most one transfer. A new one replaces it, and continues from its last checkpoint.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes
from storage_model.pair.digests import ZEROS
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import BATCH_REGIONS
from storage_model.volume import SpaceExhausted, VolumeError
from target.backup.model.lineage import check_continues
from target.backup.model.protocol import (
    BeginRequest,
    Begun,
    Done,
    PointRequest,
    RecoveryPoint,
    RegionsRequest,
    ScanRequest,
    WriteRequest,
)
from target.backup.vault.files import VaultFiles
from target.backup.vault.packs import hash_regions
from target.backup.vault.receiver import Receiver
from target.backup.vault.vault_backup import Shortage, VaultBackup, explain_missing, explain_shortage

log = logging.getLogger("pairvol.backup")

RIVAL_SECONDS = 30.0
"""How long after its last request a transfer has precedence over one of another site with another history."""
_SHORTAGE_PAUSE_FACTOR = 10
"""A transfer that did not fit is refused for this many times its duration, unless more space is free."""


class PointKeeper(Protocol):
    """The part of ``Vault`` that transfers need. That class documents the members."""

    unreadable: dict[str, UserError | VolumeError]

    def open_backup(self, name: str) -> VaultBackup: ...

    def require_backup(self, request: PointRequest) -> VaultBackup: ...

    def check_limits(self, backup: VaultBackup, request: BeginRequest) -> None: ...

    def list_points_of(self, name: str) -> list[RecoveryPoint]: ...

    def describe(self, name: str, id: str) -> RecoveryPoint: ...

    async def expire_locked(self, backup: VaultBackup) -> None: ...


class IncomingTransfers:
    """The transfers to ``vault``. ``clock`` returns the Unix time, and ``new_id`` random hex digits.

    The coroutines raise UserError or VolumeError.
    """

    def __init__(
        self, vault: PointKeeper, files: VaultFiles, clock: Callable[[], float], new_id: Callable[[], str]
    ) -> None:
        self._vault = vault
        self._files = files
        self._clock = clock
        self._new_id = new_id

    async def begin(self, request: BeginRequest) -> Begun:
        """Start a transfer in place of the backup's current one. Raises UserError or VolumeError."""
        backup = self._vault.open_backup(request.name)
        try:
            return await backup.archive.run(partial(self._start_transfer, backup, request))
        except SpaceExhausted:
            await backup.archive.collect()  # expired points may make room
        try:
            return await backup.archive.run(partial(self._start_transfer, backup, request))
        except SpaceExhausted:
            raise explain_shortage() from None

    async def _start_transfer(self, backup: VaultBackup, request: BeginRequest) -> Begun:
        """Start a transfer for ``backup``, in place of any running one. The caller holds the lock of the archive.

        ``request.tracked`` names, by volume, the point since which the sender has tracked its writes. The result has
        the regions in which the vault's newest data differs from that point, because the sender must compare them too.
        """
        archive = backup.archive
        self._check_precedence(backup, request)
        await backup.suspend_transfer()
        await archive.load()
        check_continues(self._vault.list_points_of(request.name), request.provenance)
        self._vault.unreadable.pop(request.name, None)

        # Delete first, so that obsolete data does not count against the limits.
        await archive.delete([each for each in archive.manifests if each.is_checkpoint and each.manifest is None])
        await self._vault.expire_locked(backup)
        await archive.remove_orphans()
        self._vault.check_limits(backup, request)

        # Soon after a transfer that did not fit, require the space that it needed.
        shortage = backup.shortage
        is_short = shortage is not None and self._clock() < shortage.until
        await self._files.check_space(shortage.length_bytes if shortage and is_short else REGION_BYTES)

        transfer = Receiver(archive, request, self._new_id(), await archive.open_pack(), self._clock)
        bases = {}
        for volume in transfer.region_counts:
            tracked = backup.find_point(request.tracked.get(volume, ""))
            if tracked and volume in tracked.roots:
                bases[volume] = await transfer.compare(volume, tracked)

        backup.transfer = transfer
        backup.shortage = None
        backup.used_at = transfer.started_at
        return Begun(transfer.id, bases)

    def _check_precedence(self, backup: VaultBackup, request: BeginRequest) -> None:
        """Raise UserError if the other site of a split brain is sending, or each would keep interrupting the other."""
        if not backup.archive.points or backup.transfer is None:
            return

        rival = backup.transfer.request
        has_other_data = rival.site != request.site and rival.provenance.line != request.provenance.line
        if has_other_data and abs(self._clock() - backup.used_at) < RIVAL_SECONDS:
            raise UserError(f"{rival.site} is sending other data of {request.name}", fix="see pairvol health there")

    async def use[ResultT](self, request: PointRequest, work: Callable[[Receiver], Awaitable[ResultT]]) -> ResultT:
        """Run ``work`` under the lock, if the transfer of ``request`` is still the current one."""
        backup = self._vault.require_backup(request)

        async def run() -> ResultT:
            transfer = self._require_transfer(backup, request)
            backup.used_at = self._clock()
            if isinstance(request, ScanRequest | RegionsRequest) and request.volume not in transfer.region_counts:
                raise _explain_malformed()

            try:
                with _dropped_on_error(backup):
                    return await work(transfer)
            except SpaceExhausted:
                # Discard the transfer, because a full vault would stop all other backups. Record the space that it
                # needed, so that for a while a retry is refused unless that much is free.
                until = self._clock() + _SHORTAGE_PAUSE_FACTOR * (self._clock() - transfer.started_at)
                needed_bytes = transfer.received_bytes + BATCH_REGIONS * REGION_BYTES
                backup.shortage = Shortage(transfer.id, needed_bytes, until)
                await backup.discard_transfer()
                raise explain_shortage() from None

        return await backup.archive.run(run)

    def _require_transfer(self, backup: VaultBackup, request: PointRequest) -> Receiver:
        if backup.transfer is not None and backup.has_transfer(request.id):
            return backup.transfer
        raise explain_shortage() if backup.shortage and backup.shortage.id == request.id else explain_missing(request)

    async def write(self, request: WriteRequest) -> Done:
        """Add regions to a transfer. Raises UserError or VolumeError."""
        transfer = self._require_transfer(self._vault.require_backup(request), request)
        data = memoryview(request.data or b"")
        is_outside = max(request.regions, default=0) >= transfer.region_counts.get(request.volume, 0)
        if is_outside or (request.data is not None and len(data) != len(request.regions) * REGION_BYTES):
            raise _explain_malformed()

        # Hash before taking the archive's lock, so that several requests can do so at once.
        pieces = [data[index * REGION_BYTES :][:REGION_BYTES] for index in range(len(request.regions))]
        digests = await self._files.compute(partial(hash_regions, pieces)) if data else [ZEROS] * len(pieces)

        async def write(transfer: Receiver) -> Done:
            await self._files.check_space(request.needed_bytes)
            if request.is_missing:
                await transfer.mark_missing(request.volume, request.regions)
                return Done()
            contents = zip(pieces, digests, strict=True)
            await transfer.write(request.volume, dict(zip(request.regions, contents, strict=True)))
            return Done()

        return await self.use(request, write)

    async def commit(self, request: PointRequest) -> RecoveryPoint:
        """Durably turn a transfer into a recovery point, and delete the points that expire with that.

        Raises UserError or VolumeError.
        """
        backup = self._vault.require_backup(request)

        async def commit(transfer: Receiver) -> RecoveryPoint:
            backup.transfer = None
            point = (await transfer.commit()).describe()
            log.info("recovery point %s of %s: received %s", point.point, point.name, format_bytes(point.sent_bytes))

            # The point is durable, so a failed expiry must not fail the request.
            try:
                await self._vault.expire_locked(backup)
            except VolumeError as error:
                log.error("vault: cannot delete the expired recovery points of %s: %s", point.name, error)
            return self._vault.describe(point.name, point.id)

        return await self.use(request, commit)


@contextmanager
def _dropped_on_error(backup: VaultBackup) -> Iterator[None]:
    """End the transfer if its files report an error, because its unsynced data may then be lost."""
    try:
        yield
    except VolumeError:
        backup.drop_transfer()
        raise


def _explain_malformed() -> UserError:
    return UserError("a request is malformed", fix="use the same version of pairvol as the vault")
