"""The backups and the vault of a running array: the object that ``target.assembly`` gives to the core. [IO]"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial

from storage_model.options.address import Address
from storage_model.shell import format_command
from target.api.advice import advise
from target.api.commands.credentials import Credential, CredentialKind
from target.api.progress import Progress
from target.api.schedule_status import NewerPoint, ScheduleStatus
from target.array.array import Array
from target.array.reload import Reloader
from target.backup.model.lineage import shows_rollback
from target.backup.model.protocol import (
    RecoveryPoint,
)
from target.backup.model.requests import FIRST_SOURCE
from target.backup.source.job import MAX_TRANSFERS_PER_VAULT, BackupJob, KeptPointRequest
from target.backup.source.linked_trackers import LinkedTrackers
from target.backup.source.newer_backups import find_newer
from target.backup.source.provenance import (
    Marks,
)
from target.backup.vault.flatten import flatten_forever
from target.backup.vault.service import VaultService
from target.backup.vault.settings import load_settings
from target.catalog.catalog import BackupSchedule
from target.management.execution.backups import Backups
from target.management.execution.context import Context, require_trusted_link, step
from target.management.execution.jobs import Work
from target.management.execution.scheduled_job import MAX_TURNS, update_jobs
from target.management.reconcile.shared_catalog import SharedCatalog
from target.runtime.background_tasks import RunningTasks


class BackupService(Backups):
    """A job for each backup in the catalog, and ``vault_service`` at a vault. The constructor raises UserError."""

    def __init__(
        self, array: Array, reloader: Reloader, catalog: SharedCatalog, new_context: Callable[[str], Context]
    ) -> None:
        self._array = array
        self._catalog = catalog
        self._new_context = new_context
        self._peer_trackers = LinkedTrackers(array, partial(new_context, "a backup"))
        self._tasks = RunningTasks()
        self._jobs: dict[str, BackupJob] = {}
        self._marks = Marks(reloader.files)

        settings = load_settings(reloader.files)
        self.vault_service = None if settings is None else VaultService(array, reloader, settings)

    async def start(self) -> None:
        if self.vault_service is not None:
            await self.vault_service.start()
            self._tasks.add(asyncio.create_task(flatten_forever(self._new_context("the array"))))
        self._drop_unused_trackers()  # a saved tracker can outlive its backup

    async def stop(self) -> None:
        await self._tasks.stop()
        await self._marks.flush()
        if self.vault_service is not None:
            await self.vault_service.stop()

    def update(self) -> list[ScheduleStatus]:
        schedules = self._catalog.version.catalog.backups
        if self._jobs.keys() - schedules.keys():
            self._drop_unused_trackers()
        statuses = update_jobs(self._array, self._jobs, schedules, self._make_job)

        if self.vault_service is not None:
            statuses += self.vault_service.list_statuses()
            self._array.remote.vault = self.vault_service.gather_facts()
        return statuses

    def _drop_unused_trackers(self) -> None:
        volumes = self._array.volumes
        names = self._catalog.version.catalog.backups
        backed_up = {member.volume for name in names for member in volumes.groups.select(name)}
        for volume in volumes.values():
            if volume.name not in backed_up:
                volume.filter.set_tracker(None)

    def _make_job(self, name: str, schedule: BackupSchedule) -> BackupJob:
        """Create a job, which shares its limits with the others that use the same vault."""
        shared = ((job.turns, job.slots) for job in self._jobs.values() if job.schedule.token == schedule.token)
        turns, slots = next(shared, (asyncio.Semaphore(MAX_TURNS), asyncio.Semaphore(MAX_TRANSFERS_PER_VAULT)))
        return BackupJob(
            self._array,
            self._tasks,
            name,
            schedule,
            turns,
            slots,
            self._marks,
            self._peer_trackers,
            self._fetch_kept_point,
        )

    async def _fetch_kept_point(self, request: KeptPointRequest) -> str:
        return await self._new_context("a backup").peer.run(_find_kept_point, request)

    def list_jobs(self) -> Mapping[str, BackupJob]:
        """Return the jobs of the backups that the catalog has now, by name."""
        self.update()
        return self._jobs

    def is_rolled_back(self, name: str, points: Sequence[RecoveryPoint]) -> bool:
        """Return True if this site has forgotten that it has sent the ``points`` of the backup ``name``."""
        return shows_rollback(points, self._marks.get(name), self._array.metadata.identity)

    async def list_newer(self, names: Iterable[str], source: str | None) -> list[NewerPoint]:
        jobs = dict(self.list_jobs())  # the catalog may change while a vault replies
        points = [await find_newer(self._array.config, jobs[name], source) for name in names]
        return [point for point in points if point is not None]

    def list_work(self) -> Iterator[Work]:
        for name, job in self.list_jobs().items():
            status = job.status
            if status.total_bytes is not None:
                progress = Progress(
                    f"backing up {name}", status.done_bytes, status.total_bytes, status.bytes_per_second
                )
                yield Work(
                    f"backup {name}",
                    progress,
                    format_command("to end its schedule, run pairvol backup remove {}", name),
                )

        if self.vault_service is not None:
            for name, copier in self.vault_service.scrubber.running.items():
                progress = Progress(f"verifying {name}", copier.done_bytes, copier.total_bytes)
                yield Work(f"scrub {name}", progress, "wait for its end, because it only reads the recovery points")

    def list_tokens(self) -> Iterator[Credential]:
        if self.vault_service is not None:
            settings = self.vault_service.settings
            address = str(settings.address)
            admitted = [name for name, source in settings.sources.items() if source.secret]
            for name in admitted:
                command = advise("backup vault", source="" if name == FIRST_SOURCE else name).format()
                detail = f"token that adds and reads the recovery points of source {name}"
                yield Credential(CredentialKind.VAULT, address, detail, f"{command} --rotate", f"{command} --revoke")

        for name, backup in self._catalog.version.catalog.backups.items():
            rotate = format_command("pairvol backup add {} TOKEN", name)
            revoke = format_command("pairvol backup remove {}", name)
            yield Credential(CredentialKind.BACKUP, name, f"token of vault {backup.vault}", rotate, revoke)

    @property
    def vault_address(self) -> Address | None:
        return None if self.vault_service is None else self.vault_service.settings.address

    async def move_vault(self, host: str) -> None:
        assert self.vault_service is not None
        await self.vault_service.move(host)


def get_backups(context: Context) -> BackupService:
    """Return the service of the array that runs a command. Raises UserError if it has no state directory."""
    backups = context.scheduler.backups
    assert isinstance(backups, BackupService)
    return backups


@step("backup.kept_point", is_read_only=True)
async def _find_kept_point(context: Context, request: KeptPointRequest) -> str:
    require_trusted_link(context.array)
    job = get_backups(context).list_jobs().get(request.name)
    return "" if job is None else job.find_kept_point(request)
