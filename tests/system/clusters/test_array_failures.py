"""The rows of "Failure scenarios" in ``pacemaker.md`` in which an array, the link or the witness fails."""

import re
import time

import pytest

from initiator_shim.resource_agent.ownership import RENEWAL_TIMEOUT_SECONDS
from tests.support.clusters.faults import heartbeat_cut, site_without_power
from tests.support.clusters.service import (
    CLOSED_PATH_SECONDS,
    LONG_FAULT_SECONDS,
    MAX_FREEZE_PAUSE_SECONDS,
    MAX_PAUSE_SECONDS,
    wait_until_stopped,
)

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

OPEN_ISCSI_LOGIN_SECONDS = 140
"""Longer than open-iscsi tries to log in by default."""
OTHER_SITE = "The other site or its array is lost, or the link is cut"
OWN_ARRAY = "Only the owner's array"


@pytest.mark.covers(OWN_ARRAY)
@pytest.mark.suite("failover")
def test_short_stop_of_the_owners_array_closes_no_path_that_is_in_use(service):
    with service.surviving(restarts=0, max_pause=CLOSED_PATH_SECONDS) as (owner, _):
        owner.site.stop()
        service.keep_writing(owner, CLOSED_PATH_SECONDS)
        owner.site.restart()


@pytest.mark.suite("failover")
def test_service_does_not_wait_for_multipathd_to_reinstate_its_path(service):
    """multipathd can fail the path to the primary on an old result, and then does not check it for 20 s."""
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, _):
        disk = f"$(basename $(realpath /dev/disk/by-path/ip-{owner.portal(owner.site)}-*-lun-1))"
        try:
            owner.run(f"multipathd fail path {disk}")  # which also ends its checks
            service.keep_writing(owner)
        finally:
            owner.run(f"multipathd reinstate path {disk}")


@pytest.mark.covers(OWN_ARRAY)
def test_owner_writes_through_the_other_array_while_its_own_is_dead(service):
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby):
        owner.site.kill()
        service.keep_writing(owner, LONG_FAULT_SECONDS)
        assert re.search(rf"{owner.name} +\w+ +owner", standby.site.pairvol("status", check=False).stdout)
        owner.site.restart()


@pytest.mark.covers(OWN_ARRAY)
def test_owner_writes_through_the_other_array_while_its_own_is_frozen(service):
    with service.surviving(restarts=0, max_pause=MAX_FREEZE_PAUSE_SECONDS) as (owner, _):
        owner.site.freeze()
        service.keep_writing(owner, LONG_FAULT_SECONDS)
        owner.site.thaw()


@pytest.mark.covers("The owner's array loses its storage network and the link, but reaches the witness")
def test_array_that_no_host_reaches_loses_the_tiebreak(service, sites):
    with service.surviving(restarts=0, max_pause=MAX_FREEZE_PAUSE_SECONDS) as (owner, standby):
        for node in owner, standby:
            node.cut(owner.site)
        sites.link.cut(silent=True)
        assert sites.wait_for_failover() is standby.site
        service.keep_writing(owner, LONG_FAULT_SECONDS)

        sites.link.restore()
        for node in owner, standby:
            node.restore()


@pytest.mark.parametrize("first", ["owner's", "standby's"])
def test_arrays_that_restart_in_turn_restart_nothing(service, first):
    """Stop the second array as soon as the first is ready again."""
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby):
        one, other = (owner.site, standby.site) if first == "owner's" else (standby.site, owner.site)
        one.stop()
        service.keep_writing(owner, 10)
        one.restart()
        other.stop()
        service.keep_writing(owner, RENEWAL_TIMEOUT_SECONDS + 5)
        other.restart()


@pytest.mark.covers(OTHER_SITE)
def test_frozen_array_of_the_standby_restarts_nothing(service):
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby):
        standby.site.freeze()
        service.keep_writing(owner, LONG_FAULT_SECONDS)
        standby.site.thaw()


@pytest.mark.covers(OTHER_SITE)
def test_loss_of_the_standbys_site_restarts_nothing(service):
    continuing = service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS)
    with continuing as (owner, standby), site_without_power(standby, owner):
        service.keep_writing(owner, LONG_FAULT_SECONDS)


@pytest.mark.covers(OTHER_SITE)
def test_cut_link_restarts_nothing(service, sites):
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, _):
        sites.link.cut(silent=True)
        service.keep_writing(owner, LONG_FAULT_SECONDS)
        sites.link.restore()


@pytest.mark.covers("The witness is lost")
def test_lost_witness_restarts_nothing(service, sites):
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, _):
        sites.witness.stop()
        service.keep_writing(owner, LONG_FAULT_SECONDS)
        sites.witness.start()


@pytest.mark.covers("The heartbeat is cut while the owner's array is down")
def test_standby_fences_an_owner_that_cannot_defend_the_disk(service):
    with service.surviving(restarts=1) as (owner, standby):
        owner.site.kill()
        service.keep_writing(owner, RENEWAL_TIMEOUT_SECONDS)
        with heartbeat_cut(owner, standby):
            service.keep_writing(standby)
            wait_until_stopped(owner)
        owner.site.restart()


@pytest.mark.covers("A node boots while an array is down")
def test_nodes_that_boot_while_an_array_is_down_log_in_when_it_returns(service):
    """One node lacks the sessions with its own site, and the other that with the other site."""
    with service.surviving(restarts=1) as (owner, standby):
        standby.site.stop()
        for node in standby, owner:
            node.power_off()
        for node in standby, owner:
            node.power_on()
        owner.run("true")
        booted = time.monotonic()

        service.keep_writing(owner)
        service.keep_writing(owner, booted + OPEN_ISCSI_LOGIN_SECONDS - time.monotonic())
        standby.site.restart()
        for node in standby, owner:
            node.wait_until("[ $(systemctl show --value --property=ActiveState pairvol-login) = inactive ]")
