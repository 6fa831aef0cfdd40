"""The vault's policy for one backup: which points it keeps and why, and when it expects the next.

A point stays while the retention keeps it, or while it has a *hold*. The vault's administrator sets holds, and the
vault itself holds manual points, the points that are being restored, and the ends of a history
(``target.backup.model.lineage``). A source can cause those, so their number is limited, and an earlier one always has
precedence.

Holds end by the steady times of the retention, so none lapses because the clock jumps, or while no backup arrives.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

from msgspec import field

from storage_model.errors import UserError
from storage_model.formats import Stored, Unsigned
from storage_model.snapshot import MAX_RETAINED_SNAPSHOTS
from target.backup.model.lineage import End, find_ends
from target.backup.model.protocol import RecoveryPoint
from target.catalog.periods import DAY_SECONDS
from target.catalog.retention import (
    MAX_YOUNG,
    YOUNG_SLOTS,
    Gap,
    Reason,
    Retention,
    choose_longest,
    discount_jumps,
    find_confirmed_time,
)

DEFAULT_HOLD_SECONDS = 30 * DAY_SECONDS
MAX_HOLDS = 64
"""The most points of one backup that have each kind of hold."""
_MANUAL = "held as a manual point"
MAX_KEPT_POINTS = MAX_RETAINED_SNAPSHOTS + MAX_YOUNG + 2 * YOUNG_SLOTS + 5 * MAX_HOLDS
"""The most points of one backup that are kept while none is damaged."""


class Rules(Stored, frozen=True):
    """The settings for all backups of a vault. ``hold_seconds`` applies to manual points and to resolved ends."""

    keep: Retention
    hold_seconds: Unsigned = DEFAULT_HOLD_SECONDS


class RestoreHold(Stored, frozen=True):
    """An unfinished restore of the point with the name ``point``. ``site`` last tried it at the Unix time ``since``."""

    point: str
    site: str
    since: float
    is_copy: bool


class Policy(Stored, frozen=True):
    """The vault's decisions about one backup. No request of a source relaxes them."""

    retired_after: str = ""
    """The ID of a point of which no successor is expected."""
    shortest_seconds: Unsigned = 0
    """The shortest interval that the source has announced, or 0."""
    expected_seconds: Unsigned = 0
    """The interval that the administrator has set instead, or 0."""
    held: frozenset[str] = frozenset()
    """The names of the points that the administrator holds. Unlike an ID, a name needs no readable manifest."""
    released: frozenset[str] = frozenset()
    """The names of the manual points that the administrator has released."""
    resolved: dict[str, float] = field(default_factory=dict)
    """The Unix time from which the hold on a resolved end counts, by its branch. The evidence may expire sooner."""
    began_at: float = 0.0
    """The Unix time of the first point, which may have expired, or 0."""
    restores: dict[str, RestoreHold] = field(default_factory=dict)
    """The unfinished restores, by their IDs."""

    def find_interval(self, points: Sequence[RecoveryPoint]) -> int:
        """Return the seconds after which a successor to the newest of ``points`` is expected, or 0 if none is."""
        if not (points := _list_readable(points)) or points[-1].id == self.retired_after:
            return 0
        return self.expected_seconds or self._find_shortest(points)

    def _find_shortest(self, points: Sequence[RecoveryPoint]) -> int:
        ids = [each.id for each in points]
        since_retirement = points[ids.index(self.retired_after) + 1 :] if self.retired_after in ids else points
        announced = (self.shortest_seconds, *(each.every_seconds for each in since_retirement))
        return min(filter(None, announced), default=0)

    def update(self, points: Sequence[RecoveryPoint]) -> Policy:
        """Return the policy with the facts that ``points`` show, and without its entries for deleted points.

        The facts are stored because the points that prove them will expire. They are the shortest interval, the time of
        the first point, and the time at which each break in a volume's history (the end of a branch) was resolved, for
        example by a restore.
        """
        names = {each.point for each in points}
        readable = _list_readable(points)

        # An unreadable point may be the end of any branch, so no entry is dropped while there is one.
        resolved = dict(self.resolved) if len(readable) < len(points) else {}
        for end in find_ends(readable):
            if end.branch in self.resolved:
                resolved[end.branch] = self.resolved[end.branch]
            elif not end.is_unresolved and end.volume in readable[-1].provenance.wwids:
                # A volume that the newest point lacks may return, so its end is not recorded as resolved yet.
                resolved[end.branch] = _find_hold_start(end, readable, _list_steady_times(readable))

        return replace(
            self,
            shortest_seconds=self._find_shortest(readable),
            held=self.held & names,
            released=self.released & names,
            resolved=resolved,
            restores={key: each for key, each in self.restores.items() if each.point in names},
            began_at=self.began_at or (points[0].created_at if points else 0.0),
        )

    def with_hold(self, point: RecoveryPoint) -> Policy:
        return replace(self, held=self.held | {point.point})

    def with_restore(self, restore_id: str, hold: RestoreHold) -> Policy:
        """Add or renew the hold of a restore. Raises UserError if ``MAX_HOLDS`` others exist."""
        restores = self.without_restore(restore_id).restores
        if len(restores) >= MAX_HOLDS:
            raise UserError(
                f"it holds points for {MAX_HOLDS} unfinished restores, which is the limit",
                fix="see pairvol backup list, and run pairvol backup release at the vault for one that was given up",
            )
        return replace(self, restores=restores | {restore_id: hold})

    def without_restore(self, restore_id: str) -> Policy:
        return replace(self, restores={key: each for key, each in self.restores.items() if key != restore_id})

    def without_holds(self, point: RecoveryPoint, points: Sequence[RecoveryPoint]) -> Policy:
        """Release all holds on ``point``, which is one of ``points``. That also resolves its ends."""
        readable = _list_readable(points)
        ended = (each.branch for each in find_ends(readable) if readable[each.position].id == point.id)
        return replace(
            self,
            held=self.held - {point.point},
            released=self.released | {point.point} if point.provenance.is_manual else self.released,
            resolved=self.resolved | dict.fromkeys(ended, 0.0),
            restores={key: each for key, each in self.restores.items() if each.point != point.point},
        )

    def explain(self, points: Sequence[RecoveryPoint], rules: Rules) -> list[RecoveryPoint]:
        """Return ``points``, each with the reason (``kept``) and the time (``kept_until``) for which it is kept.

        A point without a reason has expired. This also sets ``unresolved``. A damaged point never makes an intact one
        expire. A point with an unreadable manifest is kept, because the error may be temporary.
        """
        readable = _list_readable(points)
        intact = [each for each in readable if not each.problem]
        indexes = {each.id: index for index, each in enumerate(points)}
        reasons = [(index, Reason("unreadable", None)) for index, each in enumerate(points) if not each.volumes]

        # If some points are damaged, apply the rules a second time as if those did not exist.
        every_seconds = readable[-1].every_seconds if readable else 0
        subsets = [readable] if len(intact) == len(readable) else [readable, intact]
        for subset in subsets:
            steady = _list_steady_times(subset)
            retained = rules.keep.select([each.created_at for each in subset], every_seconds, steady).items()
            for position, reason in (*retained, *self._list_holds(subset, steady, rules.hold_seconds)):
                reasons.append((indexes[subset[position].id], reason))

        unresolved: dict[str, tuple[str, ...]] = {}  # the volumes whose history breaks after a point, by its ID
        for end in filter(self._is_unresolved, find_ends(readable)):
            point_id = readable[end.position].id
            unresolved[point_id] = (*unresolved.get(point_id, ()), end.volume)

        longest = choose_longest(reasons)
        explained = []
        for index, point in enumerate(points):
            text, until = longest.get(index, Reason("", None))
            explained.append(replace(point, kept=text, kept_until=until, unresolved=unresolved.get(point.id, ())))
        return explained

    def can_hold_manual(self, points: Sequence[RecoveryPoint], rules: Rules) -> bool:
        """Return False if a manual point after ``points`` would get no hold, because ``MAX_HOLDS`` others have one."""
        readable = _list_readable(points)
        holds = self._list_holds(readable, _list_steady_times(readable), rules.hold_seconds)
        return sum(reason.text == _MANUAL for _, reason in holds) < MAX_HOLDS

    def _is_unresolved(self, end: End) -> bool:
        return end.is_unresolved and end.branch not in self.resolved

    def _list_holds(
        self, points: Sequence[RecoveryPoint], steady: Sequence[float], hold_seconds: int
    ) -> Iterator[tuple[int, Reason]]:
        """Yield the index and the reason of each hold on ``points`` that is in force.

        A hold keeps a point that the retention would delete. ``steady`` has the times of the points without jumps of
        the clock.
        """
        manual = {}
        restored = {}
        restores = {each.point: each for each in self.restores.values()}  # the latest of each point
        for position, point in enumerate(points):
            if restore := restores.get(point.point):
                restored[position] = Reason(f"held for a restore at {restore.site}", None)
            if point.point in self.held:
                yield position, Reason("held by the administrator", None)
            if point.provenance.is_manual and point.point not in self.released:
                manual[position] = Reason(_MANUAL, steady[position] + hold_seconds)

        unresolved, resolved = self._find_end_holds(points, steady, hold_seconds)

        # The sending site can cause these four kinds of hold, so each kind is limited. The oldest holds take
        # precedence, so that a flood of new points cannot end them.
        now = find_confirmed_time(steady) if points else 0
        for holds in (manual, unresolved, resolved, restored):
            in_force = [(index, hold) for index, hold in holds.items() if hold.until is None or hold.until > now]
            yield from in_force[:MAX_HOLDS]

    def _find_end_holds(
        self, points: Sequence[RecoveryPoint], steady: Sequence[float], hold_seconds: int
    ) -> tuple[dict[int, Reason], dict[int, Reason]]:
        """Return the unresolved and the resolved holds on the last points before breaks in a history, by index.

        Such a point is held while the break may have lost data (is unresolved), and then for ``hold_seconds``.
        """
        unresolved = {}
        resolved = {}
        for end in find_ends(points):
            if self._is_unresolved(end):
                unresolved[end.position] = Reason("held as the last point before a break", None)
                continue

            point = points[end.position]
            resolved_at = self.resolved.get(end.branch, _find_hold_start(end, points, steady))
            is_released = resolved_at == 0  # by the administrator
            has_only_zeros = point.contents.get(end.volume) == ""
            if not (is_released or has_only_zeros):
                resolved[end.position] = Reason(
                    f"held as the last point before {end.volume} was restored, replaced or removed",
                    steady[end.position] + (resolved_at - point.created_at) + hold_seconds,
                )
        return unresolved, resolved


def _find_hold_start(end: End, points: Sequence[RecoveryPoint], steady: Sequence[float]) -> float:
    """Return the time from which the hold counts on a resolved ``end`` that no policy has recorded.

    It is a Unix time by the clock that has dated the point of ``end``.
    """
    is_just_resolved = end.volume in points[-1].provenance.wwids  # possibly long after the break
    resolved_at = steady[-1 if is_just_resolved else end.position + 1]
    return points[end.position].created_at + (resolved_at - steady[end.position])


def _list_steady_times(points: Sequence[RecoveryPoint]) -> list[float]:
    """Return the times of ``points`` without jumps. A source that lies cannot age them faster than the clock does."""
    gaps = []
    for old, new in pairwise(points):
        runs = new.provenance.number
        if runs > old.provenance.number:  # otherwise a new line has restarted the count
            runs -= old.provenance.number
        gaps.append(Gap(runs, new.every_seconds))
    return discount_jumps([each.created_at for each in points], gaps)


def _list_readable(points: Sequence[RecoveryPoint]) -> list[RecoveryPoint]:
    return [each for each in points if each.volumes]
