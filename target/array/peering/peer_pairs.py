"""The table of an array's pairs, and of those that its peer advertises."""

from collections.abc import Collection, Mapping

from storage_model.pair.states import FenceLevel
from storage_model.protocol.hello_frames import (
    AdvertisedPair,
)
from storage_model.protocol.link_frames import Frame
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.replica.configured_groups import ConfiguredGroups
from target.replication.replica.replica import Replica


class PeerPairs:
    """The pairs that are replicated over one link. A connected peer learns of a change only by ``Peer.advertise``."""

    def __init__(self) -> None:
        self.controls: dict[str, PairControl] = {}
        """The controller of each pair's local replica, by the name of the pair."""
        self.by_ldev: dict[int, PairControl] = {}
        self.configured = ConfiguredGroups()
        self.offline: Collection[str] = ()
        """The names of the stored pairs that have no replica because their volumes are offline."""
        self.advertised: Mapping[str, AdvertisedPair] | None = None
        """The pairs that the peer advertises, by name; None while the link is down or before the handshakes start."""

    def add(self, control: PairControl) -> None:
        self.controls[control.replica.identity.name] = self.by_ldev[control.replica.identity.ldev] = control

    def remove(self, name: str) -> PairControl:
        """Unregister a pair and return its controller."""
        control = self.controls.pop(name)
        del self.by_ldev[control.replica.identity.ldev]
        control.group.remove(name)
        return control

    @property
    def replicas(self) -> list[Replica]:
        return [control.replica for control in self.controls.values()]

    @property
    def groups(self) -> list[PairGroup]:
        return list({id(control.group): control.group for control in self.controls.values()}.values())

    def find_group(self, name: str, is_active_active: bool) -> PairGroup | None:
        """Return the consistency group ``name`` for pairs of one mode, or None if it has no pairs yet."""
        groups = (control.group for control in self.controls.values())
        return next((each for each in groups if each.name == name and each.is_active_active is is_active_active), None)

    def list_groups_of(self, pairs: Collection[str]) -> list[PairGroup]:
        return [group for group in self.groups if not group.replicas.keys().isdisjoint(pairs)]

    @property
    def is_linked(self) -> bool:
        """True while the link is up, and the handshakes of the pairs have started."""
        return self.advertised is not None

    @property
    def only_here(self) -> tuple[str, ...]:
        """The names of the local pairs that the connected peer does not have."""
        return () if self.advertised is None else tuple(sorted(self.controls.keys() - self.advertised.keys()))

    @property
    def only_at_peer(self) -> tuple[str, ...]:
        """The names of the connected peer's pairs that this array does not have."""
        return () if self.advertised is None else tuple(sorted(self.advertised.keys() - self.controls.keys()))

    def lacks_counterpart(self, name: str) -> bool:
        """Return True if the connected peer does not have the local pair ``name``, or may not connect it."""
        if self.advertised is None:
            return False
        return not self.controls[name].pair.handshake.is_counterpart(self.advertised.get(name))

    def try_apply_write(self, frame: Frame) -> bool:
        control = self.by_ldev.get(frame.pair)
        return control is not None and control.pair.s_vol.try_apply_write(frame)

    def is_dispensable(self, ldev: int) -> bool:
        """Return True if the peer accepts writes without this replica, as always with automatic failover."""
        control = self.by_ldev.get(ldev)
        return control is not None and control.replica.record.effective_fence is FenceLevel.NEVER

    def is_disk_blocked(self, ldev: int) -> bool:
        control = self.by_ldev.get(ldev)
        return control is not None and control.replica.volume.is_stalled

    def on_write_stalled(self, ldev: int) -> None:
        if control := self.by_ldev.get(ldev):
            control.pair.s_vol.on_write_stalled()
