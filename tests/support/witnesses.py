"""A fixture that runs a test with both the built-in witness and etcd, and the setup of etcd's users."""

import base64
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from target.replication.witness.etcd import Etcd
from target.replication.witness.member import Credentials
from target.replication.witness.store import StoreUnreachable, WitnessEndpoint
from target.testing.harness.waiting import wait_until
from tests.support.witness_process import EtcdProcess, WitnessProcess


@pytest.fixture(name="witness", params=["built-in", pytest.param("etcd", marks=pytest.mark.system)])
async def each_witness(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[WitnessProcess]:
    if request.param == "etcd":
        request.getfixturevalue("require_tool")("etcd")
    async with (EtcdProcess if request.param == "etcd" else WitnessProcess)(tmp_path) as witness:
        await witness.until_serving()
        yield witness


async def enable_authentication(endpoint: WitnessEndpoint, tls: ssl.SSLContext, password: str) -> None:
    """Make etcd require a login, and add the user ``pairvol`` with the permission that the documentation names."""
    key, end = (base64.b64encode(text).decode() for text in (b"pairvol/", b"pairvol0"))
    async with Etcd([endpoint], Credentials(tls)) as etcd:
        await wait_until(lambda: etcd.request("kv/range", {"key": key}), what="etcd", retry_on=(StoreUnreachable,))
        for name in ("root", "pairvol"):
            await etcd.request("auth/user/add", {"name": name, "password": password})
            await etcd.request("auth/role/add", {"name": name})
            await etcd.request("auth/user/grant", {"user": name, "role": name})
        permission = {"permType": "READWRITE", "key": key, "range_end": end}
        await etcd.request("auth/role/grant", {"name": "pairvol", "perm": permission})
        await etcd.request("auth/enable", {})
