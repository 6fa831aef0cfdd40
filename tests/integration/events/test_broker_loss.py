"""The loss of the connection to the MQTT broker."""

import asyncio
import gc
import logging
import socket
from pathlib import Path

import aiomqtt
import pytest

from storage_model.options.broker import Broker
from storage_model.process.mqtt_connection import MqttConnection
from target.testing.harness.waiting import wait_until
from tests.support.broker import start_broker

pytestmark = pytest.mark.sample("none")


async def publish_while_the_connection_ends(client: aiomqtt.Client) -> None:
    connection = client._client.socket()
    assert isinstance(connection, socket.socket)
    connection.shutdown(socket.SHUT_RD)
    await asyncio.sleep(0)  # the next iteration of the loop runs this task, and then reads the end of the stream
    await client.publish("state", "new", qos=1, timeout=0.1)


async def test_loss_during_a_publish_logs_no_traceback(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    gc.collect()  # the futures of earlier tests
    caplog.clear()

    broker, port = await start_broker(tmp_path, 30)
    connection = MqttConnection(Broker("127.0.0.1", port), logging.getLogger("test"))
    running = asyncio.create_task(
        connection.run(lambda: aiomqtt.Will("presence"), publish_while_the_connection_ends, keepalive=60)
    )
    try:
        await wait_until(lambda: "cannot be reached" in caplog.text, within=20)
    finally:
        running.cancel()
        await asyncio.wait([running])
        await broker.end()

    del running
    gc.collect()  # asyncio reports an unread exception when it frees the future
    assert [each.getMessage() for each in caplog.records if each.name == "asyncio"] == []
