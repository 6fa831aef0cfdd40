"""The lookup, the hold and the download of a recovery point, for the commands that restore one. [IO]"""

import asyncio
import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from storage_model.errors import UserError
from storage_model.quoting import quote
from storage_model.shell import format_command
from target.api.plan import Loss, LossKind, Plan
from target.api.progress import Progress
from target.backup.data_path.copier import Copier
from target.backup.data_path.images import VolumeImage
from target.backup.data_path.transfer import download, explain_damage, name_point, verify_point
from target.backup.data_path.transport import VaultClient
from target.backup.model.lineage import choose_latest
from target.backup.model.protocol import (
    HOLD,
    LIST,
    RELEASE,
    HoldRequest,
    Inventory,
    ListRequest,
    RecoveryPoint,
    ReleaseRequest,
    VaultAccess,
)
from target.backup.model.requests import (
    LATEST,
    PromoteRequest,
)
from target.management.commands.snapshots import report_while
from target.management.execution.context import Context
from target.runtime.pacer import PacedJob

_MAX_SUGGESTIONS = 3
_RELEASE_TIMEOUT_SECONDS = 2.0


async def _list_parts(vault: VaultAccess, name: str, after: float) -> list[RecoveryPoint]:
    """Return the parts of other backups with the volume ``name``, from ``after`` that Unix time, oldest first."""
    volume, _, source = name.partition("@")
    parts: list[RecoveryPoint] = []
    for newest in (await vault.call(LIST, ListRequest())).points:
        if newest.name != name and newest.name.partition("@")[2] == source and newest.created_at > after:
            inventory = await vault.call(LIST, ListRequest(newest.name))
            points = [each for each in inventory.points if each.created_at > after]
            with_volume = [part for each in points if (part := select_volumes(each, [volume])).volumes]
            unreadable = [each for each in points if not each.volumes]  # they may have the volume too
            if with_volume:
                parts += with_volume + unreadable
    return sorted(parts, key=lambda each: each.created_at)


def select_volumes(point: RecoveryPoint, names: Collection[str]) -> RecoveryPoint:
    """Return the part of ``point`` with the volumes ``names``, and only their damage."""
    damaged = {name: ranges for name, ranges in point.damaged.items() if name in names}
    volumes = tuple(each for each in point.volumes if each.name in names)
    return replace(
        point, volumes=volumes, damaged=damaged, problem=point.problem if damaged or not point.damaged else ""
    )


async def list_named(vault: VaultAccess, name: str) -> Inventory:
    """Return the points that ``name`` means, oldest first: those of its backup, and then its part of other backups."""
    inventory = await vault.call(LIST, ListRequest(name))
    own = inventory.points
    parts = await _list_parts(vault, name, own[-1].created_at if own else -math.inf)
    labels = {each.point for each in own}
    return replace(inventory, points=(*own, *(each for each in parts if each.point not in labels)))


class FoundPoint(NamedTuple):
    """A recovery point, and the vault that has it. ``site`` is the name of that vault."""

    vault: VaultAccess
    site: str
    point: RecoveryPoint


async def find_point(
    vaults: Sequence[VaultAccess], request: PromoteRequest, destinations: Collection[tuple[str, str]] = ()
) -> FoundPoint | None:
    """Return the point that ``request`` selects, or None if no vault has points of that backup. Raises UserError.

    ``request.point`` is a point's name, a prefix of one, or ``latest``. Unless it is a full name, all ``vaults`` must
    reply, because any of them could have another match.

    ``destinations`` has the name and the vault of each running backup. If several vaults have points, ``latest`` is
    accepted only if the newest point of all belongs to a running backup.
    """
    name = request.name
    listed: list[tuple[VaultAccess, Inventory]] = []
    errors = []
    for vault in vaults:
        try:
            listed.append((vault, await list_named(vault, name)))
        except UserError as error:
            errors.append(error)

    candidates = [FoundPoint(vault, inventory.site, point) for vault, inventory in listed for point in inventory.points]
    has_exact_match = any(candidate.point.point == request.point for candidate in candidates)
    if errors and not has_exact_match:
        raise errors[0]
    if not candidates:
        return None

    if request.point == LATEST:
        latest = [FoundPoint(vault, each.site, _choose_latest(each, name)) for vault, each in listed if each.points]
        found = _choose_vault(latest, name, destinations)
        await _check_no_promotion(found)
    else:
        point = select_point([each.point for each in candidates], name, request.point)
        found = next(each for each in candidates if each.point is point)

    if not found.point.volumes:  # its manifest is unreadable
        raise explain_damage(found.point, found.point.problem)
    return found


def _choose_latest(inventory: Inventory, name: str) -> RecoveryPoint:
    newest = inventory.points[-1]
    if newest.name != name and (own := [each for each in inventory.points if each.name == name]):
        raise UserError(
            f"latest is ambiguous, because the backup {newest.name} has newer data of the volume {name}",
            fix=f"give {newest.point} for that data, or {own[-1].point} for the newest point of {name}",
        )
    return choose_latest(inventory.points)


def _choose_vault(latest: Sequence[FoundPoint], name: str, destinations: Collection[tuple[str, str]]) -> FoundPoint:
    newest = max(latest, key=lambda each: each.point.created_at)
    if len(latest) == 1 or (newest.point.name, newest.site) in destinations:
        return newest
    points = " or ".join(f"{each.point.point} (from {each.point.site}, at {each.site})" for each in latest)
    raise UserError(f"latest is ambiguous, because several vaults have points of {name}", fix=f"give {points} instead")


async def _check_no_promotion(latest: FoundPoint) -> None:
    """Raise UserError if the vault serves the backup of ``latest``, and its old source has continued as well."""
    point = latest.point
    inventory = await latest.vault.call(LIST, ListRequest(point.name))
    if inventory.has_outlived_promotion:
        before = [each.point for each in inventory.points if each.id in inventory.promoted.values()][-1:]
        raise UserError(
            f"latest is ambiguous, because {point.name} was promoted at {latest.site}, and {inventory.last_site} has"
            f" sent points since, which lack the writes at {latest.site}",
            fix=f"give {' or '.join(dict.fromkeys([*before, point.point]))} instead",
        )


def choose_point(points: Sequence[RecoveryPoint], name: str, wanted: str) -> RecoveryPoint:
    """Like :func:`select_point`, for a command that uses or keeps the point. ``latest`` passes over empty disks."""
    return choose_latest(points) if wanted == LATEST else select_point(points, name, wanted)


def select_point(points: Sequence[RecoveryPoint], name: str, wanted: str) -> RecoveryPoint:
    """Return the one of the ``points`` of ``name`` whose name is or starts with ``wanted``. Raises UserError."""
    if wanted == LATEST and (ends := [each for each in points if each.unresolved]):
        command = format_command("pairvol backup list {}", name)
        raise UserError(
            f"latest is ambiguous, because the history of {name} breaks after {ends[-1].point}",
            fix=f"give a point from {command}, such as {ends[-1].point} or {points[-1].point}",
        )
    if wanted == LATEST:
        return points[-1]

    if wanted[:1].isdigit():  # a point is named after its time, which other output shows with a space for the T
        wanted = wanted.replace(" ", "T", 1)
    found = [each for each in points if each.point == wanted]
    found = found or [each for each in points if wanted and each.point.startswith(wanted)]

    if len(found) > 1 and len({each.point for each in found}) == 1:
        problem = f"several vaults or backups have a recovery point {found[0].point} of {name}"
        raise UserError(problem, fix="give the name of the backup, and its vault with --vault TOKEN")
    if len(found) != 1:
        examples = ", ".join(each.point for each in found[-_MAX_SUGGESTIONS:] or _list_nearest(points, wanted))
        command = format_command("pairvol backup list {}", name)
        raise UserError(
            f"{quote(wanted)} matches {len(found) or 'no'} recovery points of {name}",
            fix=f"give {LATEST}, or one from {command}, such as {examples}",
        )
    return found[0]


def _list_nearest(points: Sequence[RecoveryPoint], wanted: str) -> Sequence[RecoveryPoint]:
    """Return the points around the time ``wanted``, or the newest ones if it is a word."""
    ordered = sorted(points, key=lambda each: each.point)
    end = max(_MAX_SUGGESTIONS, sum(each.point < wanted for each in ordered) + 1)
    return ordered[:end][-_MAX_SUGGESTIONS:]


async def hold_for_restore(
    context: Context, vault: VaultAccess, point: RecoveryPoint, restore_id: str, *, is_copy: bool = False
) -> RecoveryPoint:
    """Keep ``point`` from expiring, also during an outage, and return its present state. Raises UserError."""
    return await vault.call(HOLD, HoldRequest(point.name, point.id, restore_id, context.site, is_copy))


async def release_after_restore(vault: VaultAccess, point: RecoveryPoint, restore_id: str) -> None:
    """End the hold of a restore if the vault answers at once. Otherwise the vault's health reports it later."""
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
    """Like ``download``, with progress. Damage may be accepted, so the command's result must have this result."""

    def describe_progress() -> Progress:
        return Progress(f"copying {describe_point(point)}", copier.done_bytes, copier.total_bytes)

    get_round_trip = vault.get_round_trip if isinstance(vault, VaultClient) else lambda: 0.0
    copier = Copier(pacing=PacedJob(context.array.volumes.pacer, get_round_trip=get_round_trip))
    accepts_damage |= is_damage_accepted(context, point)
    work = download(vault, point, targets, copier, accepts_damage=accepts_damage)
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
    return Plan(losses=(Loss(LossKind.DATA, name_point(point), text),) if point.damaged else ())


def is_damage_accepted(context: Context, point: RecoveryPoint) -> bool:
    """Return True if the operator accepts the damage of ``point``, which may show only during the copy."""
    return context.consent.covers(Loss(LossKind.DATA, name_point(point), ""))


def describe_point(point: RecoveryPoint) -> str:
    return f"recovery point {point.point} of {point.name}"
