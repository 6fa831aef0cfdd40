"""The reaction of Linux to commands that another host aborts."""

import asyncio

import pytest

from pairvol.testing import start_array
from tests.system.linux.guest import Guest
from tests.system.linux.network import HOST_ADDRESS, Network

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


async def test_aborted_commands_are_retried_without_error_recovery(guest: Guest, network: Network) -> None:
    """another host's LUN reset and PREEMPT AND ABORT: Linux retries, and does not wait for its timeout"""
    with network.call(lambda: start_array("8MiB", address=HOST_ADDRESS)) as array:
        step = await guest.start("aborted_commands.sh", {"PORTAL": array.address, "TARGET": array.iqn})

        for _ in range(2):
            await step.announces("ready")
            held = array.hold(on="write", times=1)
            await step.tell("write")
            await asyncio.to_thread(held.wait, timeout=60)
            await step.tell("abort")
        await step.ended()

        writes = [each.status.name for each in array.commands if each.name.startswith("WRITE")]
        attempts = [status for status in writes if status != "CHECK_CONDITION"]  # without the unit attentions
        assert attempts == ["TASK_ABORTED", "GOOD", "TASK_ABORTED", "RESERVATION_CONFLICT"]
        assert not [each for each in array.requests if each.name == "ABORT TASK"]
