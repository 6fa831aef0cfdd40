"""The base class of fake pairs in tests of the SCSI layer."""

from typing import Any

from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus


class FakePair:
    """The part of ``PairCoordinator`` that every command needs. It admits all commands and forwards none."""

    allows_all_access = False
    replicates_reserve = False
    is_quorum = False
    peer_heartbeat = None

    def check_current(self, access: Any) -> None:
        pass

    async def confirm_rejection(self) -> None:
        pass

    def access_status(self, nexus: Any, *, writes: bool) -> ScsiStatus:
        return ScsiStatus.GOOD

    def access_states(self, near: bool | None) -> tuple[AccessState, AccessState | None]:
        return AccessState.ACTIVE_OPTIMIZED, None

    def try_admit_write(self, length_bytes: int) -> bool:
        return True

    async def write_once(self, task: Any, offset_bytes: int, write: Any) -> None:
        await write()

    def must_forward(self, *, writes: bool) -> bool:
        return False

    def is_releasing_reserve(self) -> bool:
        return False
