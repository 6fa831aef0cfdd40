"""The witness's memory after arrays have disconnected."""

import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from target.replication.witness.etcd import Etcd
from target.replication.witness.store import WitnessEndpoint
from target.testing.harness.waiting import wait_until
from tests.support.witness_process import SecureWitnessProcess

CONNECTIONS = 60


@pytest.mark.slow
async def test_memory_of_closed_connections_is_returned(tmp_path):
    """Each leaves a reference cycle with 256 KiB, and an idle witness allocates too little to start a collection."""
    async with SecureWitnessProcess(tmp_path) as witness:

        def read_resident_bytes():
            return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{witness.pid}/status").read_text())[0]) << 10

        before = read_resident_bytes()
        async with AsyncExitStack() as stack:
            for _ in range(CONNECTIONS):
                client = Etcd([WitnessEndpoint("127.0.0.1", witness.port, tls=True)], witness.credentials)
                await (await stack.enter_async_context(client)).read("key")
            growth = read_resident_bytes() - before

        assert growth > CONNECTIONS << 17
        await wait_until(lambda: read_resident_bytes() - before < growth / 2, within=40, what="the memory to be freed")
