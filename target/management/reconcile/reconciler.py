"""The reconciler, which makes the access rules, witness, volumes and pairs of this array match the catalog. [IO]

It runs a pass after each change of the catalog, at each connection to the peer, and at the start. A pass compares each
subject with the array's state and takes the steps that are possible now, so an interrupted command completes by itself.
A subject that fails does not hold up the others. ``pairvol health`` reports it, and later passes retry it.

A new volume takes these steps:

1. Each site configures the volume and its pair. A new store is pending, which hides it from hosts.
2. The source site creates the pair, unless that would overwrite data.
3. Each site shows the volume to hosts, which therefore never see the S-VOL under a WWID of its own.

For another group, fence level or read mode, each site only changes its record. The pair then commits the settings by
itself (``target.replication.control.settings_change``).

A removal reverses the steps of a new volume: both sites hide it, the pair's leader deletes the pair, and each site
removes its record. The entry then leaves the catalog. If a site is to keep the data, only that site deletes the pair,
and a failover before that cancels the removal. A reconfiguration, which changes the mode, is a removal that both sites
survive, followed by a new volume on the same stores.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

from storage_model.errors import PairvolError, UserError
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.pair.replica_state import DataState
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.shell import format_command
from storage_model.standards.scsi_sense import SenseKey
from storage_model.volume import VolumeError
from target.api.advice import Fix, advise
from target.api.plan import Loss, LossKind
from target.api.protocol import Failure
from target.api.site_facts import CatalogProblem, name_volume
from target.array.array import Array
from target.array.reload import Reloader
from target.catalog.catalog import Catalog, Creation, Reconfiguration, Removal, VolumeEntry
from target.catalog.settings import VolumeSettings
from target.catalog.versions import CatalogVersion, Change
from target.configuration.derivation import derive_access_rules, derive_witness
from target.configuration.rules import advise_make_local
from target.configuration.volumes import Pending
from target.management.reconcile.revocations import watch_witness
from target.management.reconcile.shared_catalog import HOSTS, WITNESS, PassResult, SharedCatalog
from target.management.reconcile.site_volume import SiteVolume, configure_volumes
from target.replication.control.control import PairControl
from target.replication.link.interface import LinkDown
from target.replication.replica import failover_state, record_changes
from target.volumes.companions.volume_identity import generate_volume_id

log = logging.getLogger("pairvol.catalog")

MIN_RETRY_SECONDS = 0.02
MAX_RETRY_SECONDS = 2.0
"""While a subject is unfinished, the interval between passes doubles from the minimum to the maximum."""
_EXCHANGE = "catalog"  # the subject of a failed exchange
_NO_HOST = ITNexus(ADMIN_INITIATOR_NAME, bytes(6))

type _Work = Callable[[], Awaitable[bool | None]]
"""The steps for one subject. The result is True if further steps wait for the pair or the peer. Raises UserError."""


async def _check_target_unused(control: PairControl, request: PairRequest) -> None:
    """Raise PairRefused if the store that ``request`` overwrites has got data or hosts since the command's plan."""
    try:
        await control.check_overwrite(request, _NO_HOST)
    except PairRefused as refused:
        if refused.refusal is not Refusal.MAY_HAVE_DATA:  # such a store is new, or was a loss in the plan
            raise


def _is_current_p_vol(control: PairControl) -> bool:
    return control.replica.role is PairRole.P_VOL and control.replica.current.data is DataState.UP_TO_DATE


def _is_still_source(control: PairControl) -> bool:
    """Return True if the replica that a stored removal keeps is not known to have become stale.

    A restart alone does not stop the removal, because the peer may have no pair left for a handshake.
    """
    replica = control.replica
    is_only_restarted = failover_state.awaits_handshake(replica) and replica.current.data is DataState.UNKNOWN
    return _is_current_p_vol(control) or (is_only_restarted and not replica.is_connected)


class Reconciler:
    """The only code that applies ``catalog`` to the array."""

    def __init__(self, array: Array, reloader: Reloader, catalog: SharedCatalog) -> None:
        self._array = array
        self._reloader = reloader
        self._catalog = catalog
        self._peer_commands: dict[str, str] = {}  # for the problems of this pass that retries cannot resolve
        self._choices: dict[str, tuple[Fix, ...]] = {}  # for those that the operator must decide

    async def run(self) -> None:
        """Run passes, and watch the witness for revocations, until cancelled."""
        await asyncio.gather(self._run_passes(), watch_witness(self._array, self._catalog))

    async def _run_passes(self) -> None:
        """Run a pass whenever the catalog has news, and retry with a growing delay while work is unfinished."""
        catalog = self._catalog
        delay_seconds = MIN_RETRY_SECONDS
        while True:
            catalog.has_news.clear()
            is_finished = not catalog.version.history or await self._run_pass()

            with suppress(TimeoutError):
                async with asyncio.timeout(None if is_finished else delay_seconds):
                    await catalog.has_news.wait()
            is_new = catalog.has_news.is_set()
            delay_seconds = MIN_RETRY_SECONDS if is_new else min(2 * delay_seconds, MAX_RETRY_SECONDS)

    async def _run_pass(self) -> bool:
        """Work on each subject once, and report the outcome to the peer. Return True if nothing is left to do.

        A subject is a part of the catalog that succeeds or fails by itself: the hosts, the witness or one volume.
        """
        catalog = self._catalog
        waiting = []
        problems: dict[str, Failure] = {}
        version = catalog.version
        self._peer_commands = {}
        self._choices = {}

        # The hosts come first, so that neither a slow peer nor a slow disk delays a revocation.
        await self._attempt(HOSTS, partial(self._apply_hosts, version.catalog), problems)
        # Send the catalog early, so that both sites work in parallel. Only the second exchange reports a failure.
        await self._attempt(_EXCHANGE, self._exchange, {})

        for subject, work in self._list_work(version):
            if catalog.version.digest != version.digest:
                return False  # the next pass works on the newer version
            if await self._attempt(subject, work, problems):
                waiting.append(subject)
            await asyncio.sleep(0)  # a pass over many volumes must not delay host I/O

        progress = PassResult(version.digest, tuple(waiting), dict(problems))
        if progress != catalog.progress:
            self._array.publish_health()  # first, so that the peer's health is current when a command returns there
        catalog.progress = progress

        await self._attempt(_EXCHANGE, self._exchange, problems)
        await self._attempt(_EXCHANGE, self._forget_removed_volumes, problems)
        self._publish(problems)
        return not (waiting or problems)

    async def _attempt(self, subject: str, work: _Work, problems: dict[str, Failure]) -> bool:
        """Run ``work``, and return True if it waits for the pair or the peer. An error goes to ``problems``."""
        try:
            return bool(await work())
        except (PairvolError, VolumeError, OSError) as error:
            problems[subject] = Failure.of(UserError.of(error))
        except Exception as error:  # a bug must not end the reconciler
            log.debug("%s", subject, exc_info=error)
            problems[subject] = Failure(f"internal error: {type(error).__name__}: {error}", "")
        return False

    async def _exchange(self) -> None:
        with suppress(LinkDown):
            await self._catalog.exchange()

    def _publish(self, problems: dict[str, Failure]) -> None:
        current = tuple(
            CatalogProblem(
                subject, str(each.to_error()), self._peer_commands.get(subject, ""), self._choices.get(subject, ())
            )
            for subject, each in problems.items()
        )
        for problem in current:
            if problem not in self._array.remote.catalog_problems:
                log.warning("%s: a change is not in effect here: %s; retrying", problem.subject, problem.text)
        self._array.remote.catalog_problems = current

    def _list_work(self, version: CatalogVersion) -> Iterator[tuple[str, _Work]]:
        """Yield the work for the witness and each volume. Leftovers precede new volumes, which may need their LUNs."""
        catalog = version.catalog
        yield WITNESS, partial(self._apply_witness, catalog)

        # A leftover came from an entry that this version once had, and has since removed or replaced.
        for name, record in list(self._reloader.record.volumes.items()):
            origin = record.origin
            if origin is not None and origin != version.find_origin(name) and version.includes(origin):
                yield name_volume(name), partial(self._remove_leftover, self._open(name))

        for name, entry in catalog.volumes.items():
            origin = version.find_origin(name)
            assert origin is not None
            if (volume := self._open(name)).origin in (None, origin):
                yield name_volume(name), partial(self._apply_volume, volume, entry, origin)

    async def _apply_hosts(self, catalog: Catalog) -> None:
        serial = self._array.config.serial
        applied = self._reloader.sources.catalog
        if list(derive_access_rules(applied, serial)) != list(derive_access_rules(catalog, serial)):
            await self._reloader.change_catalog(lambda applied: replace(catalog, witness=applied.witness))
        if catalog.hosts and not self._reloader.record.has_had_hosts:
            await self._reloader.change_record(lambda record: replace(record, has_had_hosts=True))

    async def _apply_witness(self, catalog: Catalog) -> None:
        if self._reloader.sources.catalog.witness != catalog.witness:
            await self._reloader.change_catalog(lambda applied: replace(applied, witness=catalog.witness))
        if "witness" in self._reloader.sources.file and derive_witness(catalog.witness) is not None:
            raise UserError(
                f"[witness] in {self._reloader.config.source} takes the place of that from pairvol witness set",
                fix="remove it from the file, and run pairvol config reload",
            )

    def _open(self, name: str) -> SiteVolume:
        return SiteVolume(self._array, self._reloader, name)

    # Addition and growth

    async def _apply_volume(self, volume: SiteVolume, entry: VolumeEntry, origin: Change) -> bool:
        """Take the next steps that make this site's ``volume`` match its catalog entry. Return True if more must wait.

        ``origin`` is the change that added the entry. It tells the entry's volume from another with the same name.
        """
        serial = self._array.config.serial
        if entry.removal is not None:
            is_ours = volume.origin == origin
            if is_ours and self._has_lost_source(volume, entry.removal):
                await self._cancel_removal(volume.name, entry)
                return True
            return is_ours and await self._remove(volume, entry.removal)

        # The replica is an existing local volume if the entry says so, and otherwise gets a new store.
        is_adoptable = volume.record is not None and volume.origin is None and serial in entry.adopted_at
        if is_adoptable:
            self._check_overwritable(volume, entry.creation)
            await volume.attach_pair(entry.settings, origin, should_hide=entry.creation.source != serial)
        elif volume.config is None:
            await volume.create(entry.settings, await volume.choose_store(entry.settings), origin, is_hidden=True)
        elif volume.origin != origin:
            raise UserError(
                f"{self._array.config.site_name} has another volume with this name",
                fix=format_command("if its data is not needed, run pairvol volume remove {} there", volume.name),
            )

        if (control := volume.control) is None:
            return True  # offline, which health reports
        await volume.grow(entry.settings.size_bytes)
        await configure_volumes(self._list_companions(volume, entry) | {volume: entry.settings})
        if control.replica.role is PairRole.SMPL:
            return await self._create_pair(volume, control, entry.creation)

        # A pending volume is hidden from hosts. A new store stays so until the handshake has shown whether it has the
        # data. A volume that a removal has hidden is shown at once, because the entry no longer has that removal.
        pending = volume.require().pending
        was_removal_cancelled = pending is Pending.REMOVE or (pending is Pending.REPLACE and _is_current_p_vol(control))
        if control.replica.is_connected or was_removal_cancelled:
            await volume.set_pending(None)
        return volume.require().pending is not None or control.settings.is_pending or volume.is_flushing_cache

    def _list_companions(self, volume: SiteVolume, entry: VolumeEntry) -> dict[SiteVolume, VolumeSettings]:
        """Return the new settings of the other volumes that make the same change of group as ``volume``.

        They must be configured in the same write, or a renamed group would lose its fence.
        """
        if volume.record is None or volume.record.settings.group == entry.settings.group:
            return {}

        version = self._catalog.version
        change = volume.record.settings.group, entry.settings.group
        companions = {}
        for name, record in self._reloader.record.volumes.items():
            other = version.catalog.volumes.get(name)
            is_same_volume = other is not None and record.origin == version.find_origin(name)
            if (
                other
                and is_same_volume
                and name != volume.name
                and (record.settings.group, other.settings.group) == change
            ):
                companions[self._open(name)] = other.settings
        return companions

    def _check_overwritable(self, volume: SiteVolume, creation: Creation) -> None:
        """Raise UserError if a former replica that the new pair would overwrite has been put back into service."""
        config = self._array.config
        is_target = creation.should_overwrite and creation.source != config.serial
        if is_target and volume.require().pending is not Pending.REPLACE:
            remove = format_command("pairvol volume remove {}", volume.name)
            keep = format_command("pairvol volume set {} --local", volume.name)
            raise UserError(
                f"{config.site_name} has served its former replica since the command, so that is not overwritten",
                fix=f"to discard its data, run {remove} there; to keep the volumes of both sites, run {keep}"
                f" at {config.peer_site_name}",
            )

    async def _create_pair(self, volume: SiteVolume, control: PairControl, creation: Creation) -> bool:
        """Create the pair if this is its source site and both are ready. Return False if the order has ended."""
        replica = control.replica
        if creation.has_ended(replica.record.committed.epoch):
            return False

        is_ready = replica.is_connected and replica.has_nothing_prepared and self._is_peer_ready(volume)
        if is_ready and creation.source == control.serial:
            should_arm = replica.identity.is_won_by_claim
            request = PairRequest(PairVerb.CREATE, control.serial, no_copy=creation.is_empty, should_arm=should_arm)
            await self._change_pair(control, request, should_check_data=not creation.should_overwrite)
        return True

    def _is_peer_ready(self, volume: SiteVolume) -> bool:
        """Return True if the peer has applied its part of this version, which includes hiding its replica."""
        progress = self._catalog.peer_progress
        return progress is not None and name_volume(volume.name) not in progress.problems

    async def _change_pair(
        self,
        control: PairControl,
        request: PairRequest,
        precondition: Callable[[], bool] | None = None,
        *,
        should_check_data: bool = False,
    ) -> None:
        """Create or delete a pair. Return without a change if the refusal is transient."""
        try:
            if should_check_data:
                await _check_target_unused(control, request)
            await control.request(request, precondition)
        except PairRefused as refused:
            # The peer may not have completed the handshake yet, or may just have deleted the pair.
            is_race = refused.refusal in (Refusal.NOT_CONFIGURED, Refusal.NOT_PAIRED)
            if refused.refusal.sense_key != SenseKey.NOT_READY and not is_race:
                verb = request.verb.describe(self._array.sites)
                reason = refused.describe(self._array.sites)
                raise UserError(f"cannot {verb} the pair: {reason}", fix="") from None

    # Removal

    def _has_lost_source(self, volume: SiteVolume, removal: Removal) -> bool:
        """Return True if the pair still exists, and the site ``removal.source`` no longer has the current P-VOL."""
        control = volume.control
        peer = self._array.peer
        if not removal.source or control is None or peer is None:
            return False
        if control.replica.role is PairRole.SMPL or not control.replica.has_nothing_prepared:
            return False

        if removal.source == control.serial:  # without the peer, a cancellation could override the peer's own removal
            is_fetching = control.replica.is_fetching and control.replica.state is PairState.COPY
            is_resuming = failover_state.awaits_handshake(control.replica) or is_fetching
            return not (is_resuming or _is_current_p_vol(control)) and self._catalog.peer_progress is not None

        may_be_deleted = bool(removal.alone_at) or peer.pairs.lacks_counterpart(volume.name)
        return _is_current_p_vol(control) and not may_be_deleted

    async def _cancel_removal(self, name: str, entry: VolumeEntry) -> None:
        def cancel(catalog: Catalog) -> Catalog:
            is_unchanged = catalog.volumes.get(name) == entry
            return catalog.with_volume(name, replace(entry, removal=None)) if is_unchanged else catalog

        log.warning("volume %s: volume set cancelled: the replica to keep is no longer the current primary", name)
        await self._catalog.change(cancel)

    async def _remove(self, volume: SiteVolume, removal: Removal) -> bool:
        """Take this site's next steps of a removal. Return True if the rest waits for the pair, peer or store.

        The steps are to hide the volume, to delete its pair, and then to keep it as a local volume or remove it. Raises
        UserError if that has a loss that the operator has not confirmed.
        """
        serial = self._array.config.serial
        is_kept = serial in removal.kept_at
        # A pending state hides the volume from hosts. A kept volume is hidden only if a new pair will overwrite it.
        pending = None if is_kept else Pending.REMOVE
        if serial == removal.hidden_at:
            pending = Pending.REPLACE

        # The peer has ordered this alone, so its plan could not list the losses at this site.
        if removal.is_imposed_on(serial) and (volume.has_served_alone or volume.has_snapshots):
            # Hosts keep a volume that they have used here, unless the peer serves other data under the same WWID.
            await volume.set_pending(None if volume.has_served_alone and not removal.is_kept_alone else pending)
            raise self._ask_for_decision(volume, removal)
        if pending is not None:
            await volume.set_pending(pending)

        if not is_kept:
            volume.check_snapshots(may_lose=serial in removal.loses_snapshots_at)
        if removal.alone_at in ("", serial):  # a removal that the peer has ordered alone overrides reservations here
            volume.check_unreserved(removal.dead_hosts)

        if (control := volume.control) is None:
            raise UserError("it is offline, so its pair cannot be deleted", fix="see pairvol health")
        if control.replica.role is not PairRole.SMPL or not control.replica.has_nothing_prepared:
            await self._delete_pair(volume, control, removal)
            return True
        # If the peer keeps the data, it finishes first. It may still be in doubt about the deletion of the pair, and
        # would have to force that deletion if this site no longer had the pair configured.
        if self._must_wait_for_source(volume, removal):
            return True

        if is_kept:
            await volume.detach_pair(pending, removal.group)
            return False
        return await self._remove_unpaired(volume, control, removal)

    async def _remove_unpaired(self, volume: SiteVolume, control: PairControl, removal: Removal) -> bool:
        """Remove a volume whose pair is deleted. Return True if that must wait for the erasure of its store."""
        serial = self._array.config.serial
        may_remain_at_peer = removal.kept_at or removal.is_imposed_on(serial)
        if may_remain_at_peer and control.replica.record.committed.wwid_holder == serial:
            # The peer has deleted the pair independently, perhaps after a takeover, and has kept the WWID too.
            await self._array.volumes[volume.name].set_wwid(generate_volume_id())

        should_erase = removal.should_erase and not removal.is_imposed_on(serial)
        if should_erase and not await volume.try_erase():
            return True
        await record_changes.resolve_half_copy(control.replica)  # a new volume with this name gets the same record
        await volume.remove(should_erase=should_erase)
        return False

    def _must_wait_for_source(self, volume: SiteVolume, removal: Removal) -> bool:
        """Return True if the peer keeps the data, and has not finished its part of the removal, which comes first."""
        if removal.source in ("", self._array.config.serial):
            return False
        progress = self._catalog.peer_progress
        return progress is None or name_volume(volume.name) in progress.waiting

    def _ask_for_decision(self, volume: SiteVolume, removal: Removal) -> UserError:
        """Publish the commands that end a removal whose losses at this site are unconfirmed, and return the problem."""
        name = volume.name
        site = self._array.config.site_name
        peer = self._array.config.peer_site_name

        losses = {LossKind.DATA: "any writes that only this replica has"} if volume.has_served_alone else {}
        losses |= {LossKind.SNAPSHOTS: "its snapshots"} if volume.has_snapshots else {}
        remove = advise("volume remove", name).accepting_all(Loss(kind, name, text) for kind, text in losses.items())
        condition = f"To remove it and give up {' and '.join(losses.values())} (its file stays), run at {site}"
        choices = [Fix.of(condition, remove)]
        if not removal.is_kept_alone and volume.control is not None and _is_current_p_vol(volume.control):
            keep = Fix.of(f"If {site} is to keep it as a local volume, run there", advise_make_local(name))
            choices.insert(0, keep)
        self._choices[name_volume(name)] = tuple(choices)

        change = "made it a local volume" if removal.is_kept_alone else "removed it"
        reason = "has served it alone" if volume.has_served_alone else "has snapshots of it"
        return UserError(
            f"{peer} has {change} while disconnected, but {site} {reason}; its removal at {site} needs a confirmation,"
            " and its group is not replicated until then",
            fix="",
        )

    async def _delete_pair(self, volume: SiteVolume, control: PairControl, removal: Removal) -> None:
        """Delete the pair as its leader once the peer is ready, or alone if the peer has no part in it."""
        replica = control.replica
        peer = self._array.peer
        assert peer is not None

        is_source = removal.source == control.serial
        if is_source and not _is_still_source(control):
            return
        if self._must_wait_for_source(volume, removal):
            return

        is_abandoned = peer.pairs.lacks_counterpart(volume.name) or bool(control.pair.handshake.reject_reason)
        is_alone = removal.alone_at == control.serial or (is_abandoned and self._is_peer_ready(volume))
        if is_alone or (replica.is_leader and replica.is_connected and self._is_peer_ready(volume)):
            force = is_alone or bool(removal.dead_hosts or removal.alone_at)
            request = PairRequest(PairVerb.DELETE, control.serial, force=force)
            await self._change_pair(control, request, partial(_is_still_source, control) if is_source else None)

    async def _remove_leftover(self, volume: SiteVolume) -> bool:
        """Remove a volume that has left the catalog since this site's backup was taken. Its file is kept."""
        catalog = self._catalog.version.catalog
        successor = catalog.volumes.get(volume.name)
        if successor is not None and successor.removal is None:  # deleting the pair here could delete the successor's
            await volume.set_pending(Pending.REMOVE)
            commands = advise_make_local(volume.name).format(), successor.settings.format_set_command(volume.name)
            self._peer_commands[name_volume(volume.name)] = " && ".join(commands)
            raise UserError(
                "its pair was replaced after this site's backup was taken, so it needs a new replica", fix=""
            )

        kept_at = catalog.kept.get(volume.name, ())
        return await self._remove(volume, Removal(kept_at, dead_hosts=tuple(volume.list_reserving_hosts())))

    async def _forget_removed_volumes(self) -> None:
        """Delete the catalog entries whose removal both sites have completed.

        A change of mode is a removal too. Its entry is replaced by a successor, which orders the pair of the new mode.
        """
        version = self._catalog.version
        own = self._catalog.progress
        peer = self._catalog.peer_progress
        if peer is None or own.digest != version.digest:
            return

        unfinished = {*own.waiting, *own.problems, *peer.waiting, *peer.problems}
        removed = {
            name: entry
            for name, entry in version.catalog.volumes.items()
            if entry.removal is not None
            and self._concludes(name, entry.removal)  # only one of the sites deletes an entry
            and name_volume(name) not in unfinished
        }
        successors = {name: self._make_successor(name, entry.removal) for name, entry in removed.items()}
        forgotten: list[str] = []

        def forget(catalog: Catalog) -> Catalog:
            # A command or a merge may have changed an entry by the time that this runs.
            forgotten.extend(name for name, entry in removed.items() if catalog.volumes.get(name) == entry)
            for name in forgotten:
                catalog = catalog.without_volume(name)
            return catalog

        def add_successors(catalog: Catalog) -> Catalog:
            for name in forgotten:
                if (entry := successors[name]) is not None:
                    catalog = catalog.with_volume(name, entry)
            return catalog

        # The successors are a change of their own, so that they count as new volumes. Both changes are one write.
        if any(successors.values()):
            await self._catalog.change(forget, add_successors)
        elif removed:
            await self._catalog.change(forget)

    def _concludes(self, name: str, removal: Removal) -> bool:
        """Return True if this is the one site that deletes the entry of a completed ``removal``, and can do so now."""
        if isinstance(removal, Reconfiguration):
            return removal.source == self._array.config.serial and name not in self._array.volumes.offline.volume_names
        return self._is_first_site

    def _make_successor(self, name: str, removal: Removal | None) -> VolumeEntry | None:
        """Return the entry that follows a reconfiguration, unless this site no longer has the data to copy.

        The machine or the volume may have been replaced since the order, which leaves the data only at the peer.
        """
        volume = self._array.volumes.get(name)
        if not isinstance(removal, Reconfiguration) or volume is None or volume.config.pending is not None:
            return None

        deletion = self._array.metadata.load_pair(name).committed
        wwid = self._array.metadata.wwid_for(volume.backend.volume_id)
        if (deletion.wwid_holder, deletion.wwid) != (removal.source, wwid):
            log.warning("volume %s: volume set cancelled: its WWID has changed since; it stays a local volume", name)
            return None
        return removal.make_entry(deletion.epoch, volume.size_bytes)

    @property
    def _is_first_site(self) -> bool:
        return self._array.sites.serial < self._array.sites.peer_serial
