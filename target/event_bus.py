"""Publishes over MQTT what becomes of pairs, and whether the array is there, for whoever watches. [IO]

Topics, JSON payloads, all retained:

- ``pairvol/SERIAL/presence``: ``{"online"}``. The last will says false, and so does an array that is stopped. What the
  other topics say was true when the array was last online.
- ``pairvol/SERIAL/pair/NAME``: the latest state of the pair; nothing any more once a reload has removed it.

Never in the data path: a broker that is slow, gone or wrong changes no SCSI result. What it is told is the latest state
of each pair, so that what waits for it is bounded.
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
"""The broker publishes the will of a machine without power after one and a half of them."""
_DISCONNECT_TIMEOUT_SECONDS = 2.0
_TOMBSTONE = ""
"""As a retained message it has the broker forget the one before (MQTT 3.1.1, 3.3.1.3)."""


class EventBus:
    """A state that was not published before the next one of the same pair is not published at all.

    Raises UserError when the broker's password or certificates cannot be read.
    """

    def __init__(self, broker: Broker, serial: str) -> None:
        self._connection = MqttConnection(broker, log)
        self._serial = serial
        self._presence_topic = f"pairvol/{serial}/presence"
        self._latest: dict[str, str] = {}
        self._unpublished: dict[str, str] = {}
        self._wakeup = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Connect in the background, again and again."""
        # A new connection of the same name ends the old one, whose will so comes before what the new one says.
        identifier = f"pairvol-array-{self._serial}"
        running = self._connection.run(
            self._last_will, self._serve, keepalive=_KEEPALIVE_SECONDS, identifier=identifier
        )
        self._task = asyncio.create_task(running)

    async def stop(self) -> None:
        """Say goodbye and disconnect; a broker that does not answer is left to find out by itself."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task], timeout=_DISCONNECT_TIMEOUT_SECONDS)

    def publish(self, status: PairStatus) -> None:
        """Tell the world; never waits."""
        message = {
            "pair": status.pair_name,
            "role": status.role.label,
            "state": status.state.name,
            "epoch": status.epoch,
            "owner": status.owner.initiator_name if status.owner else None,
            "owner_array": status.owner_serial or None,
            "differing_bytes": status.differing_bytes,
            "link_up": StatusFlag.LINK_UP in status.flags,
            "time": round(time.time(), 3),
        }
        topic = f"pairvol/{self._serial}/pair/{status.pair_name}"
        self._latest[topic] = self._unpublished[topic] = json.dumps(message)
        assert len(self._latest) <= MAX_PAIR_STATES, "one state per pair, and pairs are as many as volumes at most"
        self._wakeup.set()

    def remove_pair(self, pair_name: str) -> None:
        """The pair is gone: the broker forgets its state, if it can be told before the array ends."""
        topic = f"pairvol/{self._serial}/pair/{pair_name}"
        if self._latest.pop(topic, None) is not None:
            self._unpublished[topic] = _TOMBSTONE
            while len(self._unpublished) > 2 * MAX_PAIR_STATES:
                del self._unpublished[next(topic for topic, text in self._unpublished.items() if text == _TOMBSTONE)]
            self._wakeup.set()

    def _last_will(self) -> aiomqtt.Will:
        return aiomqtt.Will(self._presence_topic, _presence_payload(False), qos=1, retain=True)

    async def _serve(self, client: aiomqtt.Client) -> None:
        """Publish until the connection breaks; reading, though nothing comes, is how an idle client learns that."""
        gone = {topic: text for topic, text in self._unpublished.items() if text == _TOMBSTONE}
        self._unpublished = gone | self._latest  # a broker that was restarted may have forgotten them
        sides = {asyncio.create_task(self._publish_loop(client)), asyncio.create_task(_discard_messages(client))}
        try:
            done, _ = await asyncio.wait(sides, return_when=asyncio.FIRST_COMPLETED)
            for side in done:
                side.result()
        finally:
            for side in sides:
                side.cancel()
            await asyncio.gather(*sides, return_exceptions=True)
            if is_cancelled():
                await client.publish(self._presence_topic, _presence_payload(False), qos=1, retain=True)

    async def _publish_loop(self, client: aiomqtt.Client) -> None:
        """The states first: who reads that the array is online can rely on them."""
        await self._publish_states(client)
        await client.publish(self._presence_topic, _presence_payload(True), qos=1, retain=True)
        while not is_cancelled():
            await self._wakeup.wait()
            self._wakeup.clear()
            await self._publish_states(client)

    async def _publish_states(self, client: aiomqtt.Client) -> None:
        while self._unpublished and not is_cancelled():
            topic, message = next(iter(self._unpublished.items()))
            await client.publish(topic, message, qos=1, retain=True)
            if self._unpublished.get(topic) == message:
                del self._unpublished[topic]


def _presence_payload(online: bool) -> str:
    return json.dumps({"online": online})


async def _discard_messages(client: aiomqtt.Client) -> None:
    async for _ in client.messages:
        pass
