"""Gateway membership for one image: heartbeats, a lease, record updates and eviction of failed gateways. [IO]"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace

from target.ceph.rbd_image import RbdImage
from target.ceph.record import GatewayHeartbeat, GatewayRecord
from target.runtime.shielding import shield

log = logging.getLogger("pairvol.array")

HEARTBEAT_SECONDS = 0.3
MEMBER_TIMEOUT_SECONDS = 2.0
"""The time without a heartbeat after which a gateway is evicted."""
_CEPH_TIMEOUT_SECONDS = 7.0
_CLOCK_DRIFT_FACTOR = 0.9
_MAX_TIMEOUT_EXTENSIONS = 3
"""The maximum number of times that another gateway's heartbeat timeout is extended because Ceph is slow.

While Ceph is slow, no gateway can send heartbeats. The limit ensures that a dead member is still evicted.
"""


def _now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Membership:
    """This gateway's membership in the gateway record, the Ceph object that all gateways of an image share.

    A membership lasts for one Ceph connection. The callback ``apply_record`` receives each newer version of the record,
    and returns an awaitable that completes when the version has taken effect. Methods raise VolumeError.
    """

    def __init__(self, image: RbdImage, apply_record: Callable[[GatewayRecord], Awaitable[object]]) -> None:
        self.client = image.client
        self.record = GatewayRecord(version=-1)
        self.is_serving = False
        self._image = image
        self._apply_record = apply_record

        self._heartbeats: dict[str, GatewayHeartbeat] = {}
        self._last_seen_at: dict[str, float] = {}
        self._timeout_extensions: Counter[str] = Counter()  # per client, since its last heartbeat

        self._last_heartbeat = GatewayHeartbeat(0, -1, False)
        self._last_heartbeat_at = 0.0
        self._applied_version = -1
        self._lease_expires_at = self._last_reply_at = _now()

        self._update_lock = asyncio.Lock()
        self._wakeup = asyncio.Event()
        self._refreshed = asyncio.Event()
        self._pending_effects: asyncio.Queue[tuple[int, Awaitable[object]]] = asyncio.Queue()
        image.on_notify = self._wakeup.set

    @property
    def is_active(self) -> bool:
        """True if the gateway record names this gateway as the active one. It may not hold the image's lock yet."""
        return self.record.active == self.client

    @property
    def has_lease(self) -> bool:
        """False if this client's last heartbeat is so old that other gateways may have evicted it."""
        return _now() < self._lease_expires_at

    @property
    def is_ceph_unreachable(self) -> bool:
        """True if Ceph has been unresponsive for longer than an OSD failover takes."""
        return _now() > self._last_reply_at + _CEPH_TIMEOUT_SECONDS

    def is_applied_by_all(self, version: int) -> bool:
        """Return True if every gateway has applied ``version`` of the gateway record and one holds the image's lock."""
        heartbeats = [self._heartbeats.get(client) for client in self.record.members]
        is_applied = all(heartbeat and heartbeat.version >= version for heartbeat in heartbeats)
        return is_applied and any(heartbeat and heartbeat.is_serving for heartbeat in heartbeats)

    def set_serving(self, is_serving: bool) -> None:
        """Record whether this gateway holds the image's exclusive lock, and send a heartbeat now to announce it."""
        self.is_serving = is_serving
        self._wakeup.set()

    async def wait_for_refresh(self) -> None:
        """Wait until the gateway record has been read from Ceph again, but at most one heartbeat interval."""
        await _wait_for_event(self._refreshed, HEARTBEAT_SECONDS)

    async def refresh(self) -> None:
        """Read the gateway record and all gateways' heartbeats from Ceph, and apply the record if it is newer."""
        record, heartbeats = await self._image.read_record()
        self._record_reply()

        # A client counts as seen when its heartbeat changes, so only this gateway's clock matters.
        clients = heartbeats.keys() | record.members.keys()
        silent_since = {
            client: at
            for client, at in self._last_seen_at.items()
            if heartbeats.get(client) == self._heartbeats.get(client)
        }
        self._last_seen_at = {client: silent_since.get(client, _now()) for client in clients}
        self._heartbeats = heartbeats
        self._timeout_extensions = Counter({client: self._timeout_extensions[client] for client in silent_since})

        self._apply_if_newer(record)
        self._refreshed.set()
        self._refreshed = asyncio.Event()

    def _record_reply(self) -> None:
        if self.is_ceph_unreachable:
            seconds = _now() - self._last_reply_at
            log.warning("%s: Ceph is responding again after %.0f s; check ceph health", self._image.name, seconds)
        self._last_reply_at = _now()

    def _apply_if_newer(self, record: GatewayRecord) -> None:
        if record.version > self.record.version:
            self.record = record
            self._pending_effects.put_nowait((record.version, self._apply_record(record)))

    async def update(self, modify: Callable[[GatewayRecord], GatewayRecord]) -> int:
        """Change the gateway record with ``modify`` by compare-and-swap, and return the resulting version number.

        If another gateway changes the record first, ``modify`` is called again with the newer record.
        """
        async with self._update_lock:
            await self.refresh()
            while True:
                changed = modify(self.record)
                if changed == self.record or await self._compare_and_swap(changed):
                    return self.record.version

    async def _compare_and_swap(self, changed: GatewayRecord, evicted: Collection[str] = ()) -> bool:
        changed = replace(changed, version=changed.version + 1)
        written = await self._image.write_record(changed, {client: self._heartbeats.get(client) for client in evicted})
        if written:
            # Before the refresh, which may find a later version that lacks this one's effects.
            self._apply_if_newer(changed)
            self._image.notify()
        await self.refresh()
        return written

    async def confirm_applied(self) -> None:
        """Acknowledge each version of the gateway record to the other gateways, through this gateway's heartbeat.

        A version is acknowledged only after the SCSI commands that it aborts have ended. Runs until cancelled.
        """
        while True:
            version, effects = await self._pending_effects.get()
            await shield(effects)
            self._applied_version = version
            self._wakeup.set()

    async def run_heartbeat(self) -> None:
        """Run the heartbeat loop until cancelled.

        Each round sends a heartbeat, rereads the gateway record, renews this gateway's lease, and evicts gateways whose
        heartbeats have timed out.
        """
        while True:
            self._wakeup.clear()
            began = _now()
            if self.client in self.record.members:
                await self._send_heartbeat(
                    GatewayHeartbeat(self._last_heartbeat.number + 1, self._applied_version, self.is_serving)
                )

            # The lease runs from the sending of the heartbeat, so it ends before another gateway can evict this one.
            await self.refresh()
            if self.client in self.record.members and self._last_heartbeat.number:
                self._lease_expires_at = self._last_heartbeat_at + MEMBER_TIMEOUT_SECONDS * _CLOCK_DRIFT_FACTOR

            # If Ceph was slow, the others could not send their heartbeats either. Restart their timeouts, but only a
            # few times each, so that a dead gateway is still evicted.
            if _now() - began > MEMBER_TIMEOUT_SECONDS / 2:
                self._timeout_extensions.update(self._last_seen_at.keys())
                self._last_seen_at |= {
                    client: _now()
                    for client in self._last_seen_at
                    if self._timeout_extensions[client] <= _MAX_TIMEOUT_EXTENSIONS
                }
                self._wakeup.set()  # host I/O may be waiting for the lease

            await self._evict_timed_out(began - MEMBER_TIMEOUT_SECONDS)
            await _wait_for_event(self._wakeup, HEARTBEAT_SECONDS)

    async def _send_heartbeat(self, heartbeat: GatewayHeartbeat) -> None:
        has_changed = replace(heartbeat, number=self._last_heartbeat.number) != self._last_heartbeat
        if has_changed or _now() - self._last_heartbeat_at >= HEARTBEAT_SECONDS * _CLOCK_DRIFT_FACTOR:
            self._last_heartbeat = heartbeat
            self._last_heartbeat_at = _now()
            await self._image.write_heartbeat(heartbeat)
            self._record_reply()
        if has_changed and len(self.record.members) > 1:
            self._image.notify()

    async def _evict_timed_out(self, cutoff: float) -> None:
        for client, at in self._last_seen_at.items():
            if at < cutoff and client != self.client:
                member = self.record.members.get(client)
                if await self._compare_and_swap(self.record.without_gateway(client), {client}) and member:
                    log.warning(
                        "%s: gateway array %s evicted: its heartbeat timed out", self._image.name, member.serial
                    )
                return


async def _wait_for_event(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
