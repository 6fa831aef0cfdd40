"""The progress of saving one pair record, and the changes that wait for the next save. [C]"""

from asyncio import Lock

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch, PairRecord

MAX_WITHDRAWN_CLAIMS = 256
"""The maximum number of nexuses with a withdrawn claim per pair. The oldest is dropped first."""


class SaveState:
    """The difference between a replica's record in memory and in the metadata store. ``ReplicaGroup`` does the I/O."""

    def __init__(self, record: PairRecord) -> None:
        self.lock = Lock()
        """Held while the record is being saved."""
        self.last_record: PairRecord | None = record
        """The record of the latest save, which may still be in flight even if cancelled. None if the save failed."""
        self.pending_epoch: PairEpoch | None = None
        """The epoch that is currently being saved as prepared or as committed."""
        self.withdrawn_claims = dict.fromkeys(record.withdrawn)
        """Nexuses that must not own the pair even if their claim commits later, oldest first. Part of every save."""
        self.is_retired = False
        """True once a reload has replaced the replica. All later saves fail."""

    def on_save_started(self, record: PairRecord) -> None:
        """Record that ``record`` is being written to the store."""
        self.last_record = record

    def on_save_failed(self) -> None:
        """Record that the contents of the store are unknown, so that the next save is not skipped."""
        self.last_record = None

    def begin_epoch(self, epoch: PairEpoch) -> None:
        """Record that ``epoch`` is about to be saved as prepared or as committed."""
        self.pending_epoch = epoch

    def end_epoch(self) -> None:
        """Record that the save announced by :meth:`begin_epoch` has succeeded or failed."""
        self.pending_epoch = None

    def withdraw_claim(self, nexus: ITNexus) -> None:
        """Bar ``nexus`` from ownership until it claims again, because a request that timed out may still commit."""
        self.withdrawn_claims[nexus] = None
        if len(self.withdrawn_claims) > MAX_WITHDRAWN_CLAIMS:
            del self.withdrawn_claims[next(iter(self.withdrawn_claims))]

    def renew_claim(self, nexus: ITNexus) -> None:
        """Undo :meth:`withdraw_claim`, because ``nexus`` has claimed the pair again."""
        self.withdrawn_claims.pop(nexus, None)

    def are_withdrawals_saved(self, record: PairRecord) -> bool:
        """Return True if both ``record`` and the latest save contain exactly the current withdrawn claims."""
        saved = self.last_record
        return saved is not None and tuple(self.withdrawn_claims) == record.withdrawn == saved.withdrawn

    def retire(self) -> None:
        """Make all later saves fail, because another replica object now owns the stored record."""
        self.is_retired = True
