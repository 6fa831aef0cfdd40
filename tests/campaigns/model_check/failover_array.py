"""An array with an active/passive quorum disk, and perhaps a data volume, in a group with automatic failover."""

from dataclasses import replace

from storage_model.pair.record import PairSettings
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import FenceLevel, PairState
from storage_model.reservations.replicated import ReservationRecord
from target.replication.replica import failover_state
from tests.campaigns.model_check.active_active_array import Kind
from tests.campaigns.model_check.array_machine import LUN, PAIRS, DiskImage, View
from tests.campaigns.model_check.operated_array import OperatedArray
from tests.campaigns.model_check.scope import Scope


class FailoverArray(OperatedArray):
    """An ``OperatedArray`` with active/passive pairs. A challenge can expire at any moment, like every other timer."""

    has_challenges = True

    def __init__(self, site: int, image: DiskImage, hosts: tuple[int, ...], scope: Scope) -> None:
        settings = image.settings or image.record.settings
        assert settings is not None
        self._settings = settings
        self._has_witness = scope.has_witness
        kind = Kind(grouped=scope.grouped, congested=scope.congested)
        super().__init__(site, image, hosts, kind)
        self.is_usable = self.is_usable_by_peer = scope.has_witness

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        return replace(
            super().identity(name, lun, self._settings.fence),
            is_active_active=False,
            is_quorum=lun == LUN,
            has_auto_failover=self._settings.has_auto_failover,
        )

    def load_pair_reservation(self, name: str) -> ReservationRecord:
        """Return the persistent reservations, which only the data volume has."""
        return ReservationRecord() if name == PAIRS[0] else super().load_pair_reservation(name)

    @property
    def is_configured(self) -> bool:
        return self._has_witness

    def configure(self, settings: PairSettings) -> None:
        """Reload the array, and receive the advertisement of its peer, which does the same."""
        self._settings = settings
        for name, member in self.members.items():
            member.control.settings.configure(settings)
            member.control.on_advertised(self.list_peer_pairs()[name])

    def image(self, *, with_pending: bool) -> DiskImage:
        return replace(super().image(with_pending=with_pending), settings=self._settings)

    def view(self) -> View:
        view = super().view()
        replicas = [member.replica for member in self.members.values()]
        is_ready = not self.replica.group.is_partitioned and all(
            each.is_connected
            and each.state in (PairState.PAIR, PairState.PSUS)
            and not failover_state.awaits_arbiter(each)
            for each in replicas
        )
        is_settled = all(each.has_nothing_prepared and each.settings == self._settings for each in replicas)

        assert view.active_active is not None
        failover = view.active_active._replace(
            alone=any(view.active_active.serves),
            ready=is_ready,
            whole=is_ready and is_settled,
            here=self.is_usable or not self._has_witness,  # no poll can find a witness that is not configured
        )
        return view._replace(active_active=failover)
