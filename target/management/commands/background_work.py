"""The long work that the array does by itself, which ``job list`` shows beside the commands. [IO]

Each kind of work has its own task and its own persistent state. The list is derived from those, so it is never stale.
"""

import time
from collections.abc import Iterator

from storage_model.shell import format_command
from target.api.advice import advise
from target.api.progress import Progress
from target.management.execution.context import Context
from target.management.execution.jobs import Work
from target.management.pair_control.progress import is_copying, is_restoring, is_verifying, measure_progress
from target.replication.control.control import PairControl


def list_background_work(context: Context) -> Iterator[Work]:
    """Yield the running copies, verifies, growths, restores, backup transfers and scrubs of this array."""
    array = context.array
    for control in () if array.peer is None else array.peer.controls.values():
        yield from _list_work_of_pair(control)
    for restore in array.restores.running.values():
        request = restore.subject.request
        command = " ".join((request.command, *request.operands))
        abort = advise(request.command, *request.operands, abort=True)
        yield Work(command, restore.progress, f"to give up the restore, run {abort.format()}")
    for volume in array.volumes.values():
        if volume.flattening is not None:
            yield Work(f"flatten {volume.name}", volume.flattening, "wait for its end; it stops if space gets short")
    yield from context.backups.list_work()


def _list_work_of_pair(control: PairControl) -> Iterator[Work]:
    """Yield the restore, copy or verify of a pair, and its growth. Only a verify can be cancelled."""
    replica = control.replica
    status = control.status()
    name = status.volume_name

    def to_unix_time(started_at: float) -> float:
        return time.time() - (replica.copy.throttle.clock() - started_at)

    if is_restoring(status):
        advice = "wait for its end, because the volume has no consistent data until then"
        yield Work(f"restore the resync image of {name}", measure_progress([status]), advice)
    elif is_copying(status):
        advice = format_command("to stop the copy, run pairvol pair split {}", status.group_name or name)
        yield Work(f"resync {name}", measure_progress([status]), advice)
    elif is_verifying(status) and (verify := replica.copy.verify_progress) is not None:
        started_at = to_unix_time(verify.started_at)
        yield Work(f"verify {name}", measure_progress([status]), control.stop_verify, started_at, verify.started_at)

    if (size_bytes := control.growth.target_bytes) > replica.size_bytes:
        done_bytes = max(0, control.growth.copied_to - replica.size_bytes)
        progress = Progress(f"growing {name}", done_bytes, size_bytes - replica.size_bytes)
        yield Work(f"grow {name}", progress, "wait for its end, because a volume cannot shrink")
