"""The parts of an array with which a volume is opened and served. [IO]"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from target.array.stores.storage import Storage
from target.replication.replica.throttle import Throttle
from target.runtime.background_tasks import BackgroundTasks
from target.runtime.pacer import Pacer
from target.scsi.device_server import DeviceServer
from target.snapshots.array_snapshots import ArraySnapshots
from target.store_identity.file_events import FileEvents

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica


@dataclass(frozen=True, slots=True)
class VolumeContext:
    """The parts of an array that all of its volumes share."""

    storage: Storage
    server: DeviceServer
    snapshots: ArraySnapshots
    copy_throttle: Throttle
    """The limit for the pairs that have no copy rate of their own."""
    pacer: Pacer
    tasks: BackgroundTasks
    """Background tasks that may hang on a failed disk. A shutdown does not wait for them."""
    free_space: Callable[[int], None]
    """Frees space on the full file system with this device ID. Blocks, in the thread of the failed write."""
    on_pair_changed: Callable[[Replica], None]
    file_events: FileEvents
