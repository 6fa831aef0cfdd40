"""The array and the system model for an active/active pair that an operator moves to another consistency group."""

from asyncio import Lock
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from storage_model.pair.record import PairSettings
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import FenceLevel
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Frame, FrameStream, FrameType
from target.replication.control.group import PairGroup
from target.replication.failover.monitor import enable_failover
from target.replication.replica import failover_state
from tests.campaigns.model_check.active_active_array import Kind
from tests.campaigns.model_check.array_machine import PAIRS, DiskImage
from tests.campaigns.model_check.operated_array import OperatedArray
from tests.campaigns.model_check.operated_world import OperatedWorld
from tests.campaigns.model_check.scope import BUDGET_INDEX
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.world import Event
from tests.support.lone_group import LoneGroupArray


class _GroupWitness:
    """The access of one group to the witness. The groups of an array take turns, and have their own registers."""

    def __init__(self, array: ReconfiguredArray, group: PairGroup) -> None:
        self._array = array
        self._group = group

    @property
    def is_usable(self) -> bool:
        return self._array.is_usable

    @property
    def is_usable_by_peer(self) -> bool:
        return self._array.is_usable_by_peer

    @property
    def is_configured(self) -> bool:
        return True

    def new_register(self) -> str:
        epochs = [failover_state.next_standalone_epoch(replica) for replica in self._group.replicas.values()]
        return f"{self._group.name}-{max(epochs)}{'ab'[self._array.site]}"

    async def read(self, register: str) -> str | None:
        return await self._array.read(register)

    async def create(self, register: str, value: str) -> str | None:
        return await self._array.create(register, value)

    async def set_if_absent(self, register: str, value: str) -> str | None:
        async with self._array.witness_turn:
            return await self._array.set_if_absent(register, value)


class ReconfiguredArray(OperatedArray):
    """An array whose first pair gets new settings. It reports the present group of that pair in a PAIRS frame."""

    def __init__(self, site: int, image: DiskImage, hosts: tuple[int, ...], kind: Kind) -> None:
        self._settings = image.settings or image.record.settings
        self._peer_group = ""
        self.witness_turn = Lock()
        super().__init__(site, image, hosts, kind)

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        identity = super().identity(name, lun, fence)
        if lun or self._settings is None:
            return identity
        return replace(identity, group=self._settings.group)

    def watch(self, group: PairGroup) -> None:
        witness = _GroupWitness(self, group)
        enable_failover(group, LoneGroupArray(self.heartbeats, self.can_save), witness, witness, self.pass_time)

    async def on_regrouped(self) -> None:
        self.groups = [group for group in self.groups if group.pairs]
        for group in self.groups:
            if group.tiebreak is None:
                self.watch(group)
        self.link.send(Frame(FrameType.PAIRS, payload=self.replica.group.name.encode()))

    def list_peer_pairs(self) -> dict[str, AdvertisedPair]:
        pairs = super().list_peer_pairs()
        return pairs | {PAIRS[0]: replace(pairs[PAIRS[0]], old_group=self._peer_group)}

    def configure(self, settings: PairSettings) -> None:
        """Reload the array, and receive the advertisement of its peer, which does the same."""
        self._settings = settings
        self.members[PAIRS[0]].control.settings.configure(settings)
        self.hear_group(self._peer_group)

    def hear_group(self, group: str) -> None:
        """Learn the group in which the peer has the first pair."""
        self._peer_group = group
        self.members[PAIRS[0]].control.on_advertised(self.list_peer_pairs()[PAIRS[0]])

    def frame(self, data: bytes) -> None:
        (frame,) = FrameStream().receive_data(data)
        if frame.type is FrameType.PAIRS:
            self.hear_group(bytes(frame.payload).decode())
        else:
            super().frame(data)

    def image(self, *, with_pending: bool) -> DiskImage:
        return replace(super().image(with_pending=with_pending), settings=self._settings)

    def roots(self) -> tuple[Any, ...]:
        return *super().roots(), self._peer_group, self.witness_turn


class ReconfiguredWorld(OperatedWorld):
    """An ``OperatedWorld`` in which both arrays are reloaded with ``Scope.change``."""

    array_type = ReconfiguredArray

    def _of_all(self, state: State) -> Iterator[Event]:
        yield from super()._of_all(state)
        if state.budget[BUDGET_INDEX["changes"]] and not any(self.view(state, site).starting for site in (0, 1)):
            yield ("configure",)

    def _configure(self, state: State) -> State:
        state = self._spend(state, "changes")
        for site in (0, 1):
            state = self._array_step(state, site, ("configure", self.scope.change))
        return state

    def _array_step(self, state: State, site: int, step: Event) -> State:
        if step[0] == "link_opened":
            settings = self.view(state, 1 - site).records[0].settings
            assert settings is not None
            state = super()._array_step(state, site, ("hear_group", settings.group))
        return super()._array_step(state, site, step)
