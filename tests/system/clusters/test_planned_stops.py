"""Arrays that restart in turn, under Linux hosts with and without multipath.

The multipath host has the ALUA handler, so its processor may be emulated, and its pauses include that slowness.
"""

import re
import statistics
import sys
from collections import Counter

import pytest

from tests.support.clusters.records import parse_errors
from tests.support.clusters.service import CLOSED_PATH_SECONDS, PROGRAMS, RECOVERY_SECONDS, Service, poll

pytestmark = [pytest.mark.system, pytest.mark.suite("alua")]

STOPS = 4
VOLUMES = [f"volume{number}" for number in range(20)]
REDUCE_UDEV_RULES = """
    ls -d /usr/lib/udev/rules.d/* | grep -vE -- '-(dm|dm-mpath|dm-notify|multipath|persistent-storage).rules' | xargs rm
    udevadm control --reload
"""
"""With all rules, an emulated processor would need minutes for the events of these volumes."""
CHECK_EVERY_FIVE_SECONDS = """
    mkdir -p /etc/multipath/conf.d
    printf 'defaults {\\n  max_polling_interval 5\\n}\\n' >/etc/multipath/conf.d/polling.conf
"""
"""multipath-tools 0.11.1 checks a failed path only every 20 s, and would miss the return of an array before the next
stop. Later versions check it every 5 s."""


def start_multipath_host(host, pair, log):
    """Write to ten volumes of each mode."""
    for number, name in enumerate(VOLUMES):
        mode = ["--active-passive", "--auto-failover"] if number % 2 else ["--active-active"]
        pair.a.pairvol("volume", "add", name, "4M", *mode)

    host.run(REDUCE_UDEV_RULES + CHECK_EVERY_FIVE_SECONDS)
    script = pair.a.pairvol("host", "add", host.initiator_name, "--volume", *VOLUMES, "--script").stdout
    host.run("sh", input=script, timeout=2 * RECOVERY_SECONDS)
    assert host.run("cat /sys/block/sd*/device/dh_state").stdout == "alua\n" * 2 * len(VOLUMES)

    host.run("udevadm settle; udevadm control --stop-exec-queue")  # each change of a path is an event
    log.touch()
    host.submit(f"{sys.executable} -IS {PROGRAMS}/verify_writes.py {log} /dev/pairvol/*")


def start_plain_host(host, sites, directory):
    """Write to ext4 on the first site's path to an active/active volume, with a session to each of the ``sites``."""
    sites[0].pairvol("volume", "add", host.name, "64M", "--active-active")
    sites[0].pairvol("host", "add", host.initiator_name, "--volume", host.name, "--no-chap")
    host.run("systemctl mask --now multipathd.service multipathd.socket")
    for portal in map(host.portal, sites):
        host.run(f"iscsiadm -m discovery -t st -p {portal}; iscsiadm -m node -p {portal} --login")

    disk = host.wait_until(f"ls /dev/disk/by-path/ip-{host.portal(sites[0])}-*").stdout.strip()
    service = Service([host], directory)
    service.install(host)
    host.run(f"mkfs.ext4 -q {disk}; mount --mkdir {disk} /srv/shop; systemctl start shop")
    service.keep_writing(host)
    return service


def wait_for_writes(log, rounds, since):
    """Wait for ``rounds`` of writes to each volume, and return the pauses after the log's offset ``since``."""

    def read_pauses():
        assert not parse_errors(log.read_text())
        return re.findall(r"^(/\S+) (\S+)\n", log.read_text()[since:], re.MULTILINE)

    earlier = Counter(device for device, _ in read_pauses())

    def has_written():
        counts = Counter(device for device, _ in read_pauses()) - earlier
        return len(counts) == len(VOLUMES) and min(counts.values()) >= rounds

    poll(has_written, "writes to all volumes")
    return [float(seconds) for _, seconds in read_pauses()]


def test_multipath_host_moves_and_the_others_get_no_error(active_active_pair, linux_host, tmp_path, record_property):
    pair = active_active_pair
    (directory := tmp_path / "logs").mkdir()
    log = directory / "multipath"
    start_multipath_host(linux_host("multipath", kernel="debian", shared=directory), pair, log)
    services = [
        start_plain_host(linux_host(name, shared=directory), sites, directory)
        for name, sites in {"single1": [pair.a], "double1": [pair.a, pair.b]}.items()
    ]
    pair.wait_until_protected(RECOVERY_SECONDS)
    wait_for_writes(log, rounds=5, since=0)

    longest_pauses = []
    for site in [pair.a, pair.b] * (STOPS // 2):
        since = log.stat().st_size
        site.stop()
        wait_for_writes(log, rounds=1, since=since)
        site.restart()
        longest_pauses.append(max(wait_for_writes(log, rounds=1, since=since)))
    record_property("planned stops: the longest pause of each", longest_pauses)

    for service in services:
        (host,) = service.nodes
        service.keep_writing(host)
        assert not parse_errors(service.read_log(host))
        service.assert_no_record_is_lost(host)

    # An emulated host sometimes needs longer to check all its paths than a stop waits for that.
    assert statistics.median(longest_pauses) < CLOSED_PATH_SECONDS
