"""The MQTT brokers of the tests: amqtt as a child process, and the location of mosquitto."""

import os
import shutil
import sys
from pathlib import Path

from target.testing.harness.processes import ChildProcess, free_port

_MOSQUITTO_PATH = os.pathsep.join((os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin"))


def installed_mosquitto() -> str | None:
    """Return the full path of mosquitto, which Debian installs in sbin, or None if it is not installed."""
    return shutil.which("mosquitto", path=_MOSQUITTO_PATH)


async def start_broker(directory: Path, deadline: float) -> tuple[ChildProcess, int]:
    """Start a broker on a free loopback port, and return it and the port.

    Raises ProcessFailed if it does not accept connections within ``deadline`` seconds.
    """
    port = free_port()
    command = [sys.executable, "-m", "tests.support.embedded_broker", str(port)]
    broker = await ChildProcess.start("broker", command, directory)
    await broker.until_listening(port, deadline)
    return broker, port
