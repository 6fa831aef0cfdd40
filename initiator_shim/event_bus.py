"""MQTT publisher of the shim's heartbeat and arbitration events, for cluster software and monitoring. [IO]

Topics, JSON payloads:

- ``pairvol/shim/NAME/presence``, retained: ``{"boot_id", "seq", "epoch", "online"}``. ``boot_id`` changes at each
  start, ``seq`` increases with each heartbeat, and ``epoch`` is the latest epoch that this shim has seen. The last will
  has ``online`` false and ``seq`` null. It is only a hint for another node to RESERVE; arbitration picks the winner.
- ``pairvol/shim/NAME/event``: one message per arbitration.

A broker outage never delays or changes a SCSI result. The client reconnects, and messages may be dropped.
"""

import asyncio
import json
import logging
import uuid
from collections import deque

import aiomqtt

from storage_model.options.broker import Broker
from storage_model.process.mqtt_connection import MqttConnection

HEARTBEAT_SECONDS = 1.0
MAX_QUEUED_EVENTS = 100
_log = logging.getLogger(__name__)


class ShimEventBus:
    """The shim's MQTT client. Run :meth:`run` as a task; :meth:`publish` may be called at any time.

    Raises UserError if the broker password or certificates cannot be read.
    """

    def __init__(self, broker: Broker, name: str, heartbeat_seconds: float = HEARTBEAT_SECONDS) -> None:
        self._connection = MqttConnection(broker, _log)
        self._heartbeat_seconds = heartbeat_seconds
        self._topic = f"pairvol/shim/{name}"
        self._boot_id = uuid.uuid4().hex
        self._seq = 0
        self.epoch = 0
        self._events: deque[dict[str, object]] = deque(maxlen=MAX_QUEUED_EVENTS)
        self._wakeup = asyncio.Event()

    def publish(self, event: dict[str, object], epoch: int) -> None:
        """Queue an arbitration event for the MQTT broker. If MAX_QUEUED_EVENTS are queued, the oldest is dropped."""
        self.epoch = max(self.epoch, epoch)
        self._events.append(event)
        self._wakeup.set()

    async def run(self) -> None:
        """Publish the shim's heartbeats and events to the MQTT broker until cancelled.

        On cancellation, publish ``online`` false on the presence topic instead of relying on the MQTT last will.
        """
        await self._connection.run(
            self._last_will, self._publish_loop, keepalive=max(2, round(3 * self._heartbeat_seconds))
        )

    def _last_will(self) -> aiomqtt.Will:
        return aiomqtt.Will(
            f"{self._topic}/presence", self._presence_payload(online=False, seq=None), qos=1, retain=True
        )

    async def _publish_loop(self, client: aiomqtt.Client) -> None:
        """Publish heartbeats and queued events on one broker connection. On cancellation, publish "offline"."""
        loop = asyncio.get_running_loop()
        next_heartbeat = loop.time()
        try:
            while True:
                if loop.time() >= next_heartbeat:
                    self._seq += 1
                    await self._publish_presence(client, online=True)
                    next_heartbeat += self._heartbeat_seconds

                # Dequeue only after the broker's acknowledgement, so that an event survives a reconnect.
                while self._events:
                    await client.publish(f"{self._topic}/event", json.dumps(self._events[0]), qos=1)
                    self._events.popleft()

                self._wakeup.clear()
                try:
                    async with asyncio.timeout_at(next_heartbeat):
                        await self._wakeup.wait()
                except TimeoutError:
                    pass
        except asyncio.CancelledError:
            await self._publish_presence(client, online=False)
            raise

    async def _publish_presence(self, client: aiomqtt.Client, *, online: bool) -> None:
        presence = self._presence_payload(online=online, seq=self._seq)
        await client.publish(f"{self._topic}/presence", presence, qos=1, retain=True)

    def _presence_payload(self, *, online: bool, seq: int | None) -> str:
        return json.dumps({"boot_id": self._boot_id, "seq": seq, "epoch": self.epoch, "online": online})
