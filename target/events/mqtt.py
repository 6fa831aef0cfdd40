"""Publication of pair states and array presence to an MQTT broker, for monitoring. [IO]

All messages are retained and have JSON payloads. The topics are:

- ``pairvol/SERIAL/presence``: ``{"online": true}``. The last will and a clean shutdown set it to false; the other
  topics then show the last state published before the array went offline.
- ``pairvol/SERIAL/pair/NAME``: the latest state of the pair. The message is deleted when a reload removes the pair.

Publishing is outside the data path, so a slow or unreachable broker never affects a SCSI command. Only the latest state
of each pair is queued, which bounds the backlog.
"""

import asyncio
import json
import logging
import time

import aiomqtt

from storage_model.options.broker import Broker
from storage_model.process.mqtt_connection import MqttConnection, is_cancelled
from storage_model.protocol.pair_status import PairStatus, StatusFlag

log = logging.getLogger("pairvol.events")

MAX_PAIR_STATES = 4096
_KEEPALIVE_SECONDS = 10
"""The MQTT keep-alive interval. The broker publishes the last will after 1.5 intervals of silence."""
_DISCONNECT_TIMEOUT_SECONDS = 2.0
_TOMBSTONE = ""
"""An empty payload, which makes the broker delete the topic's retained message (MQTT 3.1.1, 3.3.1.3)."""


class EventBus:
    """The MQTT publisher of one array. A newer state of a pair replaces any state that is still unpublished.

    The constructor raises UserError if the broker's password or certificates cannot be read.
    """

    def __init__(self, broker: Broker, serial: str) -> None:
        self.connection = MqttConnection(broker, log)
        self._serial = serial
        self._presence_topic = f"pairvol/{serial}/presence"
        self._latest: dict[str, str] = {}
        self._unpublished: dict[str, str] = {}
        self._wakeup = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start a background task that connects to the broker and reconnects after failures."""
        # Reusing the client ID closes the old connection, so its last will precedes the new connection's messages.
        identifier = f"pairvol-array-{self._serial}"
        running = self.connection.run(self._last_will, self._serve, keepalive=_KEEPALIVE_SECONDS, identifier=identifier)
        self._task = asyncio.create_task(running)

    async def stop(self) -> None:
        """Publish the offline presence and disconnect. Wait at most 2 s; after that the last will applies."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task], timeout=_DISCONNECT_TIMEOUT_SECONDS)

    def publish(self, status: PairStatus) -> None:
        """Queue the pair's status for publication. Never blocks."""
        message = {
            "pair": status.pair_name,
            "role": status.role.cci_label,
            "state": status.state.name,
            "epoch": status.epoch,
            "owner": status.owner.initiator_name if status.owner else None,
            "owner_array": status.owner_serial or None,
            "differing_bytes": status.differing_bytes if status.is_progress_known else None,
            "link_up": StatusFlag.LINK_UP in status.flags,
            "time": round(time.time(), 3),
        }

        topic = f"pairvol/{self._serial}/pair/{status.pair_name}"
        self._latest[topic] = self._unpublished[topic] = json.dumps(message)
        assert len(self._latest) <= MAX_PAIR_STATES, "there is one state per pair, and at most one pair per volume"
        self._wakeup.set()

    def remove_pair(self, pair_name: str) -> None:
        """Queue the deletion of the pair's retained message. The deletion is lost if the array exits first."""
        topic = f"pairvol/{self._serial}/pair/{pair_name}"
        if self._latest.pop(topic, None) is not None:
            self._unpublished[topic] = _TOMBSTONE
            while len(self._unpublished) > 2 * MAX_PAIR_STATES:
                del self._unpublished[next(topic for topic, text in self._unpublished.items() if text == _TOMBSTONE)]
            self._wakeup.set()

    def _last_will(self) -> aiomqtt.Will:
        return aiomqtt.Will(self._presence_topic, _presence_payload(False), qos=1, retain=True)

    async def _serve(self, client: aiomqtt.Client) -> None:
        """Publish until the connection fails. Also read, because an idle client detects a disconnect only that way."""
        deletions = {topic: text for topic, text in self._unpublished.items() if text == _TOMBSTONE}
        self._unpublished = deletions | self._latest  # a restarted broker may have lost its retained messages

        tasks = {asyncio.create_task(self._publish_loop(client)), asyncio.create_task(_discard_messages(client))}
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if is_cancelled():  # after a clean disconnect, the broker does not publish the last will
                await client.publish(self._presence_topic, _presence_payload(False), qos=1, retain=True)

    async def _publish_loop(self, client: aiomqtt.Client) -> None:
        """Publish all pair states, then the online presence, then each update.

        This order ensures that the states are current when a subscriber sees the array online.
        """
        await self._publish_states(client)
        await client.publish(self._presence_topic, _presence_payload(True), qos=1, retain=True)
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            await self._publish_states(client)

    async def _publish_states(self, client: aiomqtt.Client) -> None:
        while self._unpublished:
            topic, message = next(iter(self._unpublished.items()))
            await client.publish(topic, message, qos=1, retain=True)
            if self._unpublished.get(topic) == message:
                del self._unpublished[topic]


def _presence_payload(online: bool) -> str:
    return json.dumps({"online": online})


async def _discard_messages(client: aiomqtt.Client) -> None:
    async for _ in client.messages:
        pass
