"""ext4 on an active/active pair, with multipathd's defaults."""

import pytest

from tests.system.linux.writers import Writer

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]


def test_both_hosts_survive_loss_of_the_p_vol_array(active_active_pair, linux_host) -> None:
    """ext4 on an active/active pair at two sites, the P-VOL's array killed: both hosts continue, no record is lost"""
    pair = active_active_pair
    hosts = [linux_host(name) for name in ("node1", "node2")]
    writers = [Writer(host, host.attach(*pair.urls)) for host in hosts]
    for writer in writers:
        writer.wait_for_record()

    pair.a.kill()

    for writer in writers:
        writer.wait_for_record()
        writer.check()
