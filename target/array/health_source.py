"""The interface through which an array uses its health monitor."""

from collections.abc import Awaitable, Collection
from typing import Protocol

from target.api.health_report import Health
from target.api.site_facts import SiteFacts
from target.scsi.unit.lun_mask import LunMask


class HealthSource(Protocol):
    """The observer of an array. ``target.health.monitor.HealthMonitor`` implements and documents it."""

    sample_count: int

    def start(self) -> None: ...
    def stop(self) -> Awaitable[None]: ...
    def evaluate(self, luns: Collection[int] | None = None) -> Health: ...
    def publish(self) -> SiteFacts: ...
    def decode_peer_facts(self) -> SiteFacts | None: ...
    def on_session_changed(self, mask: LunMask) -> None: ...
