"""The loss of the source's site during a resync, with a real ext4 file system on the pair."""

import json
from pathlib import Path

import pytest

from target.testing.harness.waiting import wait_until
from tests.system.linux.guest import Guest
from tests.system.linux.network import Network
from tests.system.linux.pair_in_network import DATA_PAIR, TARGETS, PairInNetwork, portal

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

_HOST = "iqn.2026-11.org.example:host"
_SITES = {"TARGET": TARGETS[0], "PORTAL": portal(0), "TARGET_B": TARGETS[1], "PORTAL_B": portal(1), "LUN": "1"}


async def test_takeover_during_a_resync_gives_a_clean_ext4(
    guest: Guest, network: Network, linux_directory: Path
) -> None:
    """site A lost during a resync: after the takeover, e2fsck only replays the journal, and all files are correct"""
    pair = PairInNetwork(network, linux_directory / "resync")

    async def count_left() -> int:
        (status,) = json.loads(await pair.cli(0, "cci", "pairdisplay", DATA_PAIR, "--json"))
        return int(status["differing_bytes"])

    async def is_partly_copied() -> bool:
        return await count_left() <= dirty_bytes * 3 // 4

    try:
        await pair.start()
        await pair.cli(0, "cci", "paircreate", DATA_PAIR, "--wait")
        step = await guest.start("site_lost_in_resync.sh", _SITES)
        await step.announces("flushed")
        await pair.kill(1)
        await step.tell("left")
        await step.announces("changed")
        await pair.cli(0, "pair", "throttle", DATA_PAIR, "1MiB")
        dirty_bytes = await count_left()
        await pair.restart(1)
        await wait_until(is_partly_copied, within=60, what="the resync")
        await pair.kill(0)
        await pair.cli(1, "pair", "wait", DATA_PAIR, "suspended", "-t", "60")
        await pair.cli(1, "pair", "takeover", DATA_PAIR, "--force")
        await pair.reattach(1, _HOST)  # site B has missed its logout
        await step.tell("taken")
        await step.ended()
    finally:
        await pair.stop()
