"""The gathering of the evidence for ``judge_store``. It only reads, so a refused store stays untouched. [IO]"""

import asyncio
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.shell import format_command
from storage_model.volume import MediumFailure
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import StoredPair, check_backing_store
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.state.content_record import ContentRecord
from target.store_identity.content_samples import compare_samples
from target.store_identity.interfaces import OpenStore, RecordedStorage
from target.store_identity.store_content import compare_current_samples
from target.store_identity.verdict import FileMatch, IdMatch, SampleMatch, StoreEvidence, StoreVerdict, judge_store
from target.volume import Volume
from target.volumes.companions.volume_identity import generate_volume_id
from target.volumes.file_volume import FileVolume
from target.volumes.linux.block_device import is_block_device
from target.volumes.store_access import StoreUnresponsive, access_store

log = logging.getLogger("pairvol.array")

OPEN_TIMEOUT_SECONDS = 10.0  # how long a disk may take to spin up, or a file system to be mounted on demand


@dataclass(frozen=True, slots=True)
class Examination:
    """The comparison of a store with the records of ``volume_id``. The store itself has ``store_id``, or ""."""

    evidence: StoreEvidence = StoreEvidence(IdMatch.OTHER, is_expected=False)  # noqa: RUF009 (frozen)
    store_id: str = ""
    volume_id: str = ""
    size_bytes: int = 0
    samples: ContentRecord = ContentRecord()  # noqa: RUF009 (frozen)

    @property
    def verdict(self) -> StoreVerdict:
        return judge_store(self.evidence)


class StoreRefused(UserError):
    """The volume stays offline until its own store is back, or an operator accepts the one that was ``found``."""

    def __init__(self, problem: str, found: Examination, *, has_right_size: bool, fix: str) -> None:
        super().__init__(problem, fix=fix)
        self.found = found
        self.has_right_size = has_right_size


def explain_file_size(path: Path, found_bytes: int, size_bytes: int) -> UserError:
    """Return the error for the file of an existing volume that has ``found_bytes`` instead of ``size_bytes``."""
    step = "fill the lost part with zeros" if found_bytes < size_bytes else "discard the added part"
    return UserError(
        f"volume file {path}: it has {found_bytes} bytes, not the {size_bytes} of the volume",
        fix=f"to {step}, first run: {format_command('truncate -s {} {}', size_bytes, path)}",
    )


@dataclass(frozen=True, slots=True)
class StoreIdentity:
    """The checks of a store against the records of ``volume``. ``stored`` has the created pairs, by name."""

    storage: RecordedStorage
    volume: VolumeConfig
    array: ArrayConfig
    stored: Mapping[str, StoredPair]
    has_snapshots: bool

    @property
    def pair(self) -> str:
        """The name of the volume's pair, or "" unless that has been created."""
        pair = self.array.find_pair(self.volume)
        return pair.name if pair is not None and pair.name in self.stored else ""

    @property
    def _has_peer(self) -> bool:
        link = self.array.remote_copy
        return link is not None and self.storage.metadata.load_peer_identity(link.peer_serial) is not None

    def list_recorded_ids(self) -> list[str]:
        """Return the IDs that the store may have, the latest one last. A new volume has none."""
        served = self.storage.served_files.find(self.volume)
        metadata = self.storage.metadata
        at_path = [served.volume_id] if served and served.is_configured and served.volume_id else []
        if not self.pair or not (replica_id := self.stored[self.pair].parameters.volume):
            return at_path
        # A replica changes its store only after it has been marked as quarantined.
        is_changing = at_path != [replica_id] and metadata.serial in metadata.load_pair(self.pair).quarantined
        return [replica_id, *at_path] if is_changing else [replica_id]

    async def examine(self, place: VolumeConfig) -> Examination:
        """Examine the store that ``place`` names, which is not open. Raises UserError, VolumeError or OSError."""
        if place.file is None:
            async with self.storage.inspect_backend(place, self.array) as backend:
                return await self.examine_open(place, backend.store, backend.store_id)

        path = base_directory(self.array) / place.file
        is_expected = bool(self.list_recorded_ids())
        if not (is_expected or await access_store(path, lambda: os.path.isfile(path) or is_block_device(path))):
            return Examination()
        opening = partial(FileVolume.inspect, path, place.block_length, is_read_only=place.write_protected)
        store = await access_store(path, opening, OPEN_TIMEOUT_SECONDS, discard=FileVolume.close_now)
        try:
            return await self.examine_open(place, store, store.volume_id)
        finally:
            await access_store(path, store.close_now)

    async def examine_open(self, place: VolumeConfig, store: Volume, store_id: str) -> Examination:
        """Examine the open ``store`` that ``place`` names. Raises UserError or VolumeError."""
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_SECONDS):
                found = await self._gather(place, store, store_id)
                if found.verdict.is_recognized or not found.volume_id or found.evidence.has_no_bytes:
                    return found
                return replace(found, evidence=replace(found.evidence, is_blank=await self._is_blank(store, found)))
        except TimeoutError:
            raise StoreUnresponsive(f"{self._locate(place)} does not respond", fix="repair the disk") from None

    async def _gather(self, place: VolumeConfig, store: Volume, store_id: str) -> Examination:
        """Collect the evidence on whether ``store`` has the volume's data: its ID, its mtime, and sampled blocks.

        ``place`` gives the location of the store, and ``store_id`` is the ID that the store reports.
        """
        volume = self.volume
        is_device = isinstance(store, FileVolume) and store.is_device
        volume_id, id_match = await self._compare_id(store, store_id, is_derived=is_device or place.nbd is not None)
        file = await self._compare_file(store, volume_id)
        record, samples = await self._compare_samples(store, volume_id)

        # Other arrays may legitimately write or replace such a store.
        has_other_owner = not self.pair and (volume.write_protected or self.array.is_shared_image(volume))
        evidence = StoreEvidence(
            id_match,
            file,
            samples,
            has_no_bytes=not store.size_bytes,
            is_device=is_device,
            is_expected=bool(self.list_recorded_ids()) and not has_other_owner,
            is_replica=bool(self.pair),
            has_snapshots=self.has_snapshots,
        )
        return Examination(evidence, store_id if store.size_bytes else "", volume_id, store.size_bytes, record)

    async def _compare_id(self, store: Volume, store_id: str, *, is_derived: bool) -> tuple[str, IdMatch]:
        """Return the volume ID that the records expect, and whether ``store_id`` stands for it."""
        found_id = self.storage.served_files.resolve_id(store_id) if is_derived else store_id
        expected_id = self._choose_id(found_id, is_fixed=bool(found_id) and not is_derived)
        if not found_id:
            return expected_id, IdMatch.UNKNOWN
        if found_id == expected_id:
            return expected_id, IdMatch.OWN

        # The ID of a device or an NBD export is derived from its name, so another ID alone does not prove other data.
        is_other = not is_derived or await self._is_of_other_volume(store, found_id)
        return expected_id, IdMatch.OTHER if is_other else IdMatch.UNKNOWN

    def _choose_id(self, found_id: str, *, is_fixed: bool) -> str:
        """Return the ID with whose records to compare a store. ``is_fixed`` is True if it carries ``found_id``."""
        recorded = self.list_recorded_ids()
        last_id = "" if self.pair else self.storage.closed_volumes.find_id(self.volume.name)
        if recorded:
            return found_id if found_id and found_id in (*recorded, last_id) else recorded[-1]
        # A hand-written volume moves by an edit of its path.
        may_have_moved = last_id and not (is_fixed or self.volume.is_managed or self._has_other_user(last_id))
        return last_id if may_have_moved else found_id

    def _has_other_user(self, volume_id: str) -> bool:
        return bool(self.storage.served_files.find_other_user(volume_id, self.volume.name, self.array.volumes))

    async def _is_of_other_volume(self, store: Volume, found_id: str) -> bool:
        """Return True if another volume would recognize the store. Clones of an image can have equal samples."""
        if not self._has_other_user(found_id):
            return False
        return not (await compare_samples(store, self.storage.load_samples(found_id))).differing

    async def _compare_file(self, store: Volume, volume_id: str) -> FileMatch:
        if not isinstance(store, FileVolume) or store.is_device:
            return FileMatch.UNKNOWN

        served = self.storage.served_files.find(self.volume)
        match = await access_store(store.path, partial(self.storage.closed_volumes.compare, volume_id, store.path))
        if served and served.volume_id == volume_id and store.size_bytes < served.size_bytes:
            return FileMatch.OTHER_VERSION  # volumes never shrink, so the file is truncated or an older copy
        return match

    async def _compare_samples(self, store: Volume, volume_id: str) -> tuple[ContentRecord, SampleMatch]:
        """Compare ``store`` with the samples of ``volume_id``. Return the samples that still apply, and the result."""
        point = self.volume.source_point
        if self.volume.write_protected or self.array.is_shared_image(self.volume) or (point and point.is_backing):
            return ContentRecord(), SampleMatch.UNKNOWN

        comparison = await compare_current_samples(store, self.storage.load_samples(volume_id))
        record = comparison.record
        if comparison.differing:
            return record, SampleMatch.DIFFERENT
        if record.has_data:
            return record, SampleMatch.EQUAL if comparison.has_read_data else SampleMatch.UNKNOWN
        if record.is_depleted:
            return record, SampleMatch.DEPLETED
        is_closed = self.storage.closed_volumes.get_name(volume_id) is not None
        return record, SampleMatch.CLOSED_EMPTY if is_closed else SampleMatch.UNKNOWN

    async def _is_blank(self, store: Volume, found: Examination) -> bool:
        """Return True if a store has no data. That needs proof if a resync would overwrite an unknown store."""
        from target.replication.resync.data_scan import Content, has_data, scan_content  # see import_deferred_modules

        if store.size_bytes % store.block_length:
            return False
        with suppress(MediumFailure):  # a bad block is no hole
            if self.pair and found.evidence.id is not IdMatch.OWN:
                return await scan_content(store) is Content.EMPTY
            return not await has_data(store)
        return False

    async def enforce(self, found: Examination) -> None:
        """Raise StoreRefused, or store what the volume needs to use its store. Raises UserError or VolumeError."""
        volume = self.volume

        if found.verdict.is_refused:
            raise self.explain(volume, found)
        if found.verdict is StoreVerdict.UNPROVEN and self.pair:
            if found.evidence.file is FileMatch.TOUCHED:  # another program may have written unsampled blocks
                await self.storage.verifications.doubt(self.pair)
            else:
                await self.storage.verifications.request_verify(self.pair)
        if found.verdict.is_recognized and found.evidence.id is not IdMatch.OWN:
            await self.storage.assign_id(found.volume_id, found.store_id or Path(self._locate(volume)))
            log.info("volume %s: %s has no known ID, but is recognized as its store", volume.name, self._locate(volume))

    def explain(self, place: VolumeConfig, found: Examination) -> StoreRefused:
        """Return the error for a store that is not recognized. Raises UserError for the replica of another pair."""
        evidence = found.evidence
        if evidence.id is IdMatch.OTHER and self.pair:
            # This raises a more specific error if the store belongs to another pair.
            check_backing_store(self.array, place, found.store_id, found.size_bytes, self.stored)

        differences = []
        if evidence.id is not IdMatch.OWN:
            differences.append(f"it has {'another' if found.store_id else 'no'} volume ID")
        if evidence.samples is SampleMatch.DIFFERENT:
            differences.append("its sampled blocks differ")

        is_file = place.file is not None and not evidence.is_device
        has_right_size = not is_file or evidence.has_no_bytes or place.size_bytes in (None, found.size_bytes)
        if not has_right_size:
            differences.append(f"it has {found.size_bytes} bytes instead of {place.size_bytes}")

        if evidence.has_no_bytes:
            state = "is empty"
        elif evidence.id is IdMatch.OWN:
            state = "is empty" if evidence.is_blank else "has older or other data"
        elif self.pair:
            state = f"is not the disk that holds this site's replica of pair {self.pair}"
        else:
            state = f"is not the disk that volume {self.volume.name} had"
        reason = ", and ".join(differences) or "its mtime or stamp differs"
        problem = f"{found.verdict} store: {self._locate(place)} {state}: {reason}"

        # Suggest only the forms of `volume accept` that the evidence allows.
        fix = "put the original back"
        command = format_command("pairvol volume accept {}", self.volume.name)
        accept = f"run at {self.array.site_name}: {command}"
        if has_right_size and self.pair and evidence.id is IdMatch.OWN:
            fix += f". To let a resync overwrite it, {accept}"
        elif has_right_size and not (evidence.has_no_bytes or evidence.is_contradicted):
            fix += f". If it has exactly the same data, {accept} --same-data"
        if found.verdict is StoreVerdict.CHANGED and not is_file:  # a file can prove that by itself
            fix += f". If only the state directory is outdated, {accept} --same-data"
        return StoreRefused(problem, found, has_right_size=has_right_size, fix=fix)

    def _locate(self, place: VolumeConfig) -> str:
        return place.remote_url or str(base_directory(self.array) / (place.file or ""))

    async def adopt_incarnation(self, backend: OpenStore) -> None:
        """Let a new volume continue the incarnation of its file. Raises MediumFailure or StoreUnresponsive.

        The volume ID of a restored file is the WWID of its earlier data. For an array with a peer, see the next method.
        """
        incarnations = self.storage.incarnations
        if incarnation := await incarnations.find_unknown(backend.volume_id, backend.regular_file):
            wwid = generate_volume_id() if self._has_peer else incarnation.wwid
            await self.storage.metadata.save_wwid(backend.volume_id, wwid)
            await incarnations.record(incarnation)

    async def separate_wwid(self, volume_id: str) -> None:
        """Give a file that arrives with an ID a WWID of its own, if the array has a peer. Raises MediumFailure.

        The file may be a copy of any volume or replica of either site, and the peer may be unreachable.
        """
        metadata = self.storage.metadata
        is_known = self.pair or self.storage.served_files.has_served(volume_id) or metadata.has_wwid(volume_id)
        if not is_known and self._has_peer:
            await metadata.save_wwid(volume_id, generate_volume_id())
            log.info("volume %s: its file may be a copy of another volume, so it gets a new WWID", self.volume.name)
