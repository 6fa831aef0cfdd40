"""Failover of an active/active pair when a real disk fails under its P-VOL."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from storage_model.pair.states import Arbiter, PairRole
from storage_model.protocol.pair_status import StatusFlag
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import SYNCHRONIZE_CACHE
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK
from tests.support.witness_process import WitnessProcess
from tests.system.linux.failing_disk import FailingDisk, failing_disk

pytestmark = pytest.mark.suite("linux")

PAGE = 4096 // BLOCK


@pytest.fixture
def disk(tmp_path: Path, require_root: None, require_tool: Callable[[str], str]) -> Iterator[FailingDisk]:
    for tool in ("mount", "mkfs.ext2"):
        require_tool(tool)
    with failing_disk(tmp_path) as disk:
        yield disk


async def durably(array: ArrayUnderTest, page: int, text: bytes) -> None:
    """Write and flush a page, retrying both until they succeed."""

    async def kept() -> bool:
        written = await array.write(0, page * PAGE, text * (PAGE * BLOCK // len(text)))
        return written.status == 0 and (await array.execute(0, SYNCHRONIZE_CACHE)).status == 0

    await wait_until(kept, within=30, what=f"page {page} durable at array {array.site}")


async def test_p_vol_disk_failure_fails_over_with_all_flushed_data(tmp_path: Path, disk: FailingDisk) -> None:
    witness = WitnessProcess(tmp_path)
    await witness.start()
    arrays = HandWrittenSites(tmp_path, (PairSpec("data0", active_active=True),), witnesses=witness.urls)
    (tmp_path / "state-a").mkdir()
    (tmp_path / "state-a" / "data0.vol").symlink_to(disk.directory / "data0.vol")
    try:
        await arrays.start()
        await arrays.create()

        async def armed() -> bool:
            return (await arrays.b.status(0)).arbiter is Arbiter.WITNESS

        await wait_until(armed, within=20, what="an arbiter")
        await durably(arrays.a, 1, b"before")
        disk.fail()
        await durably(arrays.a, 2, b"at a")
        await durably(arrays.b, 3, b"at b")
        status = await arrays.b.status(0)
        assert status.role is PairRole.P_VOL and StatusFlag.LINK_UP in status.flags
        for array in (arrays.a, arrays.b):
            for page, text in ((1, b"before"), (2, b"at a"), (3, b"at b")):
                assert bytes((await array.read(0, page * PAGE)).data_in).startswith(text)
    finally:
        await arrays.stop()
        await witness.stop()
