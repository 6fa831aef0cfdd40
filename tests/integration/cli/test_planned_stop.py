"""The signals of ``pairvol serve``, and its messages to systemd, while a stop waits for a resync."""

import asyncio
import signal
import socket
from pathlib import Path

import pytest

from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.support.operated_array import BLOCK
from tests.support.quorum_sites import quorum_sites, send
from tests.support.shims import GOOD

DATA_LUN = 1


@pytest.mark.slow
@pytest.mark.parametrize("second_signal", [None, signal.SIGTERM, signal.SIGINT])
async def test_stop_extends_its_timeout_until_the_handover_or_a_second_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, second_signal: signal.Signals | None
) -> None:
    async with quorum_sites(tmp_path) as lab:
        berlin = lab.sites.berlin
        await lab.run("volume add data 8M --active-passive --auto-failover")
        host = await lab.add_host("node1", "berlin", "--volume quorum data")
        await lab.sites.paris.stop()
        await berlin.stop()

        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.bind("")
            systemd.setblocking(False)
            with monkeypatch.context() as patch:
                patch.setenv("NOTIFY_SOCKET", "@" + systemd.getsockname()[1:].decode())
                await berlin.start()

            # The resync of these writes would take two minutes.
            session = await host.log_in(berlin)
            for block in range(0, 16384, 128):
                assert await send(session, write_cdb(block, 128), b"x" * 128 * BLOCK, DATA_LUN) == GOOD
            await lab.run("pair throttle data 64K")
            await lab.sites.paris.start()
            log_start = len(berlin.log)
            berlin.process.send_signal(signal.SIGTERM)

            # The second report comes later than the time after which a repeated signal could force the exit.
            async with asyncio.timeout(TIMEOUT_SECONDS):
                messages = [await asyncio.get_running_loop().sock_recv(systemd, 999) for _ in range(4)]
            assert messages[:2] == [b"READY=1", b"STOPPING=1"]
            assert messages[3].startswith(b"STATUS=waiting for the resync of")
            assert b"\nEXTEND_TIMEOUT_USEC=" in messages[3]

            if second_signal:
                berlin.process.send_signal(second_signal)
            else:
                await lab.sites.cli("berlin", "pair", "throttle", "data", "unlimited")
            await wait_until(lambda: not berlin.running, within=TIMEOUT_SECONDS)

        assert berlin.process.exit_status == 0
        assert "failed a test write" not in berlin.log
        assert ("hosts have no service" in berlin.log[log_start:]) == (second_signal is not None)
        status = await send(await host.log_in(lab.sites.paris), write_cdb(0, 1), bytes(BLOCK), DATA_LUN)
        assert (status == GOOD) == (second_signal is None)
