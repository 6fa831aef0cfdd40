"""The lineage of recovery points: which point continues which, and where the history of a volume breaks.

The points of one unbroken history share a *line*. Before each transfer, the source continues the line whose last point
its own data includes (:func:`continue_line`), or else starts a new one. The line and the WWID together are the
*branch* of a volume in a point:

- A new disk, a volume that was added again, a restore, and a takeover that is known to be stale change the WWID.
- A rolled-back machine, an emptied local store, and a takeover that is stale without knowing it start a new line.
- A takeover or a resync that loses only writes after the last point also changes the WWID, but keeps the branch.
  So does the deletion of a pair, for a replica that is intact. The WWID may change several times between points.
- After a split brain, the branch of the kept site continues, whichever site sends the points (:func:`find_kept`).
- A restore that keeps the WWID raises ``restored_at``, which is a third part of the branch.

The last point of a branch is an *end*, which the vault holds. An end is *unresolved* if it may have data that the
later points lack by accident. ``latest`` does not pass such an end (:func:`choose_latest`).
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from msgspec import field

from storage_model.errors import UserError
from storage_model.formats import Stored, Unsigned
from storage_model.pair.restored_wwid import is_restored_wwid
from target.backup.model.protocol import Provenance, RecoveryPoint, Sender

_MAX_NAMED_CANDIDATES = 4
type WwidHistories = Mapping[str, Collection[str]]
"""The WWIDs through which each local replica has kept its data (``storage_model.pair.wwid_history``), by volume."""


class IntactStore(Stored, frozen=True):
    """The store of a replica that has the undamaged data of ``wwid``."""

    wwid: str


class Mark(Stored, frozen=True):
    """A site's record of its latest transfer. It is durable before that begins, so an older one shows a rollback."""

    line: str = ""
    number: Unsigned = 0
    accepted: str = ""
    """The ID of the last point that the site has found its data to include. The evidence ends with its peer."""
    rejected: str = ""
    """The ID of the last point that the site has found to have data which its own lacks."""
    doubted: frozenset[str] = frozenset()
    """The WWIDs under which a local replica has been inconsistent, failed or quarantined, and not in sync since."""
    inherited: frozenset[str] = frozenset()
    """The new WWIDs under which the local replicas still have the data of the point ``accepted``."""
    intact: dict[str, IntactStore] = field(default_factory=dict)
    """The stores that were intact when they were last observed, by their IDs."""


class End(NamedTuple):
    """The last point of the ``branch`` of ``volume``, by its index."""

    position: int
    volume: str
    branch: str
    is_unresolved: bool


# At the source


def _list_heads(points: Sequence[RecoveryPoint]) -> list[RecoveryPoint]:
    """Return the last readable point of each line, oldest first."""
    heads = {each.provenance.line: each for each in points if each.volumes}
    return [each for each in points if heads.get(each.provenance.line) is each]


def _find_continued(
    points: Sequence[RecoveryPoint], mark: Mark, present: Provenance, histories: WwidHistories, *, is_split_brain: bool
) -> RecoveryPoint | None:
    """Return the last point of the line that the local data continues. That is normally the newest one that it has."""
    # In a split brain, a connection to the peer has brought none of its writes.
    here = replace(present.sender, peer_generation=0) if is_split_brain else present.sender
    included = [each for each in _list_heads(points) if each.id != mark.rejected and _has_data(each, mark, here)]
    if not included:
        return None

    # After a split brain, the newest point may be from the discarded site. The WWIDs show that.
    *older, newest = included
    own = [each for each in reversed(older) if each.id == mark.accepted or each.provenance.line == mark.line]
    return max([newest, *own], key=lambda each: len(_list_unbroken(each, present, mark, histories)))


def shows_rollback(points: Sequence[RecoveryPoint], mark: Mark, identity: str) -> bool:
    """Return True if the last of ``points`` that the site ``identity`` has sent is later than its ``mark``."""
    own = [each.provenance for each in points if each.provenance.sender.identity == identity]
    return bool(own) and own[-1].number > mark.number


def _has_data(point: RecoveryPoint, mark: Mark, here: Sender) -> bool:
    """Return True if the data at the site ``here`` is known to include that of ``point``."""
    sender = point.provenance.sender
    if point.id == mark.accepted:
        return True

    # This site has sent it, and has its data unless the mark shows a rollback or a new line.
    if sender.identity == here.identity:
        return mark.line == point.provenance.line and mark.number >= point.provenance.number

    # The peer has sent it.
    if sender.peer_identity == here.identity:
        if here.generation < sender.peer_generation:
            return False  # this site was rolled back
        if sender.is_mirrored:
            return True

    # After a later connection, this site either has been resynced, or knows that it is stale and changes the WWID.
    return sender.identity == here.peer_identity and here.peer_generation > sender.generation


def continue_line(
    points: Sequence[RecoveryPoint],
    mark: Mark,
    present: Provenance,
    histories: WwidHistories,
    *,
    is_split_brain: bool = False,
) -> tuple[Provenance, Mark]:
    """Decide which of the vault's ``points`` the next one continues. Return its provenance, and the updated ``mark``.

    A line is an unbroken history of points, and ``mark`` is this site's durable record of its place in one. ``present``
    describes the local data, and has an unused name in ``line``.

    There are three cases: the vault has no readable point; the local data includes the last point of no line, so a new
    line starts; or it includes such a point, and continues that line.
    """
    newest = next((each for each in reversed(points) if each.volumes), None)
    if newest is None:
        return replace(present, line=mark.line or present.line, number=mark.number + 1), mark
    if (continued := _find_continued(points, mark, present, histories, is_split_brain=is_split_brain)) is None:
        return replace(present, number=mark.number + 1), replace(mark, rejected=newest.id)

    last = continued.provenance
    unbroken = _list_unbroken(continued, present, mark, histories)
    first_wwids = {}
    for volume, wwid in unbroken.items():
        # A branch, the unbroken history of one volume, is named after its first WWID. Record that one if it differs.
        first = last.first_wwids.get(volume, last.wwids[volume])
        if first != wwid:
            first_wwids[volume] = first

    number = max(mark.number, last.number) + 1
    provenance = replace(present, line=last.line, number=number, continues=continued.id, first_wwids=first_wwids)
    provenance = replace(provenance, restored_at=max(last.restored_at, present.restored_at))
    return provenance, replace(
        mark,
        accepted=continued.id,
        rejected=mark.rejected if continued is newest else newest.id,
        doubted=mark.doubted & {*last.wwids.values(), *present.wwids.values()}.union(*histories.values()),
        inherited=frozenset(unbroken.values()).difference(last.wwids.values()),
    )


def _list_unbroken(point: RecoveryPoint, present: Provenance, mark: Mark, histories: WwidHistories) -> dict[str, str]:
    """Return the present WWID of each volume that continues its branch in ``point``, whose line this site continues."""
    inherited = mark.inherited if point.id == mark.accepted else frozenset()
    kept = _list_kept(point, present.sender, mark, histories)

    unbroken = {}
    for volume in point.provenance.wwids.keys() & present.wwids.keys():
        wwid = present.wwids[volume]
        own_wwids = {wwid} | set(histories.get(volume, ())).difference(mark.doubted)
        if wwid == point.provenance.wwids[volume] or volume in kept or inherited & own_wwids:
            unbroken[volume] = wwid
    return unbroken


def _list_kept(point: RecoveryPoint, here: Sender, mark: Mark, histories: WwidHistories) -> set[str]:
    """Return the volumes whose local replicas had all writes of ``point``, and have a history that reaches it."""
    sender = point.provenance.sender
    if not sender.is_mirrored and sender.identity != here.identity:
        return set()
    wwids = point.provenance.wwids.items()
    return {volume for volume, wwid in wwids if wwid in histories.get(volume, ()) and wwid not in mark.doubted}


def list_rivals(points: Sequence[RecoveryPoint], present: Provenance) -> list[RecoveryPoint]:
    """Return the points of which a resync from the peer may have brought the data, oldest first.

    They are the last points of their lines, since the replicas were last backed up in sync. The first point after the
    resync settles the history, so there are none from then on.
    """
    mirrored = [position for position, each in enumerate(points) if each.provenance.sender.is_mirrored]
    rivals = _list_heads(points[max(mirrored, default=0) :])
    if rivals and rivals[-1].provenance.sender.is_mirrored and rivals[-1].provenance.wwids == present.wwids:
        return []
    return rivals


def find_kept(rivals: Sequence[RecoveryPoint], mark: Mark, present: Provenance, histories: WwidHistories) -> str:
    """Return the ID of the newest of ``rivals`` whose data this site has kept without a resync to it, or ""."""
    here = present.sender
    for point in reversed(rivals):
        volumes = point.provenance.wwids.keys() & present.wwids.keys()
        is_included = point.id != mark.rejected and _has_data(point, mark, here)
        if is_included and volumes and volumes <= _list_kept(point, here, mark, histories):
            return point.id
    return ""


def adopt_point(mark: Mark, point_id: str, present: Provenance) -> Mark:
    """Return ``mark`` after a resync from a peer that has kept the point ``point_id``. This site's own line ends."""
    rejected = "" if mark.rejected == point_id else mark.rejected
    return replace(mark, line="", accepted=point_id, rejected=rejected, inherited=frozenset(present.wwids.values()))


def list_newer(points: Sequence[RecoveryPoint], provenance: Provenance) -> list[RecoveryPoint]:
    """Return those of the vault's ``points`` that would be unresolved ends after a transfer with ``provenance``."""
    branches = [_Branches.of(each) for each in points]
    old_ends = {(each.position, each.volume) for each in _find_ends(branches)}

    positions = set()
    for end in _find_ends([*branches, _Branches(provenance, {})]):
        is_new = (end.position, end.volume) not in old_ends
        # The vault decides on an existing end, because its administrator may have released it.
        if end.is_unresolved and (is_new or end.volume in points[end.position].unresolved):
            positions.add(end.position)
    return [points[each] for each in sorted(positions)]


# At the vault


class _Branches(NamedTuple):
    provenance: Provenance
    contents: dict[str, str]

    @staticmethod
    def of(point: RecoveryPoint) -> _Branches:
        return _Branches(point.provenance, point.contents)


def check_continues(points: Sequence[RecoveryPoint], provenance: Provenance) -> None:
    """Raise UserError unless a transfer starts a line, or continues the last of ``points`` that is in its line."""
    in_line = [each for each in points if provenance.line and each.provenance.line == provenance.line]
    if in_line and in_line[-1].id != provenance.continues:
        raise UserError(f"{in_line[-1].site} has just added another recovery point", fix="try again")


def _list_branches(provenance: Provenance) -> dict[str, str]:
    """Return the name of the branch of each volume, without ``restored_at``."""
    wwids = provenance.wwids.items()
    return {name: f"{provenance.line}/{provenance.first_wwids.get(name, wwid)}/{name}" for name, wwid in wwids}


def find_ends(points: Sequence[RecoveryPoint]) -> list[End]:
    """Return the ends among ``points``, oldest first. The newest point has none."""
    return sorted(_find_ends([_Branches.of(each) for each in points]))


def _find_ends(points: Sequence[_Branches]) -> Iterator[End]:
    """Yield the last point of each branch of each volume, except for the newest of ``points``.

    A branch is an unbroken history of one volume, so its end may have data that later points lack. An end is resolved,
    which means that it is no sign of lost data, in these cases:

    - No later point mentions the volume, so it has left the group.
    - The volume was restored later, with a new WWID or with the same.
    - The volume has only zeros in that point, or the same data in the next.
    """
    # First find the last position in `points` at which each branch, volume and restore appears.
    last_positions: dict[str, int] = {}  # by branch, without ``restored_at``
    ends: dict[tuple[str, int], int] = {}  # by branch and ``restored_at``
    last_mentions: dict[str, int] = {}  # by volume
    last_restores = _find_last_restores(points)
    for position, (provenance, _) in enumerate(points):
        branches = _list_branches(provenance).values()
        last_positions |= dict.fromkeys(branches, position)
        ends |= {(each, provenance.restored_at): position for each in branches}
        last_mentions |= dict.fromkeys((*provenance.wwids, *provenance.lacks), position)

    for position in set(ends.values()) - {len(points) - 1}:
        provenance, contents = points[position]
        for volume, branch in _list_branches(provenance).items():
            if ends[branch, provenance.restored_at] == position:
                has_left_group = last_mentions[volume] == position
                # A restore shows as a new WWID of the restored kind, or as the same branch with a later restored_at.
                was_restored = max(last_restores.get(volume, 0), last_positions[branch]) > position
                # A content is a fingerprint of the data, or "" for only zeros. An unknown one ("?") equals nothing.
                is_redundant = contents.get(volume, "?") in ("", points[position + 1].contents.get(volume))
                is_resolved = has_left_group or was_restored or is_redundant
                yield End(position, volume, f"{branch}/{provenance.restored_at}", not is_resolved)


def _find_last_restores(points: Sequence[_Branches]) -> dict[str, int]:
    """Return, by volume, the position of the last point in which it has a new WWID from a restore."""
    last_restores = {}
    seen_wwids: set[str] = set()
    for position, (provenance, _) in enumerate(points):
        for volume, wwid in provenance.wwids.items():
            if wwid not in seen_wwids and is_restored_wwid(wwid):
                last_restores[volume] = position
        seen_wwids.update(provenance.wwids.values(), provenance.first_wwids.values())
    return last_restores


# For a restore


def choose_latest(points: Sequence[RecoveryPoint]) -> RecoveryPoint:
    """Return the point that ``latest`` means, for the volumes that ``points`` list. Raises UserError.

    An unresolved end is a point after which a volume's history breaks, so that later points may lack its data. Without
    such an end, the result is the newest point. If there is one, and all later points have only zeros, the result is
    that end. In any other case the operator must choose.
    """
    ends = [point for point in points if any(each.name in point.unresolved for each in point.volumes)]
    if not ends:
        return points[-1]

    newest_with_data = next(filter(_has_any_data, reversed(points)), None)
    if ends == [newest_with_data]:
        return ends[0]

    candidates = ends[-_MAX_NAMED_CANDIDATES:]
    if points[-1] is not ends[-1]:
        candidates.append(points[-1])
    names = " or ".join(f"{each.point} from {each.site}" for each in candidates)
    raise UserError(
        f"latest is ambiguous, because the history of {points[-1].name} breaks after {ends[-1].point}, as after a new"
        " disk, a rollback or a stale takeover",
        fix=f"give {names} instead; the last of these is the newest, but may lack data of the others",
    )


def _has_any_data(point: RecoveryPoint) -> bool:
    return not point.volumes or any(point.contents.get(each.name) != "" for each in point.volumes)
