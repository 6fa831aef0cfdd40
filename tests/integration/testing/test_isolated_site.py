"""``Site.isolate()``: a site that runs, but reaches neither its peer nor the witness."""

from contextlib import closing

import pytest
from aiohttp import test_utils, web

from pairvol.testing import ScsiStatus, UserError
from storage_model.protocol.pair_status import HostService, StatusFlag
from target.testing.http_sites import SiteResources

pytestmark = pytest.mark.sample("none")

OLD, NEW = b"o" * 512, b"n" * 512


def has_link(site):
    return StatusFlag.LINK_UP in site.status().flags


@pytest.mark.slow
@pytest.mark.parametrize("names", ["ab", "ba"])
def test_isolated_site_loses_and_completes_no_write(active_active_pair, names):
    pair = active_active_pair
    isolated, other = (getattr(pair, name) for name in names)
    cut_off = isolated.device()

    isolated.isolate()
    write = cut_off.submit("WRITE(10)", lba=0, write=OLD)

    assert pair.wait_for_failover() is other
    other.device().write(0, NEW)
    assert isolated.status().host_service is HostService.HELD
    assert not (write.done() and write.result().is_good)

    isolated.reconnect()
    pair.wait_until_protected()
    # A write that the array has held may still execute, but then at both sites.
    assert isolated.device().read(0) == other.device().read(0) == (OLD if write.result().is_good else NEW)


def test_short_isolation_ends_no_connection(active_active_pair):
    pair = active_active_pair
    epoch, connection = pair.a.status().epoch, pair.a.peer.rpc
    disk = pair.a.device()

    pair.a.isolate()
    write = disk.submit("WRITE(10)", lba=0, write=NEW)
    for wait in pair.wait_until_mirrored, pair.wait_until_protected, pair.wait_for_failover:
        with pytest.raises(TimeoutError, match="site a is isolated"):
            wait(timeout=0.02)
    assert not write.done()
    pair.a.reconnect()

    assert write.result().is_good
    assert (pair.a.status().epoch, pair.a.peer.rpc) == (epoch, connection)


async def test_http_requests_isolate_reconnect_and_stop_a_site(active_active_pair):
    with closing(SiteResources(active_active_pair)) as resources:
        application = web.Application()
        application.add_routes(resources.list_routes())
        async with test_utils.TestClient(test_utils.TestServer(application)) as client:
            for action, state in ("isolate", (True, True)), ("reconnect", (False, True)), ("stop", (False, False)):
                assert (await client.post(f"/sites/b/{action}")).status == 204
                assert (active_active_pair.b.is_isolated, active_active_pair.b.is_running) == state


@pytest.mark.slow
def test_isolation_outlasts_a_restart_and_the_repair_of_the_link(active_active_pair):
    pair = active_active_pair
    pair.a.isolate()
    pair.a.kill()
    assert has_link(pair.b), "the closed connection has reached the peer"

    pair.a.restart()
    pair.link.cut()
    pair.link.restore()
    pair.witness.stop()
    pair.witness.start()
    assert pair.wait_for_failover() is pair.b
    assert not has_link(pair.a) and not pair.a.peer.is_witness_responding

    pair.link.cut()
    pair.a.reconnect()
    pair.wait_until(lambda: pair.a.peer.is_witness_responding)
    assert not has_link(pair.a)

    pair.link.restore()
    pair.wait_until_protected()


@pytest.mark.slow
def test_two_isolated_sites_wait_until_one_reaches_the_witness(active_active_pair):
    pair = active_active_pair
    pair.a.isolate()
    pair.b.isolate()
    pair.wait_until(lambda: not has_link(pair.a) and not has_link(pair.b))
    with pytest.raises(TimeoutError, match="site a is isolated; site b is isolated"):
        pair.wait_for_failover(timeout=0.5)

    pair.b.reconnect()
    assert pair.wait_for_failover() is pair.b


@pytest.mark.slow
def test_standby_wins_the_quorum_disk_of_an_isolated_owner(array_pair_factory):
    pair = array_pair_factory(witness=True)
    pair.a.host().reserve()
    pair.wait_until_protected()

    pair.a.isolate()
    pair.wait_until_armed()
    assert pair.wait_for_failover() is pair.b
    pair.b.host().reserve()
    assert pair.owner_site is pair.b

    pair.a.reconnect()
    pair.wait_until_protected()
    assert pair.a.host(lun=1).send("WRITE(10)", write=OLD).status == ScsiStatus.RESERVATION_CONFLICT


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a", "b"])
def test_owner_continues_without_a_witness_whichever_site_is_isolated(array_pair, name):
    pair, isolated = array_pair, getattr(array_pair, name)
    pair.b.host().reserve()
    pair.wait_until_mirrored()

    isolated.isolate()
    assert pair.wait_for_failover() is pair.b
    pair.b.host(lun=1).write(0, NEW)

    isolated.reconnect()
    pair.wait_until_mirrored()
    assert pair.a.volume(1).read(0, 1) == NEW


@pytest.mark.slow
def test_witness_that_the_fixture_cannot_cut_is_refused(array_pair, witness_url):
    array_pair.a.pairvol("witness", "set", witness_url)
    with pytest.raises(UserError, match=f"cannot be isolated from the witness {witness_url}"):
        array_pair.a.isolate()
    assert not array_pair.a.is_isolated
