"""The wait of a planned stop for the resyncs without which the peer could not take over. [C]

Only a group that is in sync can be handed over. If the sites reboot in turn, the second one usually stops while the
first is still catching up, and hosts would have no service until the second is back. The stopping array therefore keeps
serving while at least one group with automatic failover depends on it, and can get in sync within
``STOP_MAX_WAIT_SECONDS``. :meth:`ResyncWait._find_obstacle` lists the reasons why a group cannot.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from math import inf

from storage_model.errors import list_names
from storage_model.options.sizes import format_bytes
from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.replica_state import is_copy_target
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.timeouts import (
    STOP_ESTIMATE_SECONDS,
    STOP_LINK_WAIT_SECONDS,
    STOP_MAX_WAIT_SECONDS,
    STOP_STALL_SECONDS,
)
from target.replication.control.auto_resync import needs_operator
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.data_path.status_report import count_bytes_to_copy
from target.replication.replica import failover_state
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import Clock

log = logging.getLogger("pairvol.array")

_LOG_INTERVAL_SECONDS = 5.0


class _CopyMeter:
    """The progress of all awaited resyncs together, because they share the link and take turns. Times are monotonic."""

    def __init__(self, now: float) -> None:
        self.progressed_at = now
        self.bytes_per_second = inf
        """The mean speed since the set of copies last changed, or infinity until that is known."""
        self._states: dict[Replica, PairState] = {}
        self._fewest_bytes = 0
        self._first_progress: tuple[float, int] | None = None  # its time, and the bytes that were then left

    def update(self, replicas: Sequence[Replica], now: float) -> None:
        """Take a sample of the connected ``replicas``."""
        states = {replica: replica.state for replica in replicas}
        left_bytes = sum(count_bytes_to_copy(each) for each in replicas if each.state is PairState.COPY)

        # A copy that starts or ends changes the share of the others, so the measurement begins again.
        if states != self._states:
            self._states = states
            self._fewest_bytes = left_bytes
            self._first_progress = None
            self.bytes_per_second = inf
            self.progressed_at = now
        if left_bytes >= self._fewest_bytes:
            return

        # The time before the first progress does not count, because a copy may begin with a long flush.
        self._fewest_bytes = left_bytes
        self.progressed_at = now
        self._first_progress = self._first_progress or (now, left_bytes)
        began_at, first_left_bytes = self._first_progress
        if now - began_at >= STOP_ESTIMATE_SECONDS:
            self.bytes_per_second = (first_left_bytes - left_bytes) / (now - began_at)


class ResyncWait:
    """One wait, which starts when the object is constructed. ``controls`` is the live mapping of all pairs, by name."""

    def __init__(self, controls: Mapping[str, PairControl], is_peer_stopping: Callable[[], bool], clock: Clock) -> None:
        self._controls = controls
        self._is_peer_stopping = is_peer_stopping
        self._clock = clock

        self._deadline = clock() + STOP_MAX_WAIT_SECONDS
        self._connected_at = clock()
        self._meter = _CopyMeter(clock())
        self._seen_groups: set[PairGroup] = set()
        self._obstacles: dict[str, list[Replica]] = {}
        self._logged_at = -inf

    def poll(self, report: Callable[[str], None]) -> bool:
        """Return True while a group gains from a longer wait. ``report`` gets the progress, every few seconds."""
        now = self._clock()
        dependent = self._list_dependent()
        for group in dict.fromkeys(each.group for each in dependent if each.group not in self._seen_groups):
            self._seen_groups.add(group)
            group.auto_resync.skip_backoff()

        connected = [each.replica for each in dependent if each.replica.is_connected]
        if connected or not dependent:
            self._connected_at = now
        self._meter.update(connected, now)

        awaited: list[Replica] = []
        self._obstacles = {}
        for replicas in _group_for_handover(dependent):
            if reason := self._find_obstacle(replicas):
                self._obstacles.setdefault(reason, []).extend(replicas)
            else:
                awaited += replicas

        if awaited and now - self._logged_at >= _LOG_INTERVAL_SECONDS:
            self._logged_at = now
            progress = _describe_progress(awaited)
            service = "host I/O is held" if any(each.group.is_partitioned for each in awaited) else "hosts are served"
            log.warning("stop: %s; %s meanwhile, and a second signal skips the wait", progress, service)
            report(progress)
        return bool(awaited)

    def log_obstacles(self) -> None:
        """Log the groups that the latest poll has given up, with the reason and the consequence."""
        for reason, replicas in self._obstacles.items():
            names = list_names([replica.identity.volume_name for replica in replicas])
            log.warning("stop: cannot hand over %s: %s; hosts must wait until this array is back", names, reason)

    def _list_dependent(self) -> list[PairControl]:
        return [each for each in self._controls.values() if depends_on_this_array(each.replica)]

    def _find_obstacle(self, replicas: Sequence[Replica]) -> str:
        """Return the reason why ``replicas`` will not all be in sync by the deadline, or "" if they may be."""
        peer = replicas[0].sites.peer
        now = self._clock()

        if self._is_peer_stopping():
            return f"{peer} is stopping too"
        if now - self._connected_at >= STOP_LINK_WAIT_SECONDS:
            return f"{peer} is not connected"
        if any(map(needs_operator, replicas)):
            return "the resync needs an operator"
        if now - self._meter.progressed_at >= STOP_STALL_SECONDS:
            return f"the resync has made no progress for {STOP_STALL_SECONDS:g} s"
        if now + sum(map(count_bytes_to_copy, replicas)) / self._meter.bytes_per_second >= self._deadline:
            return f"the resync cannot finish within {STOP_MAX_WAIT_SECONDS:g} s"
        return ""


def _group_for_handover(controls: Sequence[PairControl]) -> list[list[Replica]]:
    """Return the replicas that must be in sync together: the members of each group, and each joining pair alone."""
    groups: dict[object, list[Replica]] = {}
    for control in controls:
        groups.setdefault(control.group if control.replica.is_member else control, []).append(control.replica)
    return list(groups.values())


def depends_on_this_array(replica: Replica) -> bool:
    """Return True for a pair with automatic failover that the peer could not serve if this array stopped now."""
    if not replica.has_auto_failover:
        return False
    if replica.is_failover_ready and (replica.group.is_partitioned or not replica.is_connected):
        return not replica.group.is_isolated  # the peer has not won yet, and may be unable to
    if not replica.is_connected:
        is_being_suspended = replica.role is PairRole.P_VOL and replica.state in MIRRORED_STATES
        return is_being_suspended or failover_state.is_standalone(replica)
    if replica.state not in (PairState.COPY, PairState.PSUE):
        return False
    return replica.role is PairRole.P_VOL or is_copy_target(replica.record, PairRole.P_VOL)


def awaits_peer_resync(replica: Replica) -> bool:
    """Return True if a stop would wait for the pair, and only the peer can start its resync."""
    is_led_by_peer = replica.role is PairRole.S_VOL and replica.state is PairState.PSUE
    return is_led_by_peer and depends_on_this_array(replica) and not needs_operator(replica)


def _describe_progress(replicas: Sequence[Replica]) -> str:
    names = list_names([replica.identity.volume_name for replica in replicas])
    peer = replicas[0].sites.peer
    if not any(replica.is_connected for replica in replicas):
        return f"waiting for {peer} to connect, so that it can take over {names}"

    left = format_bytes(sum(map(count_bytes_to_copy, replicas)))
    return f"waiting for the resync of {names} ({left} left), so that {peer} can take over"
