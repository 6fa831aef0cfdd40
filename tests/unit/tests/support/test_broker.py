"""Startup, retained messages, last wills and shutdown of the embedded MQTT broker."""

import asyncio
from pathlib import Path

import aiomqtt
import pytest

from target.emulator.faults.proxy import CutMode, LinkProxy
from tests.support.broker import start_broker

DEADLINE = 30.0


async def test_a_broker_keeps_presence_and_delivers_a_last_will(tmp_path: Path) -> None:
    broker, port = await start_broker(tmp_path, DEADLINE)
    cable = LinkProxy(("127.0.0.1", port))
    await cable.listen()
    try:
        async with asyncio.timeout(DEADLINE), aiomqtt.Client("127.0.0.1", port) as listener:
            will = aiomqtt.Will("host-10/presence", "gone", qos=1, retain=True)
            dying = aiomqtt.Client(*cable.address, will=will)
            await dying.__aenter__()
            await dying.publish("host-10/presence", "alive", qos=1, retain=True)
            await listener.subscribe("host-10/presence", qos=1)
            messages = aiter(listener.messages)
            assert (await anext(messages)).payload == b"alive"
            cable.cut(CutMode.RESET)
            assert (await anext(messages)).payload == b"gone"
            with pytest.raises(aiomqtt.MqttError):
                await anext(aiter(dying.messages))
            await dying.__aexit__(None, None, None)
    finally:
        await cable.close()
        await broker.end()
    assert not broker.running
