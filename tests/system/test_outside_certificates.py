"""The CAs of etcd and of an MQTT broker may be a root or an intermediate, and need no keyUsage."""

import asyncio
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest

from storage_model.options.broker import parse_broker
from storage_model.process.mqtt_connection import _make_tls_context
from target.catalog.witness import WitnessSettings
from target.configuration.credentials import load_witness_credentials
from target.configuration.derivation import derive_witness
from target.testing.harness.processes import run_to_end

CERTIFICATES = """
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 2"
$new -subj /CN=root -keyout root.key -out root.crt
$new -subj /CN=intermediate -keyout intermediate.key -out intermediate.crt -CA root.crt -CAkey root.key
$new -subj /CN=server -keyout server.key -out server.crt -CA intermediate.crt -CAkey intermediate.key \\
    -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
cat intermediate.crt >>server.crt
$new -subj /CN=other -keyout other.key -out other.crt
"""
"""Each CA has the defaults of openssl, and so no keyUsage."""


def trust_for_etcd(ca: Path) -> ssl.SSLContext:
    return load_witness_credentials(derive_witness(WitnessSettings(("https://127.0.0.1:2379",), ca=ca.read_text())))[0]


def trust_for_mqtt(ca: Path) -> ssl.SSLContext:
    return _make_tls_context(parse_broker("mqtts://127.0.0.1", {"ca_file": str(ca)}, lambda key: key))


@pytest.mark.parametrize("trust", [trust_for_etcd, trust_for_mqtt])
async def test_root_or_intermediate_ca_is_accepted_despite_strict_defaults(
    trust: Callable[[Path], ssl.SSLContext],
    tmp_path: Path,
    require_tool: Callable[[str], str],
) -> None:
    require_tool("openssl")
    done = await run_to_end(["sh", "-ec", f"cd {tmp_path}{CERTIFICATES}"], 60)
    assert done.status == 0, done

    own = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")

    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=own) as server:

        async def connect(ca: str, name: str = "127.0.0.1") -> None:
            address = server.sockets[0].getsockname()
            _, writer = await asyncio.open_connection(*address, ssl=trust(tmp_path / ca), server_hostname=name)
            writer.transport.abort()

        await connect("root.crt")
        await connect("intermediate.crt")
        with pytest.raises(ssl.SSLCertVerificationError):
            await connect("other.crt")
        with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
            await connect("root.crt", "127.0.0.2")
