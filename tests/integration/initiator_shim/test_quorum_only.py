"""A shim with ``--quorum-only`` relays the quorum disks, and its host logs in directly for the other volumes."""

import pytest

from initiator_shim.initiator.logical_units import report_luns
from storage_model.protocol.paced_reserve import PACED_RESERVE_6
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RESERVE_6, TEST_UNIT_READY, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.support.operated_array import BLOCK
from tests.support.quorum_sites import QUORUM_LUN, quorum_sites, send
from tests.support.shims import GOOD, RESERVATION_CONFLICT

pytestmark = pytest.mark.sample("none")

DATA_LUN = 1


@pytest.fixture
async def lab(tmp_path):
    async with quorum_sites(tmp_path, has_witness=True) as lab:
        await lab.run("volume add data 1M --group quorum")
        yield lab


async def list_luns(session):
    return list(await report_luns(session, TIMEOUT_SECONDS))


async def write(session):
    return await send(session, write_cdb(0), bytes(BLOCK), DATA_LUN)


async def test_relayed_session_follows_the_hosts_quorum_disks(lab):
    await lab.run("volume add second 16M --quorum --active-passive")
    host = await lab.add_host("node1", "berlin", "--group quorum", "--quorum-only")
    relayed = await host.log_in()
    direct = await host.log_in(lab.sites.berlin)
    assert await list_luns(relayed) == [QUORUM_LUN]

    await lab.run("host set node1 --volume second")
    await lab.run("volume add logs 1M --group quorum")
    await lab.run("volume add third 16M --quorum --active-passive")
    assert await list_luns(relayed) == [QUORUM_LUN, 2]
    assert await list_luns(direct) == [QUORUM_LUN, DATA_LUN, 2, 3]

    await lab.run("volume set second --active-active --force")
    assert await list_luns(relayed) == [QUORUM_LUN, 2]
    assert await send(relayed, RESERVE_6, lun=2) == GOOD


async def test_shim_without_the_option_relays_every_volume(lab):
    host = await lab.add_host("node1", "berlin", "--group quorum")
    assert await list_luns(await host.log_in()) == [QUORUM_LUN, DATA_LUN]


async def test_direct_session_neither_wins_nor_keeps_the_disk_and_the_loser_is_fenced_on_every_path(lab):
    arrays = lab.sites.berlin, lab.sites.paris
    owner = await lab.add_host("node1", "berlin", "--group quorum", "--quorum-only")
    rival = await lab.add_host("node2", "paris", "--group quorum", "--quorum-only")
    direct, far = [await owner.log_in(array) for array in arrays]
    rival_relayed = await rival.log_in()
    rival_paths = [await rival.log_in(array) for array in arrays]

    assert await send(direct, RESERVE_6) == RESERVATION_CONFLICT
    assert await send(await owner.log_in(), RESERVE_6) == GOOD
    assert await send(direct, RELEASE_6) == GOOD  # without effect
    assert await send(rival_relayed, RESERVE_6) == RESERVATION_CONFLICT
    assert await write(direct) == GOOD
    assert [await write(each) for each in rival_paths] == [RESERVATION_CONFLICT] * 2

    # A rescan on the owner is no reason for a warning.
    assert await send(await owner.log_in(lab.sites.berlin), TEST_UNIT_READY) == RESERVATION_CONFLICT
    assert "must register separately" not in lab.sites.berlin.log

    async def has_rival_won():
        for cdb in RESERVE_6, PACED_RESERVE_6:
            assert await send(direct, cdb) == RESERVATION_CONFLICT
        return await send(rival_relayed, RESERVE_6) == GOOD

    await owner.shim.stop()
    assert await write(direct) == GOOD
    await wait_until(has_rival_won, within=30, interval=0.5, what="the rival's win")
    assert [await write(each) for each in (direct, far)] == [RESERVATION_CONFLICT] * 2
    assert await write(rival_paths[1]) == GOOD
