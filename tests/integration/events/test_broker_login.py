"""Array and shim against mosquitto with passwords and TLS: login, last will, and logging of a rejected login."""

import asyncio
import json
import ssl
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

import aiomqtt
import pytest

from target.testing.harness.processes import ChildProcess, free_port
from target.testing.harness.waiting import wait_until
from tests.support.array_process import running_array
from tests.support.broker import installed_mosquitto
from tests.support.link_certificates import Authority
from tests.support.shims import plain_array, shim

SECRET = "correct horse battery"
ARRAY = "pairvol/30095/presence"
SHIM = "pairvol/shim/node/presence"


@dataclass
class SecuredBroker:
    """A mosquitto broker that requires TLS and a password.

    ``directory`` holds ``ca.pem``, and ``secret`` with the password of the user ``pairvol``.
    """

    directory: Path
    port: int
    process: ChildProcess | None = None

    async def start(self) -> None:
        mosquitto = installed_mosquitto()
        assert mosquitto is not None
        self.process = await ChildProcess.start(
            "broker", [mosquitto, "-c", str(self.directory / "mosquitto.conf")], self.directory
        )
        await self.process.until_listening(self.port, deadline=20)

    async def kill(self) -> None:
        assert self.process is not None
        await self.process.kill()

    @property
    def log(self) -> str:
        return (self.directory / "broker.log").read_text()

    @property
    def url(self) -> str:
        return f"mqtts://pairvol@127.0.0.1:{self.port}"

    @property
    def options(self) -> list[str]:
        files = ("--broker-password-file", str(self.directory / "secret"), "--broker-ca-file")
        return ["--broker", self.url, *files, str(self.directory / "ca.pem")]

    @asynccontextmanager
    async def watching(self, topic: str) -> AsyncIterator[Presence]:
        context = ssl.create_default_context(cafile=self.directory / "ca.pem")
        login = {"username": "pairvol", "password": SECRET, "tls_context": context}
        async with asyncio.timeout(60), aiomqtt.Client("127.0.0.1", self.port, **login) as client:  # type: ignore[arg-type]
            await client.subscribe(topic, qos=1)
            yield Presence(client)


@dataclass
class Presence:
    client: aiomqtt.Client

    async def until(self, *, online: bool) -> None:
        async for message in self.client.messages:
            assert isinstance(message.payload, bytes)
            if json.loads(message.payload)["online"] is online:
                return


@pytest.fixture
async def broker(tmp_path: Path, require_tool: Callable[[str], str]) -> AsyncIterator[SecuredBroker]:
    directory = tmp_path / "broker"
    directory.mkdir(mode=0o700)
    Authority(directory, "ca").issue("own", IPv4Address("127.0.0.1"))
    (directory / "secret").write_text(SECRET + "\n")
    (directory / "secret").chmod(0o600)
    passwords = require_tool("mosquitto_passwd")
    subprocess.run(
        [passwords, "-b", "-c", str(directory / "users"), "pairvol", SECRET], check=True, capture_output=True
    )
    port = free_port()
    (directory / "mosquitto.conf").write_text(
        f"user root\nlistener {port} 127.0.0.1\nallow_anonymous false\npassword_file {directory / 'users'}\n"
        f"cafile {directory / 'ca.pem'}\ncertfile {directory / 'own.pem'}\nkeyfile {directory / 'own.key'}\n"
    )
    guarded = SecuredBroker(directory, port)
    await guarded.start()
    yield guarded
    await guarded.kill()


def site(directory: Path, broker: SecuredBroker, **changes: str) -> str:
    """Write an array configuration that uses ``broker`` and return its path. Its file names are relative to it."""
    events = {"broker": broker.url, "password_file": "broker/secret", "ca_file": "broker/ca.pem"} | changes
    text = '[array]\nserial = "30095"\nportals = ["127.0.0.1:0"]\n[[volumes]]\nname = "v"\nsize = "1MiB"\n[events]\n'
    text += "".join(f'{key} = "{value}"\n' for key, value in events.items())
    config = directory / "site.toml"
    config.write_text(text)
    return str(config)


async def test_array_goes_offline_on_the_broker_after_sigterm_and_sigkill(
    broker: SecuredBroker, tmp_path: Path
) -> None:
    async with broker.watching(ARRAY) as presence:
        async with running_array(tmp_path, "--config", site(tmp_path, broker), name="first") as first:
            await presence.until(online=True)
            await first.process.kill()
            await presence.until(online=False)
        async with running_array(tmp_path, "--config", site(tmp_path, broker), name="second") as second:
            await presence.until(online=True)
        await presence.until(online=False)  # SIGTERM
        assert SECRET not in first.log + second.log


async def test_shim_logs_in_to_the_broker(broker: SecuredBroker, tmp_path: Path) -> None:
    async with broker.watching(SHIM) as presence, plain_array(tmp_path) as array:
        async with shim(tmp_path, array, *broker.options, name="node") as running:
            await presence.until(online=True)
        await presence.until(online=False)
        assert SECRET not in running.log


async def test_array_reconnects_after_a_broker_restart(broker: SecuredBroker, tmp_path: Path) -> None:
    async with running_array(tmp_path, "--config", site(tmp_path, broker)) as array:
        await wait_until(lambda: "connected to the MQTT broker" in array.log, within=20)
        await broker.kill()
        await wait_until(lambda: "cannot be reached" in array.log, within=20)
        await array.assert_serving()
        await broker.start()
        async with broker.watching(ARRAY) as presence:
            await presence.until(online=True)


@pytest.mark.parametrize("side", ["array", "shim"])
async def test_rejected_broker_login_is_logged_once_and_service_continues(
    side: str, broker: SecuredBroker, tmp_path: Path
) -> None:
    (broker.directory / "secret").write_text("wrong " + SECRET)
    refused = f"the MQTT broker at 127.0.0.1:{broker.port} rejected the login"

    async def check(log: Path) -> None:
        await wait_until(lambda: refused in log.read_text(), within=20, what="the refusal")
        await wait_until(lambda: broker.log.count("not authorised") >= 3, within=20, what="further attempts")
        assert log.read_text().count("MQTT") == 1 and SECRET not in log.read_text()

    if side == "array":
        async with running_array(tmp_path, "--config", site(tmp_path, broker)) as array:
            await check(array.process.log)
            await array.assert_serving()
    else:
        async with plain_array(tmp_path) as port, shim(tmp_path, port, *broker.options) as running:
            await check(running.process.log)
            await (await running.host()).logout()


async def test_untrusted_broker_certificate_is_rejected(broker: SecuredBroker, tmp_path: Path) -> None:
    Authority(broker.directory, "other")
    async with running_array(tmp_path, "--config", site(tmp_path, broker, ca_file="broker/other.pem")) as array:
        await wait_until(lambda: "certificate verify failed" in array.log, within=20)
        await array.assert_serving()
