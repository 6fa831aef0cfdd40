"""The state of one backup in a running vault: its archive, its transfer and its read leases. [C]"""

from contextlib import suppress
from dataclasses import dataclass, field

from storage_model.errors import UserError
from storage_model.volume import VolumeError
from target.backup.model.policy import Rules
from target.backup.model.protocol import (
    PointRequest,
    RecoveryPoint,
)
from target.backup.vault.archive import Archive
from target.backup.vault.receiver import Receiver
from target.backup.vault.stored_point import StoredPoint


@dataclass(slots=True)
class Shortage:
    """The transfer ``id`` has needed more than ``length_bytes``. That counts ``until`` that time."""

    id: str
    length_bytes: int
    until: float


@dataclass(slots=True)
class VaultBackup:
    """The backup of one group. Its ``transfer`` is started, used and ended only under the lock of its ``archive``."""

    archive: Archive
    transfer: Receiver | None = None
    shortage: Shortage | None = None
    leased_at: dict[str, float] = field(default_factory=dict)
    """The time of the last read of each point, by its ID."""
    used_at: float = 0.0
    """The time of the last request of its ``transfer``."""
    _explained: tuple[object, list[RecoveryPoint]] = field(default_factory=lambda: (None, []))

    def list_points(self, rules: Rules) -> list[RecoveryPoint]:
        """Return its points, oldest first, each with the reason why it is kept."""
        points = [each.describe() for each in self.archive.points]
        policy = self.archive.effective_policy
        if self._explained[0] != (points, policy, rules):  # health needs them each second
            self._explained = (points, policy, rules), policy.explain(points, rules)
        return list(self._explained[1])

    def find_point(self, id: str) -> StoredPoint | None:
        usable = (
            each for each in reversed(self.archive.manifests) if not (each.is_checkpoint or each.is_being_deleted)
        )
        return next((each for each in usable if each.id == id), None)

    def has_transfer(self, id: str) -> bool:
        return self.transfer is not None and self.transfer.id == id

    def drop_transfer(self) -> None:
        """End the transfer, and give up the data that has arrived since its last checkpoint."""
        self.transfer = None
        self.archive.abandon_pack()

    async def suspend_transfer(self) -> None:
        """End the transfer, and keep its data for the next one if that is possible."""
        with suppress(VolumeError):
            if self.transfer is not None:
                await self.transfer.checkpoint()
        self.drop_transfer()

    async def discard_transfer(self) -> None:
        """End the transfer, and delete all data that has arrived since the newest point."""
        self.drop_transfer()
        await self.archive.load()
        await self.archive.delete([each for each in self.archive.manifests if each.is_checkpoint])
        await self.archive.remove_orphans()


def explain_missing(request: PointRequest) -> UserError:
    """Build the error for a request whose transfer or recovery point is unknown."""
    return UserError(
        f"the transfer or recovery point of {request.name} no longer exists, because the vault has restarted, the point"
        " was deleted, or another site has begun a transfer",
        fix="try again",
    )


def explain_shortage() -> UserError:
    """Build the error for a transfer that does not fit."""
    return UserError(
        "it has no space for the transfer, and its recovery points are intact",
        fix="free space there, or keep fewer points with pairvol backup vault --keep",
    )
