"""The progress of saving one pair record, and the changes that wait for the next save. [C]"""

from asyncio import Lock

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch, PairRecord
from target.replication.replica.clean_flag import CleanFlag, SaveRecord

MAX_WITHDRAWN_CLAIMS = 256
"""The maximum number of nexuses with a withdrawn claim per pair. The oldest is dropped first."""


class SaveState:
    """The difference between a replica's record in memory and in the metadata store. ``ReplicaGroup`` does the I/O."""

    def __init__(self, record: PairRecord, save: SaveRecord) -> None:
        self.lock = Lock()
        """The lock that serializes saves of this pair's record."""
        self.last_record: PairRecord | None = record
        """The pair record that was last passed to the metadata store, or None if that save failed.

        The save may still be in flight, even if its task was cancelled. It is used to skip saves that change nothing.
        """
        self.pending_epoch: PairEpoch | None = None
        """The epoch that is currently being saved as prepared or as committed."""
        self.withdrawn_claims = dict.fromkeys(record.withdrawn)
        """The nexuses that have withdrawn their claim to own the quorum volume, oldest first.

        They must not remain the owner even if the claim commits later. The list is included in every save of the
        record.
        """
        self.is_retired = False
        """True once a reload has replaced the replica. All later saves fail."""
        self.clean = CleanFlag(record, save)

    def on_save_started(self, record: PairRecord) -> None:
        """Record that ``record`` is being written to the store."""
        self.last_record = record

    def on_save_failed(self) -> None:
        """Record that the contents of the store are unknown, so that the next save is not skipped."""
        self.last_record = None

    def begin_epoch(self, epoch: PairEpoch) -> None:
        """Record that the pair change ``epoch`` is about to be saved, as prepared or as committed."""
        self.pending_epoch = epoch

    def end_epoch(self) -> None:
        """Record that no pair change is being saved any more, whether the save succeeded or failed."""
        self.pending_epoch = None

    def withdraw_claim(self, nexus: ITNexus) -> None:
        """Record that ``nexus`` must not own the quorum volume until it claims it again.

        This is needed because an earlier claim, for example one that timed out, may still commit.
        """
        self.withdrawn_claims[nexus] = None
        if len(self.withdrawn_claims) > MAX_WITHDRAWN_CLAIMS:
            del self.withdrawn_claims[next(iter(self.withdrawn_claims))]

    def renew_claim(self, nexus: ITNexus) -> None:
        """Allow ``nexus`` to own the quorum volume again, because it has made a new claim after withdrawing one."""
        self.withdrawn_claims.pop(nexus, None)

    def are_withdrawals_saved(self, record: PairRecord) -> bool:
        """Return True if the list of withdrawn ownership claims needs no save.

        That is the case if the current pair record, ``record``, and the last saved record both contain exactly this
        list.
        """
        saved = self.last_record
        return saved is not None and tuple(self.withdrawn_claims) == record.withdrawn == saved.withdrawn

    def retire(self) -> None:
        """Make all later saves fail, because another replica object now owns the stored record."""
        self.is_retired = True
