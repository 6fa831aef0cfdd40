"""Hosts at both sites of a stretched pair, with ext4 over multipathd's own settings: ``scripts/clusters`` in short."""

from pathlib import Path

import pytest

from tests.system.clusters.cluster import KINDS, Cluster
from tests.system.clusters.faults import suffer
from tests.system.linux.guest_files import GuestFiles

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


async def test_array_is_killed_under_both_hosts(linux_files: GuestFiles, linux_directory: Path) -> None:
    """two hosts at two sites, ext4 on a stretched pair; the P-VOL's array killed: both go on, no record is lost"""
    directory = linux_directory / "stretched"
    directory.mkdir()
    cluster = await Cluster.start(KINDS["dm-multipath, defaults"], linux_files, directory)
    try:
        outcome = await suffer(cluster, "P-VOL's array killed")
    finally:
        await cluster.stop()
    assert outcome.after == {0, 1} and outcome.sound, outcome
