"""The row of a store's content samples in the metadata. ``target.store_identity.content_samples`` has the rules."""

from collections.abc import Collection, Mapping
from dataclasses import replace

from storage_model.formats import Stored, Unsigned

ZEROS_DIGEST = ""
"""The digest of a block of zeros."""

type Sample = tuple[Unsigned, str]
"""The byte offset and the digest of a block."""


class ContentRecord(Stored, frozen=True):
    """The samples of one store, starting with the block that was written last."""

    samples: tuple[Sample, ...] = ()
    version: Unsigned = 0
    """Increases with each save. A regular file has the latest one too, and so reveals an outdated record."""
    is_depleted: bool = False
    """True if all samples with data were dropped, and not yet replaced. An older copy of the store would then pass."""
    was_emptied: bool = False
    """True if another program has emptied or changed a served local volume, until its backup has noted that."""
    foreign_write_at: float | None = None
    """The Unix time at which the array first noticed such a change, until an operator has accepted the data."""

    @property
    def offsets(self) -> list[int]:
        return [offset for offset, _ in self.samples]

    @property
    def has_data(self) -> bool:
        return any(digest != ZEROS_DIGEST for _, digest in self.samples)

    def without(self, offsets: Collection[int]) -> ContentRecord:
        """Return the record without the samples at the byte ``offsets``."""
        samples = tuple((offset, digest) for offset, digest in self.samples if offset not in offsets)
        rest = replace(self, samples=samples)
        return replace(rest, is_depleted=True) if self.has_data and not rest.has_data else rest

    def list_differing(self, found: Mapping[int, str]) -> list[int]:
        """Return the byte offsets of the samples for which ``found`` has another digest."""
        return [offset for offset, digest in self.samples if found.get(offset, digest) != digest]
