"""A cluster node's heartbeat over MQTT: it publishes its own presence messages and monitors the peer's.

A heartbeat timeout or the peer's MQTT last will marks the peer as lost. That only triggers a race for the quorum disk;
the arrays decide the winner.
"""

import asyncio
import json
import time
from collections.abc import Callable
from contextlib import suppress

import aiomqtt

from initiator_shim.event_bus import EventBus
from storage_model.options.broker import Broker

_CONNECT_SECONDS = 1.0
_MQTT_KEEPALIVE = 2
_QUEUE_MAX = 100
_STOP_SECONDS = 0.5
_STOP_ATTEMPTS = 3


class PresenceWatch:
    """A failure detector for the peer, without I/O. Each call gets the monotonic time as ``now``.

    ``receive`` and ``check`` return the reason when the peer is first considered lost, and None otherwise.
    """

    def __init__(self, timeout: float) -> None:
        self.seen = False
        self._timeout = timeout
        self._boot_id: str | None = None
        self._last_heartbeat_at = 0.0
        self._is_lost = False

    def receive(self, payload: bytes, retained: bool, now: float) -> str | None:
        """Process a presence message from the peer. A malformed message is ignored."""
        try:
            presence = json.loads(payload)
            boot_id, sequence, online = str(presence["boot_id"]), presence["seq"], presence["online"]
        except (ValueError, KeyError, TypeError):
            return None
        if online and not retained:  # a retained message does not show that the peer is still alive
            self.seen, self._boot_id, self._last_heartbeat_at = True, boot_id, now
        elif not online and boot_id == self._boot_id:  # ignore a last will from an earlier boot of the peer
            return self._lost("its MQTT last will arrived" if sequence is None else "it left the cluster")
        return None

    def check(self, now: float) -> str | None:
        """Check for a heartbeat timeout. A peer that has never been seen does not time out."""
        silence = now - self._last_heartbeat_at
        return self._lost(f"no heartbeat for {silence:.1f} s") if self.seen and silence > self._timeout else None

    def _lost(self, reason: str) -> str | None:
        if self._is_lost:
            return None
        self._is_lost = True
        return reason


class Heartbeat:
    """The heartbeat tasks. ``seen()`` is called at the peer's first heartbeat, ``lost(reason)`` once if it fails."""

    def __init__(
        self,
        broker: tuple[str, int],
        host: str,
        peer: str,
        interval: float,
        timeout: float,
        seen: Callable[[], None],
        lost: Callable[[str], None],
    ) -> None:
        self._broker = broker
        self._bus = EventBus(Broker(*broker), host, interval)
        self._peer_topic = f"pairvol/shim/{peer}/presence"
        self._interval = interval
        self._watch = PresenceWatch(timeout)
        self._seen, self._lost = seen, lost
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Start sending heartbeats and monitoring the peer."""
        work = (self._bus.run(), self._listen(), self._watch_silence())
        self._tasks = [asyncio.create_task(coroutine) for coroutine in work]

    def decided(self, epoch: int) -> None:
        """Set the epoch that later heartbeats carry, unless it is already higher."""
        self._bus.epoch = max(self._bus.epoch, epoch)

    async def stop(self) -> None:
        """Stop the heartbeat. The peer is notified unless the network is cut."""
        # Cancel repeatedly. Before Python 3.12, asyncio.wait_for, which aiomqtt uses for acknowledgements, loses a
        # cancellation that coincides with the awaited result.
        for _ in range(_STOP_ATTEMPTS):
            living = [task for task in self._tasks if not task.done()]
            for task in living:
                task.cancel()
            if living:
                await asyncio.wait(living, timeout=_STOP_SECONDS)

    async def _listen(self) -> None:
        """Receive the peer's messages, reconnecting indefinitely. A lost broker looks like a heartbeat timeout."""
        while True:
            with suppress(aiomqtt.MqttError):
                await self._listen_once()
            await asyncio.sleep(self._interval)

    async def _listen_once(self) -> None:
        async with aiomqtt.Client(
            *self._broker,
            timeout=_CONNECT_SECONDS,
            keepalive=_MQTT_KEEPALIVE,
            max_queued_incoming_messages=_QUEUE_MAX,
        ) as client:
            await client.subscribe(self._peer_topic, qos=1)
            async for message in client.messages:
                payload = message.payload if isinstance(message.payload, bytes) else b""
                first = not self._watch.seen
                self._report(self._watch.receive(payload, message.retain, time.monotonic()))
                if first and self._watch.seen:
                    self._seen()

    async def _watch_silence(self) -> None:
        while True:
            await asyncio.sleep(self._interval / 2)
            self._report(self._watch.check(time.monotonic()))

    def _report(self, reason: str | None) -> None:
        if reason is not None:
            self._lost(reason)
