"""The parts of an array that the checks of its stores use. ``Backend`` and ``Storage`` implement them. [IO]"""

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol

from target.configuration.config import ArrayConfig
from target.configuration.volumes import VolumeConfig
from target.state.content_record import ContentRecord
from target.state.metadata_store import MetadataStore
from target.state.verifications import Verifications
from target.store_identity.closed_volumes import ClosedVolumes
from target.store_identity.incarnations import Incarnations
from target.store_identity.served_files import ServedFiles
from target.store_identity.verdict import StoreVerdict
from target.volume import Volume


class OpenStore(Protocol):
    """An open backing store, with its identity. ``Backend`` describes the members."""

    @property
    def store(self) -> Volume: ...

    @property
    def volume_id(self) -> str: ...

    @property
    def store_id(self) -> str: ...

    @property
    def regular_file(self) -> Path | None: ...

    @property
    def content(self) -> ContentRecord | None: ...

    @property
    def verdict(self) -> StoreVerdict: ...

    async def check_handle(self) -> None: ...


class RecordedStorage(Protocol):
    """An array's records of its stores, and its access to those. ``Storage`` describes the methods."""

    metadata: MetadataStore
    served_files: ServedFiles
    closed_volumes: ClosedVolumes
    incarnations: Incarnations
    verifications: Verifications

    def inspect_backend(self, config: VolumeConfig, array: ArrayConfig) -> AbstractAsyncContextManager[OpenStore]: ...

    def load_samples(self, volume_id: str) -> ContentRecord: ...

    async def assign_id(self, volume_id: str, store: Path | str) -> None: ...
