"""The facts from which a source derives the provenance of its transfers. [IO]"""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace

from msgspec import field

from storage_model.errors import UserError
from storage_model.formats import Stored
from storage_model.pair.record import shorten_wwid
from storage_model.pair.replica_state import DataState, compute_replica_state
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.wwid_history import get_wwid_history
from target.array.array import Array
from target.array.serving.served_volume import ServedVolume
from target.backup.model.lineage import IntactStore, Mark
from target.backup.model.protocol import MAX_LACKING, Provenance, Sender
from target.runtime.shielding import shield
from target.snapshots.change_tracker import FullComparison
from target.state.site_files import SiteFiles

log = logging.getLogger("pairvol.backup")

MAX_MARKS = 4096
"""The marks of ended backups stay, because a backup can be added again."""
_DAMAGED_STATES = (DataState.QUARANTINED, DataState.RESTORING, DataState.FAILED, DataState.INCONSISTENT)
_MARKS_FILE = "backups.json"


class _StoredMarks(Stored, frozen=True):
    marks: dict[str, Mark] = field(default_factory=dict)


class Marks:
    """The mark of each backup of this site, by name. A lost mark only starts a new line, so no error stops a backup."""

    def __init__(self, files: SiteFiles) -> None:
        self._files = files
        self._writer: asyncio.Task[None] | None = None
        try:
            self._marks = dict(files.load(_StoredMarks, _MARKS_FILE, "see pairvol health").marks)
        except UserError as error:
            log.warning("backups: %s; the vault will treat the next points as a new history", error.problem)
            self._marks = {}

    def get(self, name: str) -> Mark:
        return self._marks.get(name, Mark())

    def set(self, name: str, mark: Mark) -> None:
        """Change a mark, and start to store it."""
        if mark != self.get(name):
            self._marks.pop(name, None)
            self._marks = dict([*self._marks.items(), (name, mark)][-MAX_MARKS:])
            if self._writer is None or self._writer.done():
                self._writer = asyncio.create_task(self._write())

    async def flush(self) -> None:
        """Wait until all marks are durable, or that has failed."""
        if self._writer is not None:
            await shield(self._writer)

    async def _write(self) -> None:
        written = None
        while written != self._marks:
            written = dict(self._marks)
            try:
                await asyncio.to_thread(self._files.write_secret, _MARKS_FILE, _StoredMarks(written).encode().encode())
            except UserError as error:
                log.warning("backups: %s; after a restart, the vault may see a break in their history", error.problem)


def describe_data(array: Array, name: str, members: Sequence[ServedVolume]) -> Provenance:
    """Return the provenance of the backup ``name`` with the volumes ``members``, without its place in a line."""
    wwids = {each.shared_name: shorten_wwid(each.wwid) for each in members}
    lacks = sorted({each.shared_name for each in array.volumes.groups.select(name)}.difference(wwids))
    sender = Sender(array.metadata.identity)
    if (peer := array.peer) is not None:
        is_mirrored = {each.control.replica.record.state for each in members if each.control} == {PairState.PAIR}
        sender = Sender(sender.identity, peer.generation.own, peer.identity or "", peer.generation.peer, is_mirrored)
    return Provenance(wwids=wwids, sender=sender, lacks=tuple(lacks[:MAX_LACKING]))


def list_wwid_histories(members: Sequence[ServedVolume]) -> dict[str, set[str]]:
    """Return the WWIDs through which each local replica has kept its data, by volume."""
    return {each.shared_name: _list_wwids(each) for each in members}


def _list_wwids(volume: ServedVolume) -> set[str]:
    if volume.control is None:
        return set()
    return set(map(shorten_wwid, get_wwid_history(volume.control.replica.record, volume.wwid)))


def observe(mark: Mark, members: Sequence[ServedVolume]) -> Mark:
    """Return ``mark`` with the present doubts about the data of ``members``, which a forced takeover would hide."""
    doubted = set(mark.doubted)
    intact = {}
    for volume in members:
        wwid = shorten_wwid(volume.wwid)
        if volume.has_foreign_writes or volume.backend.volume_id not in mark.intact:
            doubted |= _list_wwids(volume) - {wwid}  # the pair's record may describe another store

        replica = None if volume.control is None else volume.control.replica
        if replica is None or replica.role is PairRole.SMPL:
            if volume.has_foreign_writes:  # no replica can repair them, so the next point starts a new line
                mark = replace(mark, line="", accepted="")
        elif is_damaged(volume, mark):
            doubted |= {wwid, *_list_wwids(volume)}
            continue
        elif replica.record.state is PairState.PAIR:
            doubted.discard(wwid)

        if replica is not None and not (volume.has_foreign_writes or volume.unit.is_restoring):
            intact[volume.backend.volume_id] = IntactStore(wwid)
    return replace(mark, doubted=frozenset(doubted), intact=intact)


def is_damaged(volume: ServedVolume, mark: Mark) -> bool:
    """Return True if ``volume`` is a replica that may have lost data which it once had.

    A replica that has taken over, and is then fenced by a forced takeover at its peer, is recorded as quarantined. It
    has lost nothing if its store is still the intact one. A rollback of the whole site takes ``mark`` back too.
    """
    if volume.control is None:
        return False

    replica = volume.control.replica
    data = replica.current.data
    has_taken_over = replica.record.committed.superseded == replica.identity.peer_serial
    if replica.is_quarantined and has_taken_over and volume.backend.volume_id in mark.intact:
        data = compute_replica_state(replace(replica.record, quarantined=()), replica.identity).data
    return data in _DAMAGED_STATES


async def end_line_if_emptied(marks: Marks, name: str, volume: ServedVolume) -> None:
    """Make the next point of ``name`` start a new line, if ``volume`` has lost its data. Raises VolumeError."""
    if (content := volume.content) is None:
        return
    await content.sampler.check()
    if content.record.was_emptied:
        volume.filter.reset_tracker(FullComparison.DATA_LOST)  # it has not seen that change
        marks.set(name, replace(marks.get(name), line="", accepted=""))
        await marks.flush()
        await content.sampler.set_emptied(was_emptied=False)
