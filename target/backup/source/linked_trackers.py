"""The steps with which the secondary site follows the transfers of the primary site. [IO]

``target.backup.data_path.peer_tracking`` explains them. They count as read-only, because they change only trackers in
memory.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from storage_model.errors import UserError
from storage_model.pair.states import PairRole, PairState
from target.array.array import Array
from target.array.serving.served_volume import ServedVolume
from target.backup.data_path.peer_tracking import FollowRequest, InheritRequest
from target.management.execution.context import Context, require_trusted_link, step
from target.replication.replica.replica import Replica


@dataclass(frozen=True, slots=True)
class LinkedTrackers:
    """The ``PeerTrackers`` at the other end of the replication link."""

    array: Array
    new_context: Callable[[], Context]

    def list_in_flight(self, pair: str) -> Sequence[tuple[int, int]] | None:
        replica = _find_in_sync(self.array, pair, PairRole.P_VOL)
        if replica is None or not (replica.is_mirror_source and replica.is_stable) or len(replica.dirty):
            return None
        return replica.range_lock.list_locked()  # a write is locked until both replicas have it, or it is out of sync

    async def follow(self, request: FollowRequest) -> None:
        await self.new_context().peer.run(_follow, request)

    async def inherit(self, request: InheritRequest) -> None:
        await self.new_context().peer.run(_inherit, request)


def _find_replica(array: Array, pair: str) -> Replica | None:
    control = None if array.peer is None else array.peer.controls.get(pair)
    return None if control is None else control.replica


def _find_in_sync(array: Array, pair: str, role: PairRole) -> Replica | None:
    """Return the local replica of ``pair`` if it has ``role`` and is in sync, and nothing suggests a difference."""
    replica = _find_replica(array, pair)
    if replica is None or replica.role is not role or replica.state is not PairState.PAIR:
        return None
    is_connected = replica.is_connected and not replica.group.is_partitioned
    is_doubted = replica.record.has_sign_of_damage or replica.disk_health.has_lost_writes or replica.store.is_doubted()
    return replica if is_connected and not is_doubted else None


def _find_volume(array: Array, replica: Replica | None) -> ServedVolume | None:
    return None if replica is None else array.volumes.get(replica.identity.volume_name)


@step("backup.follow", is_read_only=True)
async def _follow(context: Context, request: FollowRequest) -> None:
    array = context.array
    require_trusted_link(array)
    for pair in request.pairs:
        if (volume := _find_volume(array, _find_in_sync(array, pair, PairRole.S_VOL))) is not None:
            volume.filter.start_tracking().follow(request.transfer)


@step("backup.inherit", is_read_only=True)
async def _inherit(context: Context, request: InheritRequest) -> None:
    array = context.array
    require_trusted_link(array)
    for each in request.volumes:
        volume = _find_volume(array, _find_replica(array, each.pair))
        if volume is None or volume.filter.tracker is None or each.size_bytes > volume.size_bytes:
            continue
        try:
            each.apply(request.transfer, volume.filter.tracker)
        except ValueError as error:
            raise UserError(f"pair {each.pair}: malformed bitmap: {error}", fix="report this bug") from None
