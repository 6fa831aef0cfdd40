"""The lookup, the hold and the download of a recovery point, for the commands that restore one. [IO]"""

import asyncio
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from storage_model.errors import UserError
from target.backup.copier import Copier
from target.backup.images import VolumeImage
from target.backup.transfer import download, explain_damage, verify_point
from target.management.commands.snapshots import report_while
from target.management.execution.context import Context
from target.model.backup.lineage import choose_latest
from target.model.backup.protocol import (
    HOLD,
    LIST,
    RELEASE,
    HoldRequest,
    ListRequest,
    RecoveryPoint,
    ReleaseRequest,
    VaultAccess,
)
from target.model.management.backup import (
    LATEST,
    PromoteRequest,
)
from target.model.management.plan import Loss, LossKind, Plan
from target.model.management.progress import Progress

_MAX_SUGGESTIONS = 3
_RELEASE_TIMEOUT_SECONDS = 2.0


async def _list_parts(vault: VaultAccess, name: str, after: float) -> list[RecoveryPoint]:
    """Return the parts of other backups with the volume ``name``, from ``after`` that Unix time, oldest first."""
    volume, _, source = name.partition("@")
    parts: list[RecoveryPoint] = []
    for newest in (await vault.call(LIST, ListRequest())).points:
        if newest.name != name and newest.name.partition("@")[2] == source and newest.created_at > after:
            points = [
                each for each in (await vault.call(LIST, ListRequest(newest.name))).points if each.created_at > after
            ]
            found = [part for each in points if (part := select_volumes(each, [volume])).volumes]
            unreadable = [each for each in points if not each.volumes]  # they may have the volume too
            parts += found and found + unreadable
    return sorted(parts, key=lambda each: each.created_at)


def select_volumes(point: RecoveryPoint, names: Collection[str]) -> RecoveryPoint:
    """Return the part of ``point`` with the volumes ``names``, and only their damage."""
    damaged = {name: ranges for name, ranges in point.damaged.items() if name in names}
    volumes = tuple(each for each in point.volumes if each.name in names)
    return replace(
        point, volumes=volumes, damaged=damaged, problem=point.problem if damaged or not point.damaged else ""
    )


async def find_point(vault: VaultAccess, request: PromoteRequest) -> RecoveryPoint | None:
    """Return the point whose name is or starts with the requested one, or None if there are none. Raises UserError."""
    own = (await vault.call(LIST, ListRequest(request.name))).points
    parts = await _list_parts(vault, request.name, own[-1].created_at if own else -math.inf)
    if own and parts and request.point == LATEST:
        raise UserError(
            f"latest is ambiguous, because the backup {parts[-1].name} has newer data of the volume {request.name}",
            fix=f"give {parts[-1].point} for that data, or {own[-1].point} for the newest point of {request.name}",
        )
    labels = {each.point for each in own}
    if not (points := [*own, *(each for each in parts if each.point not in labels)]):
        return None
    point = choose_point(points, request.name, request.point)
    if not point.volumes:
        raise explain_damage(point, point.problem)
    return point


def choose_point(points: Sequence[RecoveryPoint], name: str, wanted: str) -> RecoveryPoint:
    """Like :func:`select_point`, for a command that uses or keeps the point. ``latest`` passes over empty disks."""
    return choose_latest(points) if wanted == LATEST else select_point(points, name, wanted)


def select_point(points: Sequence[RecoveryPoint], name: str, wanted: str) -> RecoveryPoint:
    """Return the one of the ``points`` of ``name`` whose name is or starts with ``wanted``. Raises UserError."""
    if wanted == LATEST and (ends := [each for each in points if each.unresolved]):
        raise UserError(
            f"latest is ambiguous, because the history of {name} breaks after {ends[-1].point}",
            fix=f"give a point from pairvol backup list {name}, such as {ends[-1].point} or {points[-1].point}",
        )
    found = [points[-1]] if wanted == LATEST else [each for each in points if each.point == wanted]
    found = found or [each for each in points if wanted and each.point.startswith(wanted)]
    if len(found) != 1:
        examples = ", ".join(each.point for each in (found or points)[-_MAX_SUGGESTIONS:])
        raise UserError(
            f"{wanted[:40]!r} matches {len(found) or 'no'} recovery points of {name}",
            fix=f"give {LATEST}, or one from pairvol backup list {name}, such as {examples}",
        )
    return found[0]


async def hold_for_restore(
    context: Context, vault: VaultAccess, point: RecoveryPoint, restore_id: str, *, is_copy: bool = False
) -> RecoveryPoint:
    """Keep ``point`` from expiring, also during an outage, and return its present state. Raises UserError."""
    return await vault.call(HOLD, HoldRequest(point.name, point.id, restore_id, context.site, is_copy))


async def release_after_restore(vault: VaultAccess, point: RecoveryPoint, restore_id: str) -> None:
    """End the hold of a restore if the vault answers at once. Otherwise it lapses like that of a manual point."""
    with suppress(UserError, TimeoutError):
        async with asyncio.timeout(_RELEASE_TIMEOUT_SECONDS):
            await vault.call(RELEASE, ReleaseRequest(point.name, restore_id))


async def download_point(
    context: Context,
    vault: VaultAccess,
    point: RecoveryPoint,
    targets: Mapping[str, VolumeImage],
    *,
    accepts_damage: bool = False,
) -> RecoveryPoint:
    """Like ``download``, with progress. ``--force`` accepts damage, so the command's result must have this result."""

    def describe_progress() -> Progress:
        return Progress(f"copying {describe_point(point)}", copier.done_bytes, copier.total_bytes)

    copier = Copier()
    work = download(vault, point, targets, copier, accepts_damage=accepts_damage or context.is_forced)
    return await report_while(context, work, describe_progress)


async def verify_with_progress(context: Context, vault: VaultAccess, point: RecoveryPoint) -> RecoveryPoint:
    """Have the vault read all data of ``point``, and return it with its current damage."""

    def describe_progress() -> Progress:
        return Progress(f"verifying {describe_point(point)}", copier.done_bytes, copier.total_bytes)

    copier = Copier()
    return await report_while(context, verify_point(vault, point, copier), describe_progress)


def plan_damage(point: RecoveryPoint) -> Plan:
    """Return the loss of a restore of ``point``, if that has known damage."""
    text = f"zeros replace the damaged data of {describe_point(point)} ({point.problem})"
    return Plan(losses=(Loss(LossKind.DATA, text),) if point.damaged else ())


def describe_point(point: RecoveryPoint) -> str:
    return f"recovery point {point.point} of {point.name}"
