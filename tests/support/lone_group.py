"""The array around a group whose failover tasks run without a ``FailoverMonitor``."""

from collections.abc import Callable
from dataclasses import dataclass

from target.replication.control.group import PairGroup
from target.replication.link.heartbeat import Heartbeat
from target.replication.replica.replica import Replica


@dataclass
class LoneGroupArray:
    """A ``MonitoredArray`` without other groups, pings of hosts or ticks of the disk watchdogs."""

    heartbeat: Heartbeat
    can_save: Callable[[], bool]
    is_stopping: bool = False
    has_portal: bool = True

    def find_quorum_site(self) -> str:
        return ""

    def find_claim_delay(self, group: PairGroup) -> float:
        return 0.0

    def count_pairs(self) -> int:
        return 1

    def watch_disk(self, replica: Replica) -> None:
        pass
