"""The rows of "Failure scenarios" in ``pacemaker.md`` in which a node, its shim or the heartbeat fails."""

import re
import time

import pytest

from tests.support.clusters.faults import heartbeat_cut, queue_writes_and_freeze, site_without_power
from tests.support.clusters.service import (
    CLOSED_PATH_SECONDS,
    DATA,
    LONG_FAULT_SECONDS,
    LOST_CHALLENGE,
    MAX_PAUSE_SECONDS,
    assert_fenced,
    read_journal,
    wait_until_logged,
    wait_until_stopped,
)

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

LOSSY_SECONDS = 60
UNPAUSED_SECONDS = 2
"""Less than open-iscsi needs to log in again."""
IS_UNMOUNTED = "! grep /srv/shop /proc/mounts"


@pytest.mark.covers("The Corosync heartbeat is cut, or returns")
def test_standby_loses_its_challenge_while_the_heartbeat_is_cut(service):
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby), heartbeat_cut(owner, standby):
        wait_until_logged(standby, LOST_CHALLENGE)
        service.keep_writing(owner)


@pytest.mark.covers("The resource `challenge`")
def test_return_of_the_heartbeat_during_a_challenge_restarts_nothing(service):
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby), heartbeat_cut(owner, standby):
        wait_until_logged(standby, "challenging its owner")


def test_return_of_the_heartbeat_is_planned_safely_in_each_state(service):
    owner, standby = service.wait_for_owner()

    def plan(**start_statuses):
        starts = " ".join(f"-i {name}_start_0@{standby.name}={status}" for name, status in start_statuses.items())
        output = owner.run(f"crm_simulate --live-check --simulate {starts}").stdout
        return re.findall(r"Resource action: (\w+) +(start|stop) on (\w+)", output)

    for status in (0, 1):
        assert plan(challenge=status) == [("challenge", "stop", standby.name)]

    # If both nodes have the service, the one that keeps it must fence the other again before it mounts.
    actions = plan(challenge=0, quorum=0, files=0, server=0)
    assert [name for name, action, _ in actions if action == "start"] == ["quorum", "files", "server"]


def test_lossy_heartbeat_restarts_nothing(service):
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby):
        try:
            for node, other in (owner, standby), (standby, owner):
                node.run(f"""
                    tc qdisc add dev vec0 root handle 1: prio bands 4
                    tc qdisc add dev vec0 parent 1:4 netem delay 10ms loss 10%
                    tc filter add dev vec0 parent 1: protocol ip u32 match ip dst {other.address} flowid 1:4
                """)
            service.keep_writing(owner, LOSSY_SECONDS)
            assert re.search(r"netem.*\n.*dropped [1-9]", owner.run("tc -s qdisc show dev vec0").stdout)
        finally:
            for node in owner, standby:
                node.run("tc qdisc delete dev vec0 root")


@pytest.mark.covers("The owner dies, or")
def test_standby_takes_over_from_a_dead_owner(service):
    with service.surviving(restarts=1) as (owner, standby):
        owner.power_off()
        service.keep_writing(standby)
        owner.power_on()


@pytest.mark.covers("The owner dies, or", "A frozen former owner resumes")
def test_thawed_owner_is_fenced_when_it_rejoins(service):
    with service.surviving(restarts=range(1, 3)) as (owner, standby):  # Pacemaker may find the service on both nodes
        owner.freeze()
        service.keep_writing(standby)
        owner.thaw()


@pytest.mark.covers("A frozen former owner resumes")
def test_thawed_owner_without_a_heartbeat_stops_and_none_of_its_queued_writes_lands(service, sites):
    """The writes are in place, so that a late one would change the file even without a commit of the journal."""
    with service.surviving(restarts=1) as (owner, standby), heartbeat_cut(owner, standby):
        owner.run("dd if=/dev/zero of=/srv/shop/queued bs=64k count=16 conv=fsync")
        wait_until_logged(standby, LOST_CHALLENGE)
        queue_writes_and_freeze(owner, "/srv/shop/queued", DATA, sites.a, sites.b)
        service.keep_writing(standby)

        owner.thaw()
        assert_fenced(owner)
        wait_until_logged(owner, LOST_CHALLENGE)
        owner.run(f"! pgrep -x dd && {IS_UNMOUNTED}")
        assert_fenced(owner)
        standby.run("dd if=/srv/shop/queued bs=1M iflag=direct status=none | cmp -n 1M - /dev/zero")


@pytest.mark.covers("The owner's shim is killed or restarted")
def test_killed_or_restarted_shim_does_not_pause_the_service(service):
    with service.surviving(restarts=0, max_pause=UNPAUSED_SECONDS) as (owner, _):
        for command in "kill --signal=KILL", "restart":
            owner.run(f"systemctl {command} pairvol-shim")
            service.keep_writing(owner, CLOSED_PATH_SECONDS)


@pytest.mark.covers("The owner's shim stays down")
def test_owner_without_its_shim_continues_until_the_standby_challenges_it(service):
    with service.surviving(restarts=1) as (owner, standby):
        try:
            began = time.time()
            owner.run("systemctl kill --signal=KILL pairvol-shim; systemctl stop pairvol-shim")
            service.keep_writing(owner, LONG_FAULT_SECONDS)
            assert max(service.measure_since(began).outage_seconds, default=0) <= UNPAUSED_SECONDS
            assert "cannot renew the quorum disk" in read_journal(owner, began), "the renewal still waits"
            assert "cannot defend the quorum disk" in owner.site.pairvol("health", check=False).stdout

            with heartbeat_cut(owner, standby):
                service.keep_writing(standby)
                wait_until_stopped(owner)
        finally:
            owner.run("systemctl start pairvol-shim")


@pytest.mark.covers("The owner loses its paths to its own array, which keeps running", "Defence")
def test_owner_without_its_direct_session_gives_the_service_up(service):
    with service.surviving(restarts=1) as (owner, standby):
        session = f"iscsiadm -m node -p {owner.portal(owner.site)}"
        try:
            owner.run(f"{session} --logout")
            service.keep_writing(standby)
            owner.run(IS_UNMOUNTED)
        finally:
            owner.run(f"{session} --login")


@pytest.mark.covers("The owner's machine loses its network")
def test_owner_without_its_network_stops_before_it_returns(service, sites):
    with service.surviving(restarts=1) as (owner, standby):
        owner.cut(standby, sites.a, sites.b)
        service.keep_writing(standby)
        wait_until_stopped(owner)
        owner.restore()


@pytest.mark.covers("The owner's whole site is lost")
def test_loss_of_the_owners_site_restarts_the_service_once(service):
    with service.surviving(restarts=1) as (owner, standby), site_without_power(owner, standby):
        service.keep_writing(standby)
        service.assert_no_record_is_lost(standby)


def test_failover_does_not_wait_for_multipathd(service):
    """Stop the standby's multipathd, as if it were blocked on the silent site, until the service has started."""
    with service.surviving(restarts=1) as (owner, standby):
        began = time.time()
        standby.run("systemctl kill --signal=STOP multipathd")
        with site_without_power(owner, standby):
            try:
                service.keep_writing(standby)
                assert not re.search("multipathd .*; continuing", read_journal(standby, began)), "it has timed out"

                # The start also waits for this event, if the volume has a partition table.
                standby.run(f"timeout 3 udevadm trigger --settle --action=change {DATA}")
            finally:
                standby.run("systemctl kill --signal=CONT multipathd")


def test_service_leaves_an_isolated_site(service, sites):
    with service.surviving(restarts=1) as (owner, standby):
        owner.site.isolate()
        owner.cut(standby, standby.site)
        standby.cut(owner.site)
        assert sites.wait_for_failover() is standby.site
        service.keep_writing(standby)
        wait_until_stopped(owner)

        owner.site.reconnect()
        for node in owner, standby:
            node.restore()
