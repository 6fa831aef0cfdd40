"""In-memory failure state of a replica's disk. The durable part is ``PairRecord.disk_failed``. [C]"""

from storage_model.volume import CachedVolume, Volume


class DiskHealth:
    """Whether the local disk has failed or lost writes, and whether hosts have since rewritten the lost blocks."""

    def __init__(self, volume: Volume) -> None:
        self._cached_volume = volume if isinstance(volume, CachedVolume) else None
        self.has_fault = False
        """True for a P-VOL whose disk failed while the pair was active/active, so that the peer should take over.

        It is reset when the disk or the pair recovers.
        """
        self.is_repaired = False
        """True if hosts have rewritten and flushed all blocks that the disk lost since this process started."""
        self._knows_all_losses = False

    @property
    def has_lost_writes(self) -> bool:
        """True while the volume may lack acknowledged writes because the disk failed to store them."""
        return self._cached_volume is not None and self._cached_volume.has_lost_writes

    def set_fault(self) -> None:
        """Record that the disk of an active/active P-VOL has failed."""
        self.has_fault = True

    def clear_fault(self) -> None:
        """Record that the disk has recovered, or that the pair no longer depends on it."""
        self.has_fault = False

    def on_writes_lost(self, *, is_first_loss: bool) -> None:
        """Record that the local disk has lost acknowledged writes.

        ``is_first_loss`` is True if the pair record lists no earlier loss of this disk. Only then are all lost blocks
        known, so that hosts can repair the replica by rewriting them. The list of lost blocks does not survive a
        restart.
        """
        self._knows_all_losses = self._knows_all_losses or is_first_loss
        self.is_repaired = False

    def detect_repair(self) -> bool:
        """Return True if hosts have now rewritten all blocks that the disk lost. Each repair is reported only once.

        Call this after a successful flush.
        """
        if not self._knows_all_losses or self.has_lost_writes:
            return False
        self._knows_all_losses, self.is_repaired = False, True
        return True

    def clear_lost_writes(self) -> bool:
        """Stop tracking the lost blocks, because a resync will overwrite them or an operator has accepted the loss.

        Return True if there were any. A writeback error that no flush has reported yet is found only here.
        """
        self._knows_all_losses = False
        return self._cached_volume is not None and self._cached_volume.clear_lost_writes()
