"""The heartbeat network of the demo's hosts: MQTT, through a minimal broker in this process. [IO]

A lost heartbeat only makes a host challenge for the quorum disk; the arrays decide the winner.

The broker has just the packets that these clients send (MQTT 3.1.1, QoS 0, one topic). A complete one, such as amqtt,
would add eight dependencies, one of them pinned, to every installation of pairvol.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

import aiomqtt
from paho.mqtt.enums import MessageType

_TOPIC = "cluster/heartbeat"
_INTERVAL_SECONDS = 0.1
_MAX_MISSED_HEARTBEATS = 10
_MAX_PACKET_BYTES = 127
"""The longest body whose length fits in one byte (MQTT 3.1.1 §2.2.3)."""


class HostHeartbeat:
    """One host's heartbeats, and its failure detector for the other host."""

    def __init__(self, host: str, client: aiomqtt.Client) -> None:
        self._payload = host.encode()
        self._client = client
        self._is_stopped = False
        self._missed = 0

    @property
    def has_lost_peer(self) -> bool:
        """True after a second of silence. This counts intervals and not time, so a stalled machine loses no peer."""
        return self._missed >= _MAX_MISSED_HEARTBEATS

    def stop(self) -> None:
        self._is_stopped = True

    async def run(self) -> None:
        """Exchange heartbeats until :meth:`stop`. Raises MqttError."""
        while not self._is_stopped:
            await self._client.publish(_TOPIC, self._payload)
            await asyncio.sleep(_INTERVAL_SECONDS)

            self._missed += 1
            while len(self._client.messages):
                message = await anext(self._client.messages)
                if message.payload != self._payload:
                    self._missed = 0


class HeartbeatNetwork:
    """The broker. While it ``is_cut``, it drops all heartbeats."""

    def __init__(self) -> None:
        self.is_cut = False
        self._subscribers: set[asyncio.StreamWriter] = set()

    @asynccontextmanager
    async def connect(self, host: str) -> AsyncIterator[HostHeartbeat]:
        """Run the heartbeat of ``host`` for the duration of a block. The port is open only until it has connected."""
        with closing(await asyncio.start_server(self._serve_client, "127.0.0.1", 0)) as server:
            async with aiomqtt.Client(*server.sockets[0].getsockname()) as client:
                server.close()
                await client.subscribe(_TOPIC)

                heartbeat = HostHeartbeat(host, client)
                task = asyncio.create_task(heartbeat.run())
                try:
                    yield heartbeat
                finally:
                    heartbeat.stop()
                    await task

    async def _serve_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while True:
                header = await reader.readexactly(2)
                body_bytes = header[1]
                if body_bytes > _MAX_PACKET_BYTES:
                    break
                self._handle_packet(header, await reader.readexactly(body_bytes), writer)
        self._subscribers.discard(writer)

    def _handle_packet(self, header: bytes, body: bytes, client: asyncio.StreamWriter) -> None:
        """Acknowledge a request, or forward a heartbeat. A reply consists of its type, its length and its body."""
        packet_type = header[0] & 0xF0
        match packet_type:
            case MessageType.CONNECT:
                client.write(bytes((MessageType.CONNACK, 2, 0, 0)))
            case MessageType.SUBSCRIBE:
                self._subscribers.add(client)
                packet_id = body[:2]
                client.write(bytes((MessageType.SUBACK, 3, *packet_id, 0)))
            case MessageType.PINGREQ:
                client.write(bytes((MessageType.PINGRESP, 0)))
            case MessageType.PUBLISH if not self.is_cut:
                for subscriber in self._subscribers:
                    subscriber.write(header + body)
