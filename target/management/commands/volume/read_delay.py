"""The time for which the reads of a new volume wait for the peer's confirmation. [IO]"""

import time

from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context
from target.replication.replica import peer_requests

_NOTABLE_SECONDS = 0.0005
_MAX_SAMPLING_SECONDS = 0.5
_MAX_SAMPLES = 20
"""Both arrays are busy after a change, so the first samples are too long."""


async def measure_read_delay(context: Context, name: str) -> float | None:
    """Return the link's least round trip in seconds. Return None if it is short, or if reads do not wait for it."""
    control = open_volume(context, name).control
    if control is None or control.replica.identity.is_quorum:
        return None

    replica = control.replica
    deadline = time.monotonic() + _MAX_SAMPLING_SECONDS
    for _ in range(_MAX_SAMPLES):
        if not replica.is_failover_mirror or replica.current.may_use_leases:
            return None

        # The link measures each request. These count as reads, so that they do not measure the queue of a file copy.
        replica.unit.activity.note_confirm(replica.volume.block_length)
        is_confirmed = await peer_requests.confirm_epoch(replica)
        control.long_writes.stop_yielding()  # or the new volume's first long writes would take several round trips
        seconds = replica.link.scheduler.get_round_trip()
        if not is_confirmed or seconds <= _NOTABLE_SECONDS:
            return None
        if time.monotonic() >= deadline:
            break
    return seconds
