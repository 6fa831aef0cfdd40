"""The demo's heartbeats, with the real MQTT client."""

import pytest

from target.demo.heartbeat import HeartbeatNetwork
from target.testing.harness.waiting import wait_until


@pytest.mark.parametrize("is_cut", [True, False], ids=["cut", "stopped"])
async def test_peer_is_lost_only_while_its_heartbeats_are_missing(is_cut: bool) -> None:
    network = HeartbeatNetwork()
    async with network.connect("one") as one:
        await wait_until(lambda: one.has_lost_peer)  # its own heartbeats do not count
        async with network.connect("other") as other:
            await wait_until(lambda: not one.has_lost_peer)
            if is_cut:
                network.is_cut = True
            else:
                other.stop()
            await wait_until(lambda: one.has_lost_peer)
