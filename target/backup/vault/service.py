"""The vault of a running array: its listener, its settings and its scrubs. [IO]"""

import asyncio
import logging
import secrets
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.token import VaultToken
from storage_model.process.locations import SECRETS_DIRECTORY, VAULT_DIRECTORY
from storage_model.volume import VolumeError
from target.api.command import CommandSpec
from target.api.schedule_status import ScheduleKind, ScheduleStatus
from target.api.site_facts import AbandonedRestore, DamagedBackup, VaultFacts
from target.array.array import Array
from target.array.reload import Reloader
from target.backup.data_path.images import VaultImage
from target.backup.data_path.transport import VaultServer
from target.backup.model.protocol import LIST, ListRequest, VaultAccess, WriteRequest, is_repairable
from target.backup.vault.directory import VaultDirectory
from target.backup.vault.scrub import Scrubber
from target.backup.vault.settings import CERTIFICATE_FILE, VaultSettings, save_settings
from target.backup.vault.source_access import SourceAccess
from target.backup.vault.vault import Vault
from target.configuration.volumes import SourcePoint
from target.network.key_pair import KeyPair
from target.network.tls import create_context
from target.runtime.background_tasks import BackgroundTasks
from target.runtime.pacer import PacedJob, Pacer

log = logging.getLogger("pairvol.backup")


class _PacedAccess:
    """The ``VaultAccess`` of one source, whose writes yield to the hosts of the vault's own array."""

    def __init__(self, access: VaultAccess, pacer: Pacer) -> None:
        self._access = access
        self._pacing = PacedJob(pacer)

    async def call[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> ResultT:
        if not isinstance(request, WriteRequest) or request.data is None:
            return await self._access.call(spec, request)
        with await self._pacing.begin_step(len(request.data)):
            return await self._access.call(spec, request)


class VaultService:
    """The ``vault`` with its server, and the array's ``LocalVault``.

    The constructor and the coroutines raise UserError.
    """

    def __init__(self, array: Array, reloader: Reloader, settings: VaultSettings) -> None:
        self.settings = settings
        self._array = array
        self._reloader = reloader
        self._store = reloader.files
        self._site = array.config.site_name
        self._started_at = time.time()
        self._files = VaultDirectory(self._store.state_dir / VAULT_DIRECTORY, is_writable=True)
        self._tasks = BackgroundTasks("vault")
        new_id = partial(secrets.token_hex, 16)
        list_pins = partial(_list_pins, reloader)
        self.vault = Vault(self._site, self._files, settings.rules, time.time, new_id, list_pins, self._list_promoted)
        array.storage.vault = self
        self.scrubber = Scrubber(self.vault, time.time)
        path = self._store.state_dir / SECRETS_DIRECTORY / CERTIFICATE_FILE
        try:
            tls = create_context(is_server=True, own=KeyPair.split(path.read_text("ascii", "ignore")))
        except OSError as error:
            raise UserError(f"{path}: {error.strerror}", fix="restore it from a backup") from None
        self._server = VaultServer(self.vault.handlers, tls)
        self.sources: dict[str, SourceAccess] = {}
        self._admit_sources()

    def _list_promoted(self, backup: str) -> dict[str, str]:
        """Return ``Inventory.promoted``. It is empty if this site itself sends the promoted volumes to its vault."""
        volumes = self._reloader.record.volumes.items()
        promoted = {name: each.promoted_after for name, each in volumes if each.promoted_from == backup}
        sent = self._array.remote.catalog.backups.get(backup) if promoted else None
        return {} if sent and VaultToken.decode(sent.token).fingerprint == self.settings.fingerprint else promoted

    def _admit_sources(self) -> None:
        sources = self.settings.sources
        for name, source in sources.items():
            access = self.sources.setdefault(name, SourceAccess(self.vault, name))
            access.quota_bytes = source.quota_bytes
            access.is_alone = len(sources) == 1
        pacer = self._array.volumes.pacer
        admitted = {each.secret: self.sources[name] for name, each in sources.items() if each.secret}
        self._server.set_sources({secret: _PacedAccess(access, pacer) for secret, access in admitted.items()})

    async def start(self) -> None:
        await asyncio.to_thread(self._files.deleted.delete_leftovers)
        try:
            await self.vault.load()
        except VolumeError as error:
            raise UserError(f"vault: {error}", fix="correct that, and start again") from None
        self.vault.resume_deletions()
        self._tasks.add(asyncio.create_task(self.scrubber.run()))
        await self._server.listen(self._array.sockets, self.settings.listen)
        log.info("vault: listening at %s; keeping %s", self.settings.address, self.settings.rules.keep)

    async def stop(self) -> None:
        await self._server.stop()
        await self._tasks.stop()
        await self.vault.stop()
        await asyncio.to_thread(self._files.deleted.save)
        self._files.close()

    def open_point(self, point: SourcePoint) -> VaultImage:
        return VaultImage(self.vault, point.backup, point.id, point.volume)

    async def list_damage(self, point: SourcePoint) -> Sequence[tuple[int, int]] | None:
        inventory = await self.vault.call(LIST, ListRequest(point.backup))
        return next((each.damaged.get(point.volume, ()) for each in inventory.points if each.id == point.id), None)

    def gather_facts(self) -> VaultFacts:
        damaged = [DamagedBackup(name, (), str(error)) for name, error in self.vault.unreadable.items()]
        for name, points in self.vault.list_points().items():
            if found := [each for each in points if each.problem]:
                site = next((each.site for each in reversed(points) if each.volumes), "")
                labels = tuple(each.point for each in found)
                damaged.append(DamagedBackup(name, labels, found[-1].problem, site, is_repairable(points)))
        return VaultFacts(tuple(damaged), tuple(self.vault.list_unreadable_policies()), tuple(self._list_abandoned()))

    def _list_abandoned(self) -> Iterator[AbandonedRestore]:
        for name in self.vault.list_points():
            hold = min(self.vault.get_policy(name).restores.values(), key=lambda each: each.since, default=None)
            if hold is not None and time.time() > hold.since + self.vault.rules.hold_seconds:
                yield AbandonedRestore(name, hold.point, hold.site, hold.since)

    async def move(self, host: str) -> None:
        """Receive backups at ``host``, which the tokens name from now on. The certificate and the secrets stay."""
        settings = replace(self.settings, host=host)
        await asyncio.to_thread(save_settings, self._store, settings)
        self.settings = settings
        await self._server.listen(self._array.sockets, settings.listen)

    async def change(self, settings: VaultSettings) -> None:
        """Store and apply new rules or sources."""
        await asyncio.to_thread(save_settings, self._store, settings)
        self.vault.rules = settings.rules
        self.settings = settings
        self._admit_sources()
        for name in self.vault.list_points():
            await self.vault.expire(name)

    def list_statuses(self) -> Iterator[ScheduleStatus]:
        """Yield the state of each backup from which further recovery points are expected."""
        stored = self.vault.list_points()
        transfers = self.vault.list_transfers()
        for name in sorted({*stored, *transfers}):
            points = stored.get(name, [])
            first_interval, received_bytes = transfers.get(name, (0, 0))
            every_seconds = self.vault.find_interval(name) if points else first_interval

            if every_seconds:  # otherwise the backup is retired
                intact = (point.created_at for point in reversed(points) if point.satisfies_schedule)
                before_breaks = (point.as_newer(self._site) for point in reversed(points) if point.unresolved)
                inventory = self.vault.get_inventory(name)
                yield ScheduleStatus(
                    ScheduleKind.VAULT,
                    name,
                    every_seconds,
                    self._started_at,
                    newest_at=next(intact, None),
                    done_bytes=received_bytes,
                    announced_seconds=points[-1].every_seconds if points else 0,
                    newer=next(before_breaks, None),
                    promotion=inventory.as_promotion() if inventory.has_outlived_promotion else None,
                )


def _list_pins(reloader: Reloader) -> dict[str, str]:
    """Return a volume of this site that needs a recovery point, by the ID of that point."""
    return {each.source_point.id: name for name, each in reloader.record.volumes.items() if each.source_point}
