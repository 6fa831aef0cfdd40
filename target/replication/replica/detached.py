"""The surroundings of an abandoned replica, whose late I/O must not affect its successor. [C]"""

from asyncio import Event
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext

from storage_model.nexus import ITNexus
from storage_model.volume import Buffer
from target.catalog.tuning import NO_TUNING, Tuning
from target.scsi.unit.activity import ArrayActivity, UnitActivity, VolumeActivity


class Detached:
    """A ``ReplicaUnit`` without hosts, and a ``ReplicaStore`` that records nothing."""

    def __init__(self) -> None:
        self.activity = VolumeActivity(ArrayActivity(), UnitActivity())
        self.losers_drained = Event()
        self.losers_drained.set()

    def is_busy(self) -> bool:
        return False

    def get_tuning(self) -> Tuning:
        return NO_TUNING

    def is_cache_allowed(self) -> bool:
        return False

    def has_peer_paths(self) -> bool:
        return False

    def list_nexuses(self) -> Collection[ITNexus]:
        return ()

    def list_attached_hosts(self) -> Collection[str]:
        return ()

    def has_write_access(self, nexus: ITNexus) -> bool:
        return False

    async def ping(self, nexus: ITNexus) -> bool:
        return False

    def list_attachments(self) -> dict[str, str]:
        return {}

    def set_peer_attachments(self, wwids: Mapping[str, str]) -> None:
        return

    def presume_attached(self) -> None:
        return

    def set_wwid(self, wwid: str, *, is_regained: bool) -> None:
        return

    def on_access_changed(self) -> None:
        return

    def set_winner(self, initiator_name: str) -> None:
        return

    @property
    def former_winner(self) -> str:
        return ""

    def seal_fence(self, *, is_sealed: bool) -> None:
        return

    def on_resized(self) -> None:
        return

    def is_gone(self) -> bool:
        return False

    def is_doubted(self) -> bool:
        return False

    async def end_doubt(self) -> None:
        return

    def log_write(self, epoch: int, offset_bytes: int, data: Buffer) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    def on_pair_changed(self, replica: object) -> None:
        return

    def on_damage_suspected(self) -> None:
        return

    async def on_data_lost(self, reason: str, *, is_suspected: bool) -> None:
        return

    async def run_in_thread[T](self, work: Callable[[], T], /) -> T:
        return work()
