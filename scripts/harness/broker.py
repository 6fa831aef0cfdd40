"""An MQTT broker as a child process: the embedded one (amqtt), or mosquitto."""

import os
import shutil
import sys
from enum import StrEnum
from pathlib import Path

from target.harness.processes import ChildProcess, free_port

_MOSQUITTO_PATH = os.pathsep.join((os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin"))


class BrokerKind(StrEnum):
    """The program that acts as the broker."""

    MOSQUITTO = "mosquitto"
    EMBEDDED = "embedded"


def installed_mosquitto() -> str | None:
    """Return the full path of mosquitto, which Debian installs in sbin, or None if it is not installed."""
    return shutil.which("mosquitto", path=_MOSQUITTO_PATH)


async def start_broker(
    directory: Path, deadline: float, kind: BrokerKind = BrokerKind.EMBEDDED
) -> tuple[ChildProcess, int]:
    """Start a broker on a free loopback port, and return it and the port.

    Raises ProcessFailed if it does not accept connections within ``deadline`` seconds.
    """
    port = free_port()
    if kind is BrokerKind.MOSQUITTO:
        configuration = directory / "mosquitto.conf"
        # As root, mosquitto would switch to the user mosquitto, which cannot access the private directory.
        user = "user root\n" if os.geteuid() == 0 else ""
        configuration.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\npersistence false\n{user}")
        command = [installed_mosquitto() or "mosquitto", "-c", str(configuration)]
    else:
        command = [sys.executable, "-m", "scripts.harness.embedded_broker", str(port)]
    broker = await ChildProcess.start("broker", command, directory)
    await broker.until_listening(port, deadline)
    return broker, port
