"""The progress of the copies, verifies and restores of pairs, computed from their status."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from storage_model.errors import list_names
from storage_model.options.sizes import format_bytes
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import ImageState, PairStatus, VerifyState, WorkBytes
from target.api.progress import Progress
from target.management.pair_control.display import PairUnit


def is_copying(status: PairStatus) -> bool:
    return status.state is PairState.COPY


def is_verifying(status: PairStatus) -> bool:
    return status.verify is VerifyState.RUNNING


def is_restoring(status: PairStatus) -> bool:
    return status.image is not None and status.image.state is ImageState.RESTORING


def is_copying_or_verifying(units: Sequence[PairUnit]) -> bool:
    """Return True if any of the pairs is being copied or verified."""
    return any(is_copying(unit.status) or is_verifying(unit.status) for unit in units)


def measure_progress(statuses: Sequence[PairStatus]) -> Progress:
    """Return the sum of the restores of these pairs, or else of their copies or verifies, or else their states."""
    if restoring := list(filter(is_restoring, statuses)):
        images = [each.image for each in restoring if each.image is not None]
        total_bytes = sum(each.restore_bytes for each in images)
        text = f"{'restoring' if total_bytes else 'checking'} the resync image of {_name_volumes(restoring)}"
        return Progress(text, sum(each.restored_bytes for each in images), total_bytes)
    if copying := list(filter(is_copying, statuses)):
        if not all(each.is_progress_known for each in copying):
            return Progress(f"copying {_name_volumes(copying)}")
        return _sum_up("copying", copying)
    if verifying := list(filter(is_verifying, statuses)):
        return _sum_up("verifying", verifying)
    return Progress(list_names([f"{each.volume_name} is {each.state_name}" for each in statuses]))


class GroupProgress:
    """:func:`measure_progress` for one wait. Finished pairs stay in the sum, or the percentage would fall back."""

    def __init__(self) -> None:
        self._total_bytes: dict[str, int] = {}

    def measure(self, statuses: Sequence[PairStatus]) -> Progress:
        progress = measure_progress(statuses)
        if not progress.total_bytes:
            return progress

        running = {each.pair_name: each.work.total for each in statuses if is_copying(each) or is_verifying(each)}
        self._total_bytes |= running
        ended = sum(total for name, total in self._total_bytes.items() if name not in running)
        return replace(progress, done_bytes=progress.done_bytes + ended, total_bytes=progress.total_bytes + ended)


def list_progress(statuses: Iterable[PairStatus]) -> tuple[Progress, ...]:
    """Return the progress of each pair that is being restored, copied or verified."""
    busy = (each for each in statuses if is_restoring(each) or is_copying(each) or is_verifying(each))
    return tuple(measure_progress([each]) for each in busy)


def _sum_up(activity: str, statuses: Sequence[PairStatus]) -> Progress:
    work = WorkBytes.add_up([each.work for each in statuses])
    speed = sum(each.bytes_per_second for each in statuses)
    return Progress(f"{activity} {_name_volumes(statuses)}", work.done, work.total, speed)


def _name_volumes(statuses: Sequence[PairStatus]) -> str:
    return list_names([each.volume_name for each in statuses])


def _format_verify(status: PairStatus) -> str:
    text = f"verify {status.verify.name.lower().replace('_', ' ')}: {status.work.percent} % compared"
    text += f", {format_bytes(status.verify_differing_bytes)} in regions that differ"
    return text + (f", {format_bytes(status.verify_busy_bytes)} busy" if status.verify_busy_bytes else "")


def format_copy_details(units: Sequence[PairUnit]) -> str:
    """Return the lines of ``status -v`` with each pair's rate limit, amount to copy, and the findings of its verify."""
    lines = []
    for unit in units:
        status = unit.status
        parts = [f"copy_rate {format_bytes(status.copy_rate)}/s"] if status.copy_rate else []
        if not status.is_progress_known:
            parts.append(f"amount to copy unknown here; see the status at {status.peer_name}")
        elif is_copying(status):
            parts.append(f"{format_bytes(status.differing_bytes)} to copy")
        if status.verify is not VerifyState.NONE and not is_copying(status):
            parts.append(_format_verify(status))
        if parts:
            lines.append(f"{status.pair_name}: {'; '.join(parts)}\n")
    return "".join(lines)
