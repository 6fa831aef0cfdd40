"""A short case of ``scripts/verify clusters``: ext4 on an active/active pair, with multipathd's defaults."""

from pathlib import Path

import pytest

from tests.system.clusters.cluster import KINDS, GuestCluster
from tests.system.clusters.faults import suffer
from tests.system.linux.guest_files import GuestFiles

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


async def test_both_hosts_survive_loss_of_the_p_vol_array(linux_files: GuestFiles, linux_directory: Path) -> None:
    """ext4 on an active/active pair at two sites, the P-VOL's array killed: both hosts continue, no record is lost"""
    directory = linux_directory / "active_active"
    directory.mkdir()
    cluster = await GuestCluster.start(KINDS["dm-multipath, defaults"], linux_files, directory)
    try:
        outcome = await suffer(cluster, "P-VOL's array killed")
    finally:
        await cluster.stop()
    assert outcome.after == {0, 1} and outcome.sound, outcome
