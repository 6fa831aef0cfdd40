"""The release that the peer last announced. It is stored, so that a newly installed version can check it. [IO]"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from storage_model.errors import UserError
from storage_model.protocol.hello_frames import AUTO_FAILOVER_VERSION
from storage_model.release import Release
from storage_model.volume import VolumeError
from target.configuration.pairs import PairConfig
from target.runtime.background_tasks import RunningTasks
from target.state.metadata_store import MetadataStore


def check_supports_auto_failover(peer: str, release: Release | None, subject: str, alternative: str) -> None:
    """Raise UserError if the site ``peer`` last ran a ``release`` with which ``subject`` cannot have that setting."""
    if release is not None and release.newest_protocol < AUTO_FAILOVER_VERSION:
        raise UserError(
            f"{subject} cannot have automatic failover yet, because {peer} last ran {release}",
            fix=f"upgrade {peer} first, or {alternative}",
        )


def check_supports_pairs(peer: str, release: Release | None, pairs: Iterable[PairConfig]) -> None:
    """Raise UserError if the site ``peer`` last ran a ``release`` that lacks a setting of ``pairs``."""
    for pair in pairs:
        if pair.settings.has_auto_failover:
            check_supports_auto_failover(peer, release, f"pair {pair.name}", "omit the key auto_failover")


class PeerRelease:
    """The release of the peer with the serial number ``serial``. ``latest`` is None before the first contact."""

    def __init__(self, store: MetadataStore, serial: str) -> None:
        self._store = store
        self._serial = serial
        self.latest = self._stored = store.load_peer_release(serial)
        self._saving = RunningTasks()

    def on_announced(self, release: Release) -> None:
        """Record ``release``, and store it in the background."""
        self.latest = release
        if release != self._stored and not self._saving:
            self._saving.add(asyncio.create_task(self._save()))

    async def _save(self) -> None:
        with suppress(VolumeError):  # the next handshake retries
            while (release := self.latest) is not None and release != self._stored:
                await self._store.save_peer_release(self._serial, release)
                self._stored = release

    async def stop(self) -> None:
        await self._saving.stop()
