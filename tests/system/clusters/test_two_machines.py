"""Reboots and lack of memory, if each node runs its own array. The nodes have Debian 12, and so Pacemaker 2.1."""

import re
import time

import pytest

from tests.support.clusters.machines import Machines, assert_clean_shutdowns, corosync_cut, shut_down
from tests.support.clusters.service import FAILED_START, MAX_PAUSE_SECONDS, read_journal, wait_until_logged

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

PACKAGES = ("pacemaker", "pacemaker-cli-utils", "resource-agents", "psmisc", "crmsh")
REBOOTS = "Reboots and memory on two machines"


@pytest.fixture
def set_up_machines(monkeypatch):
    def set_up(network, directory):
        monkeypatch.setenv("PAIRVOL_DEBIAN_SUITE", "bookworm")
        machines = Machines(network, directory, PACKAGES)
        machines.set_up()
        return machines

    return set_up


@pytest.mark.covers("Two machines", "Set up the storage", "Set up the cluster")
def test_power_cut_of_the_owner_restarts_the_service_once(machines):
    with machines.service.surviving(restarts=1) as (owner, standby):
        owner.power_off()
        machines.service.keep_writing(standby)
        owner.power_on()


def test_return_of_the_heartbeat_during_a_challenge_restarts_nothing(machines):
    with machines.service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby), corosync_cut(owner):
        wait_until_logged(standby, "challenging its owner")


@pytest.mark.covers(REBOOTS)
def test_reboot_of_the_standby_restarts_nothing(machines):
    began = time.time()
    with machines.service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (_, standby):
        shut_down(standby)
        standby.power_on()
    assert_clean_shutdowns(standby, began)


@pytest.mark.covers(REBOOTS)
def test_reboot_of_the_owner_restarts_the_service_once(machines):
    began = time.time()
    with machines.service.surviving(restarts=1) as (owner, standby):
        shut_down(owner)
        machines.service.keep_writing(standby)
        owner.power_on()
    assert_clean_shutdowns(owner, began)


@pytest.mark.covers(REBOOTS)
def test_service_starts_after_a_shutdown_of_both_at_once(machines):
    began = time.time()
    with machines.service.surviving(restarts=1):
        machines.for_each(shut_down)
        machines.power_on()
    for node in machines.nodes:
        assert_clean_shutdowns(node, began)


@pytest.mark.covers(REBOOTS)
def test_service_starts_on_the_machine_that_stopped_last(machines):
    """The machine with the stale replicas runs alone first, and must shut down without ever having had its disk."""
    began = time.time()
    with machines.service.surviving(restarts=1) as (owner, standby):
        shut_down(standby)
        machines.service.keep_writing(owner)
        shut_down(owner)

        standby.power_on()
        wait_until_logged(standby, FAILED_START)
        shut_down(standby)
        owner.power_on()
        machines.service.keep_writing(owner)
        standby.power_on()
    for node in machines.nodes:
        assert_clean_shutdowns(node, began)


@pytest.mark.covers(REBOOTS)
def test_lack_of_memory_restarts_nothing(machines):
    """Leave the owner 200 MB for caches and buffers, and write four times as much through them."""
    began = time.time()
    with machines.service.surviving(restarts=0) as (owner, _):
        commands = """
            mkdir -p /run/ballast
            mount -t ramfs none /run/ballast
            head -c $(($(grep MemAvailable /proc/meminfo | tr -cd 0-9) - 200000))K /dev/zero >/run/ballast/file
            seq 4 | xargs -P4 -I% sh -c 'yes | head -c 200M >/srv/shop/bulk%'
            sync
            umount /run/ballast
            rm /srv/shop/bulk?
        """
        owner.run(commands, timeout=600)
        assert not re.findall("Out of memory.*|link to .* is down.*", read_journal(owner, began))
