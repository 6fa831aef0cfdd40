"""The identity that the peer must present, and the consequences of a refused connection. [IO]"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from storage_model.pair.states import PairRole
from storage_model.protocol.hello_frames import ANY_BLANK_ARRAY, Hello
from storage_model.site_names import SiteNames
from storage_model.volume import VolumeError
from target.array.peering.peer_pairs import PeerPairs
from target.replication.control.first_contact import FirstContact
from target.replication.control.replacement import Replacement
from target.replication.replica import record_changes
from target.state.metadata_store import MetadataStore

_NO_ARRAY = "none"
"""An expected identity that no array has."""


class PeerAdmission:
    """The stored facts by which two arrays accept or refuse each other. ``hello`` is this array's, without them."""

    def __init__(
        self,
        hello: Hello,
        pairs: PeerPairs,
        store: MetadataStore,
        sites: SiteNames,
        replacement: Replacement,
        first_contact: FirstContact,
    ) -> None:
        self._hello = hello
        self._pairs = pairs
        self._sites = sites
        self._replacement = replacement
        self._first_contact = first_contact
        self._refusal_task: asyncio.Task[None] | None = None
        self.identity = store.load_peer_identity(hello.peer_serial)
        """The peer's identity; None before the first contact, and ``ANY_BLANK_ARRAY`` while it is being replaced."""

    def get_expected_identity(self) -> str | None:
        """Return the array identity that the peer must present when it connects, or None if any is acceptable.

        While any pair exists or has a state change in doubt, only the array that it was created with is accepted.
        """
        if self._replacement.is_in_progress:
            return _NO_ARRAY
        paired = any(replica.role is not PairRole.SMPL or replica.is_in_doubt for replica in self._pairs.replicas)
        return self.identity if paired or self._pairs.offline else None

    def add_history(self, hello: Hello) -> Hello:
        """Return ``hello`` with the stored facts from which the peer decides whether to accept this array."""
        created = (name for name, control in self._pairs.controls.items() if control.replica.record.committed.wwid)
        return replace(
            hello,
            created_pairs=(*created, *self._pairs.offline),
            is_blank=not self._pairs.offline and all(replica.record.is_blank for replica in self._pairs.replicas),
            retired_peers=self._replacement.retired_peers,
        )

    def on_identity_refused(self, hello: Hello) -> None:
        """Handle a connection with the sender of ``hello`` that either array has refused."""
        own = replace(self.add_history(self._hello), peer_identity=self.get_expected_identity())
        if not own.accepts(hello):
            self._replacement.on_peer_refused(hello)
        elif self._refusal_task is None or self._refusal_task.done():
            self._refusal_task = asyncio.create_task(self._handle_refusal(hello))

    async def _handle_refusal(self, hello: Hello) -> None:
        """Stop serving the volumes that the peer's refusal of this array shows to be empty or stale."""
        if hello.identity == self.identity and self._hello.identity in hello.retired_peers:
            with suppress(VolumeError):  # the next refusal retries
                await self._replacement.on_retired()
        await self.detect_lost_records(hello, is_accepted=False)

    async def detect_lost_records(self, hello: Hello, *, is_accepted: bool) -> None:
        """Stop serving each volume that has no record of a pair that the peer has created. Ends the initial hold."""
        evidence = f"{self._sites.of(hello.serial)} has one"
        is_replacement = is_accepted and hello.peer_identity == ANY_BLANK_ARRAY
        for name in hello.created_pairs:
            if control := self._pairs.controls.get(name):
                await record_changes.save_record_lost(control.replica, evidence, is_replacement=is_replacement)
        self._first_contact.on_contact()

    async def stop(self) -> None:
        """Wait until the latest refusal has been handled."""
        if self._refusal_task is not None:
            await asyncio.gather(self._refusal_task, return_exceptions=True)
