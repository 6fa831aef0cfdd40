"""The failover of 256 active/active pairs, with an etcd that uses TLS and a password.

To print the time, run ``scripts/test --system -s tests/integration/replication/failover/test_many_pairs.py``.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.witness.store import WitnessEndpoint
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec, section
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.link_certificates import Authority
from tests.support.operated_array import BLOCK, until_protected
from tests.support.witness_process import EtcdProcess
from tests.support.witnesses import enable_authentication

LUNS = range(256)
CREATED_TOGETHER = 8
PASSWORD = "password of the test"
DEADLINE_SECONDS = 15.0
"""An idle machine needs less than 5 s. The margin is for tests that run in parallel."""


@pytest.fixture
async def arrays(tmp_path: Path, require_tool: Callable[[str], str]) -> AsyncIterator[HandWrittenSites]:
    require_tool("etcd")
    files = Authority(tmp_path).issue("etcd", IPv4Address("127.0.0.1"))
    password_file = tmp_path / "password"
    password_file.touch(0o600)
    password_file.write_text(PASSWORD)
    options = f"--cert-file={files.certificate}", f"--key-file={files.private_key}"
    async with EtcdProcess(tmp_path, *options, tls=True) as etcd:
        endpoint = WitnessEndpoint("127.0.0.1", etcd.port, tls=True)
        await enable_authentication(endpoint, ssl.create_default_context(cafile=files.ca), PASSWORD)
        arrays = HandWrittenSites(tmp_path, [PairSpec(f"data{lun}", size="1MiB", active_active=True) for lun in LUNS])
        witness = section(
            "[witness]", endpoints=[endpoint.url], ca_file=files.ca, user="pairvol", password_file=password_file
        )
        for array in (arrays.a, arrays.b):
            array.config.write_text(array.config.read_text() + witness)
        try:
            yield await arrays.start()
        finally:
            await arrays.stop()


async def until_written(array: ArrayUnderTest, lun: int) -> None:
    async def is_written() -> bool:
        return (await array.write(lun, 0, b"b" * BLOCK)).status == ScsiStatus.GOOD

    await wait_until(is_written, within=60, interval=0.1, what=f"a write to LUN {lun}")


async def test_256_pairs_accept_writes_soon_after_the_p_vol_array_is_killed(arrays: HandWrittenSites) -> None:
    for first in LUNS[::CREATED_TOGETHER]:
        luns = range(first, first + CREATED_TOGETHER)
        await asyncio.gather(*(arrays.a.control(lun, PairOut.CREATE, PairOption.NO_COPY) for lun in luns))
    for lun in LUNS:
        await until_protected(lun, arrays.b)

    clock = asyncio.get_running_loop().time
    killed_at = clock()
    await arrays.a.kill()
    await asyncio.gather(*(until_written(arrays.b, lun) for lun in LUNS))
    seconds = clock() - killed_at
    print(f"\n{len(LUNS)} pairs accepted a write at the surviving array {seconds:.1f} s after kill -9")
    assert seconds < DEADLINE_SECONDS
