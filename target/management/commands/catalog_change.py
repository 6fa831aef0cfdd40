"""A command's change of the catalog: lock the sites, merge, commit, and wait for the reconcilers. [IO]"""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

from storage_model.errors import ErrorCode, UserError
from storage_model.process.locations import SECRETS_DIRECTORY
from target.api.site_facts import name_volume
from target.catalog.catalog import ApiToken, Catalog, Host, Reconfiguration, VolumeEntry
from target.management.execution.context import Context, PeerSession, PeerUnavailable, Site, Wait
from target.management.reconcile.revocations import publish_outline
from target.management.reconcile.shared_catalog import HOSTS, PassResult
from target.replication.link.interface import LinkDown
from target.replication.witness.store import StoreUnreachable
from target.state.site_files import CATALOG_FILE

APPLY_SECONDS = 60.0
"""The time for which a command waits for the reconcilers, and holds its locks meanwhile."""


class Unfinished(UserError):
    """A change is committed, and the reconcilers will complete it, but the command has stopped waiting for them."""

    code = ErrorCode.UNFINISHED


@dataclass(frozen=True, slots=True)
class CatalogChange:
    """The sites that a command has locked. ``peer`` is None if the array has no peer, or changes the catalog alone."""

    context: Context
    peer: PeerSession | None

    @property
    def sites(self) -> tuple[Site, ...]:
        """This site, and then the peer if it is connected."""
        return (self.context,) if self.peer is None else (self.context, self.peer)

    @property
    def absent_site(self) -> str | None:
        """The name of the peer if it is not connected. It receives the change when it connects."""
        array = self.context.array
        return array.config.peer_site_name if self.peer is None and array.peer is not None else None

    @property
    def catalog(self) -> Catalog:
        return self.context.catalog.version.catalog

    async def commit(self, compute: Callable[[Catalog], Catalog], *subjects: str) -> None:
        """Change the catalog, and return when all ``sites`` have applied the ``subjects``.

        The command supersedes any overridden values of the ``subjects``. Raises Unfinished, or UserError with the
        problem of a site. The change stays committed in both cases.
        """
        self.context.require_plan()

        def change(catalog: Catalog) -> Catalog:
            return compute(catalog).without_overridden(subjects)

        # A version without a difference makes the reconcilers try again, but takes a place in the limited history.
        if change(self.catalog) != self.catalog or not self._is_applied(subjects):
            await self.context.catalog.change(change)
        await self._wait(subjects)

    def _is_applied(self, subjects: tuple[str, ...]) -> bool:
        with suppress(UserError):
            return not self._find_busy_site(subjects)
        return False

    async def commit_hosts(self, hosts: Mapping[str, Host | None]) -> None:
        """Run :meth:`commit` for ``Catalog.with_hosts``, and update the witness at once if the peer is absent."""
        await self.commit(lambda catalog: catalog.with_hosts(hosts), HOSTS, *hosts)
        await self._publish_revocations()

    async def commit_token(self, name: str, token: ApiToken | None) -> None:
        """Like :meth:`commit_hosts`, for ``Catalog.with_token``."""
        await self.commit(lambda catalog: catalog.with_token(name, token))
        await self._publish_revocations()

    async def _publish_revocations(self) -> None:
        context = self.context
        peer = context.array.peer
        if self.absent_site and peer is not None and context.array.config.witness is not None:
            try:
                await publish_outline(peer.witness, context.catalog)
            except StoreUnreachable as error:
                context.note(f"warning: the witness cannot pass this change to {self.absent_site} yet: {error}")

    async def remove_volume(self, name: str, entry: VolumeEntry) -> None:
        """Commit an ``entry`` that has a removal. If the peer is connected, wait until it has ended."""
        await self.commit(lambda catalog: catalog.with_volume(name, entry), name_volume(name))
        await self.wait_for_removal(name)
        if isinstance(entry.removal, Reconfiguration):
            await self._wait((name_volume(name), HOSTS))

    async def wait_for_removal(self, name: str) -> None:
        """If the peer is connected and the volume ``name`` is being removed, wait until that ends or is cancelled."""

        def has_ended() -> bool:
            return (entry := self.catalog.volumes.get(name)) is None or entry.removal is None

        if self.peer is not None and not has_ended():
            await self._wait((name_volume(name),), until=has_ended)

    async def _wait(self, subjects: tuple[str, ...], until: Callable[[], bool] = lambda: True) -> None:
        wait = Wait(self.context)
        while (site := self._find_busy_site(subjects)) or not until():
            text = f"waiting for {site or self.context.site} to apply the change"
            if wait.idle_seconds > APPLY_SECONDS:
                raise Unfinished(f"timed out {text}", fix="it completes by itself; see pairvol health")
            await wait.pause(text)

    def _find_busy_site(self, subjects: tuple[str, ...]) -> str:
        """Return a site that has not applied ``subjects`` yet, or "". Raises the errors of :meth:`commit`."""
        shared = self.context.catalog

        # A site has None until its reconciler has made a pass over the latest catalog.
        is_current = shared.progress.digest == shared.version.digest
        progress: list[PassResult | None] = [shared.progress if is_current else None]
        if self.peer is not None:
            if self.peer.is_closed:
                raise Unfinished(
                    f"the link to {self.peer.site} was lost during the command",
                    fix="the command completes by itself when the link is up; see pairvol health",
                )
            progress.append(shared.peer_progress)

        busy = ""
        for site, result in zip(self.sites, progress, strict=True):
            for subject in subjects:
                if result is not None and subject in result.problems:
                    raise result.problems[subject].to_error().within(f"{subject} at {site.site}")
            if result is None or any(subject in result.waiting for subject in subjects):
                busy = site.site
        return busy


@asynccontextmanager
async def changing_catalog(
    context: Context, *, needs_peer: bool, is_alone: bool = False
) -> AsyncIterator[CatalogChange]:
    """Lock out other commands, and yield the object through which this command changes the catalog.

    Normally both sites are locked, and their catalogs are merged first. Only this site is locked if ``is_alone`` is
    set, or if the peer is unavailable and ``needs_peer`` is False.
    Raises UserError or PeerUnavailable.
    """
    shared = context.catalog
    async with AsyncExitStack() as locks:
        peer: PeerSession | None = None
        tolerated = () if needs_peer else (PeerUnavailable,)
        with suppress(*tolerated):
            peer = None if is_alone else await _lock_and_merge(context, locks, is_optional=not needs_peer)
        if peer is None:
            await locks.aclose()  # a failed merge still holds the locks of both sites
            await locks.enter_async_context(context.this_site())

        record = context.record
        has_had_catalog = record.has_had_hosts or any(volume.origin for volume in record.volumes.values())
        if has_had_catalog and not shared.version.history:
            raise UserError(
                "the catalog of this site is missing, so a change would forget its hosts and replicated volumes",
                fix=f"connect the other site, or restore {SECRETS_DIRECTORY}/{CATALOG_FILE} from a backup",
            )
        yield CatalogChange(context, peer)


async def _lock_and_merge(context: Context, locks: AsyncExitStack, *, is_optional: bool) -> PeerSession:
    session = await locks.enter_async_context(context.both_sites(is_optional=is_optional))
    try:
        await context.catalog.exchange()
    except (UserError, LinkDown) as error:
        cause = str(error) or "the link was lost"
        raise PeerUnavailable(f"{session.site} is not connected, so nothing was changed: {cause}") from None
    return session
