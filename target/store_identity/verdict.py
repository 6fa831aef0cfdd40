"""The answer to the question "is this the store that the array left?", from the evidence of ``examination``."""

from dataclasses import dataclass
from enum import Enum, StrEnum, auto


class StoreVerdict(StrEnum):
    """The decision on a backing store. Messages and pages use the values."""

    SAME = "same"
    UNPROVEN = "unproven"
    """Nothing contradicts it, but its ID or mtime is new, or no sample is left. A replica is verified while served."""
    NEW = "new"
    """It replaces nothing that could be lost. A replica counts as quarantined."""
    REWRITTEN = "rewritten"
    """The volume's own file has other data, and starts a new incarnation. A replica counts as quarantined."""
    EMPTY = "empty"
    CHANGED = "changed"
    FOREIGN = "foreign"

    @property
    def is_recognized(self) -> bool:
        """True if the volume keeps its WWID, its snapshots and its dirty bitmap."""
        return self in (StoreVerdict.SAME, StoreVerdict.UNPROVEN)

    @property
    def is_refused(self) -> bool:
        """True if the store stays untouched, and its volume offline."""
        return self in (StoreVerdict.EMPTY, StoreVerdict.CHANGED, StoreVerdict.FOREIGN)


class IdMatch(Enum):
    """The comparison of a store's volume ID with the recorded one."""

    OWN = auto()
    UNKNOWN = auto()
    """A file has lost its ID, or a device or NBD export has a new name, from which its ID is derived."""
    OTHER = auto()


class FileMatch(Enum):
    """The comparison of a regular file's size, mtime and stamp with their records."""

    UNKNOWN = auto()
    """The store is no file, or a crash has left no mtime."""
    AS_CLOSED = auto()
    TOUCHED = auto()
    """It has another mtime, after a copy or a write."""
    OTHER_VERSION = auto()
    """It was truncated, or has the stamp of another time."""


class SampleMatch(Enum):
    """The comparison of a store with its content samples."""

    UNKNOWN = auto()
    DEPLETED = auto()
    """Hosts had overwritten every sample that had data."""
    CLOSED_EMPTY = auto()
    """No sample had data at the clean close."""
    EQUAL = auto()
    """All are equal, and some have data."""
    DIFFERENT = auto()


@dataclass(frozen=True, slots=True)
class StoreEvidence:
    """The facts about a store, and about the volume that would use it."""

    id: IdMatch
    file: FileMatch = FileMatch.UNKNOWN
    samples: SampleMatch = SampleMatch.UNKNOWN
    is_blank: bool = False
    """True if the store has only zeros. It need not be set if the verdict is a recognition without it."""
    has_no_bytes: bool = False
    is_device: bool = False
    is_expected: bool = True
    """False if the volume or its path is new, or if other programs own the store."""
    is_replica: bool = False
    has_snapshots: bool = False

    @property
    def is_contradicted(self) -> bool:
        """True if the store cannot have the data that the array left."""
        return self.id is IdMatch.OTHER or self.file is FileMatch.OTHER_VERSION or self.samples is SampleMatch.DIFFERENT


def judge_store(evidence: StoreEvidence) -> StoreVerdict:
    """Decide whether a backing store still has the data that the array left in it.

    The evidence compares the store with the array's records: the volume ID, a file's mtime and version stamp, and
    samples of the content. The first of these cases that applies decides.

    1. A file without any bytes is NEW, because only an operator creates one. It is EMPTY if it would cost an
       unreplicated volume its snapshots.
    2. A store that nothing contradicts is the SAME if it has the mtime of its close, or if it has its own ID and there
       is no mtime to compare. It is UNPROVEN if a crash has left it no sample, or if its ID or mtime is new and only
       the samples identify it. A volume that was closed without data is identified by a blank store.
    3. Any other store without the volume's ID is FOREIGN. It is NEW if the volume expects no particular store, or if a
       resync can fill it and destroy nothing.
    4. The volume's own file with another mtime or stamp is REWRITTEN, unless it is the only copy and either has
       snapshots or was emptied.
    5. The own store of a volume that expects none, and has no snapshots, is NEW.
    6. Every remaining store has the right ID and the wrong data. It is EMPTY if it is blank, and otherwise CHANGED.
    """
    file = evidence.file
    samples = evidence.samples
    is_own = evidence.id is IdMatch.OWN
    is_only_copy = evidence.is_expected and not evidence.is_replica
    if evidence.has_no_bytes:  # case 1
        return StoreVerdict.EMPTY if is_only_copy and evidence.has_snapshots else StoreVerdict.NEW

    if not evidence.is_contradicted:  # case 2
        if file is FileMatch.AS_CLOSED:
            return StoreVerdict.SAME
        if is_own and file is FileMatch.UNKNOWN:
            return StoreVerdict.UNPROVEN if samples is SampleMatch.DEPLETED else StoreVerdict.SAME
        if samples is SampleMatch.EQUAL or (samples is SampleMatch.CLOSED_EMPTY and evidence.is_blank):
            return StoreVerdict.UNPROVEN

    if not is_own:  # case 3
        # A blank device may be meant for something else, and have got the name at a reboot.
        can_be_filled = evidence.is_replica and evidence.is_blank and not evidence.is_device
        return StoreVerdict.NEW if can_be_filled or not evidence.is_expected else StoreVerdict.FOREIGN

    if file in (FileMatch.TOUCHED, FileMatch.OTHER_VERSION):  # case 4
        is_emptied = evidence.is_blank and samples is SampleMatch.DIFFERENT
        if not (is_only_copy and (is_emptied or evidence.has_snapshots)):
            return StoreVerdict.REWRITTEN
    elif not (evidence.is_expected or evidence.has_snapshots):  # case 5
        return StoreVerdict.NEW
    return StoreVerdict.EMPTY if evidence.is_blank else StoreVerdict.CHANGED  # case 6
