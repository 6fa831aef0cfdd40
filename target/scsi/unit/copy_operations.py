"""The EXTENDED COPY operations that a logical unit tracks for RECEIVE COPY RESULTS (SPC-4 6.4.3.2)."""

from dataclasses import dataclass

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_copy import (
    MAXIMUM_CONCURRENT_COPIES,
    CopyCommandStatus,
    CopyRequest,
    ListIdUsage,
)

MAX_RETAINED_COPIES = 256
"""Maximum number of copies tracked by list identifier. Above it, the oldest finished copy is discarded."""


@dataclass(slots=True)
class CopyOperation:
    """The progress and result of one EXTENDED COPY. ``sense`` is the sense data of a failed copy."""

    nexus: ITNexus
    list_identifier: int
    usage: ListIdUsage
    status: CopyCommandStatus = CopyCommandStatus.IN_PROGRESS
    segments_processed: int = 0
    transferred_bytes: int = 0
    sense: bytes = b""


class CopyOperations:
    """The copies of one LU, keyed by I_T nexus and list identifier, so that each nexus sees only its own."""

    __slots__ = ("_by_list_id", "_running_count")

    def __init__(self) -> None:
        self._by_list_id: dict[tuple[ITNexus, int], CopyOperation] = {}
        self._running_count = 0

    @property
    def is_full(self) -> bool:
        return self._running_count >= MAXIMUM_CONCURRENT_COPIES

    def begin(self, nexus: ITNexus, request: CopyRequest) -> CopyOperation | None:
        """Register a new copy. Return None if the nexus already has one in progress with that list identifier."""
        copy = CopyOperation(nexus, request.list_identifier, request.list_id_usage)
        if copy.usage is not ListIdUsage.NO_LIST_ID:
            key = nexus, copy.list_identifier
            before = self._by_list_id.pop(key, None)
            if before is not None and before.status is CopyCommandStatus.IN_PROGRESS:
                self._by_list_id[key] = before
                return None
            self._by_list_id[key] = copy
        self._running_count += 1
        return copy

    def end(self, copy: CopyOperation) -> None:
        self._running_count -= 1
        if self._by_list_id.get((copy.nexus, copy.list_identifier)) is not copy:
            return
        if copy.usage is ListIdUsage.DISCARD:
            del self._by_list_id[copy.nexus, copy.list_identifier]
        elif len(self._by_list_id) > MAX_RETAINED_COPIES:
            ended = (key for key, old in self._by_list_id.items() if old.status is not CopyCommandStatus.IN_PROGRESS)
            del self._by_list_id[next(ended)]

    def find(self, nexus: ITNexus, list_identifier: int) -> CopyOperation | None:
        return self._by_list_id.get((nexus, list_identifier))

    def remove(self, copy: CopyOperation) -> None:
        """Discard a copy after the initiator has read its failure details."""
        self._by_list_id.pop((copy.nexus, copy.list_identifier), None)

    def clear_finished(self, nexus: ITNexus | None = None) -> None:
        """Discard the finished copies of a lost nexus, or those of all nexuses (``nexus`` None) after a reset."""
        self._by_list_id = {
            key: copy
            for key, copy in self._by_list_id.items()
            if (nexus is not None and key[0] != nexus) or copy.status is CopyCommandStatus.IN_PROGRESS
        }
