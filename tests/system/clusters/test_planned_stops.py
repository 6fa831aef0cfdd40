"""Arrays that restart in turn, under Linux hosts with and without multipath.

The multipath host has the ALUA handler, so its processor is emulated, and its pauses include that slowness.
PAIRVOL_STOPS sets the number of stops.
"""

import asyncio
import os
import re
import statistics
from collections import Counter
from collections.abc import AsyncIterator

import pytest

from target.testing.harness.waiting import wait_until
from tests.system.clusters.quorum_cluster import (
    CLOSED_PATH_SECONDS,
    RECOVERY_SECONDS,
    EmptySites,
    Report,
    newest_node_files,
)
from tests.system.clusters.records import missing, parse_errors
from tests.system.clusters.sites import SITE_NAMES, SITES, address
from tests.system.linux.guest_files import guest_files
from tests.system.linux.guide_machines import HostMachine
from tests.system.linux.network import tap

pytestmark = pytest.mark.system

STOPS = int(os.environ.get("PAIRVOL_STOPS", "4"))
VOLUMES = [f"volume{number}" for number in range(20)]
REDUCE_UDEV_RULES = """
    ls -d /usr/lib/udev/rules.d/* | grep -vE -- '-(dm|dm-mpath|dm-notify|multipath|persistent-storage).rules' | xargs rm
    udevadm control --reload
"""
"""With all rules, the emulated processor would need minutes for the events of these volumes."""
GUEST_SCRIPTS = "$PAIRVOL_ROOT/tests/system/clusters/guest"


@pytest.fixture
async def sites(require_root: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[EmptySites]:
    started = await EmptySites.start(tmp_path_factory.mktemp("stops"))
    try:
        await started.network.run("ip", "tuntap", "add", "dev", tap(3), "mode", "tap")
        await started.network.run("ip", "link", "set", tap(3), "master", "san-a", "up")
        yield started
    finally:
        await started.stop()


async def run(host: HostMachine, command: str) -> str:
    status, output = await host.run(command)
    assert status == 0, output
    return output


async def start_multipath_host(sites: EmptySites) -> HostMachine:
    """Write to ten volumes of each mode."""
    for number, name in enumerate(VOLUMES):
        mode = ["--active-passive", "--auto-failover"] if number % 2 else ["--active-active"]
        await sites.cli(0, "volume", "add", name, "4M", *mode)

    initiator = "iqn.1993-08.org.debian:multipath"
    host = await sites.boot_host(1, "multipath", sites.cleanup.enter_context(newest_node_files(in_qemu=True)))
    await host.start(initiator)
    await run(host, REDUCE_UDEV_RULES)
    await run(host, "dmesg --console-off")

    # The setup can take longer than a guest's command may.
    (host.share / "setup.sh").write_text(await sites.cli(0, "host", "add", initiator, "--volume", *VOLUMES, "--script"))
    await run(host, "touch /share/setup.log; { sh /share/setup.sh; echo status $?; } &>/share/setup.log &")
    log = host.share / "setup.log"
    await wait_until(lambda: "status" in log.read_text(), within=2 * RECOVERY_SECONDS, interval=1, what="the setup")
    assert log.read_text().endswith("status 0\n"), log.read_text()
    assert (await run(host, "multipath -ll")).count("hwhandler='1 alua'") == len(VOLUMES)

    await run(host, "udevadm settle; udevadm control --stop-exec-queue")  # each change of a path is an event
    writer = f"python3 {GUEST_SCRIPTS}/verify_writes.py /share/log /dev/pairvol/*"
    await run(host, f"touch /share/log; {writer} &>/dev/null &")
    return host


async def start_plain_host(sites: EmptySites, number: int, session_count: int) -> HostMachine:
    """Write to ext4 on the first site's path to an active/active volume."""
    name = f"plain{session_count}"
    initiator = f"iqn.1993-08.org.debian:{name}"
    await sites.cli(0, "volume", "add", name, "64M", "--active-active")
    await sites.cli(0, "host", "add", initiator, "--volume", name, "--no-chap")

    host = await sites.boot_host(number, name, sites.cleanup.enter_context(guest_files()), uses_seccomp=True)
    await host.start(initiator)
    for site in SITES[:session_count]:
        await run(host, f"iscsiadm -m discovery -t st -p {address(site)}")
        await run(host, f"iscsiadm -m node -p {address(site)} --login")
    await run(
        host,
        f"""until disk=$(ls /dev/disk/by-path/ip-{address(0)}:*); do sleep 1; done
        mkfs.ext4 -q $disk && mount $disk /mnt || exit
        python3 {GUEST_SCRIPTS}/records.py /mnt/records /share/acknowledged &>/dev/null &""",
    )
    await host.until_next_record()
    return host


async def until_all_written(host: HostMachine, rounds: int, since: int) -> list[float]:
    """Wait for ``rounds`` of writes to each volume after the log's offset ``since``, and return their pauses."""
    log = host.share / "log"

    def read_pauses() -> list[tuple[str, str]]:
        assert not parse_errors(log.read_text())
        return re.findall(r"^(/\S+) (\S+)\n", log.read_text()[since:], re.MULTILINE)

    earlier = Counter(device for device, _ in read_pauses())

    def has_written() -> bool:
        counts = Counter(device for device, _ in read_pauses()) - earlier
        return len(counts) == len(VOLUMES) and min(counts.values()) >= rounds

    await wait_until(has_written, within=RECOVERY_SECONDS, interval=1, what="writes to all volumes")
    return [float(seconds) for _, seconds in read_pauses()]


async def test_multipath_host_moves_and_the_others_get_no_error(sites: EmptySites, record_property: Report) -> None:
    multipath_host = await start_multipath_host(sites)
    plain_hosts = await asyncio.gather(start_plain_host(sites, 2, 1), start_plain_host(sites, 3, 2))
    await sites.until_whole()
    await until_all_written(multipath_host, rounds=5, since=0)

    since = (multipath_host.share / "log").stat().st_size
    record_property("longest pause without a stop", max(await until_all_written(multipath_host, 5, since)))

    longest_pauses = []
    for number in range(STOPS):
        for host in (multipath_host, *plain_hosts):
            await run(host, "true")  # a guest's script ends after ten minutes without a command

        site = number % 2
        since = (multipath_host.share / "log").stat().st_size
        await sites.stop_array(site)
        await until_all_written(multipath_host, rounds=1, since=since)
        await sites.start_array(site)

        longest_pauses.append(max(await until_all_written(multipath_host, rounds=1, since=since)))
        print(f"stop {number + 1} of {STOPS}, at {SITE_NAMES[site]}: longest pause {longest_pauses[-1]} s")
    record_property("longest pause, for each stop", longest_pauses)

    for host in plain_hosts:
        await host.until_next_record()
        assert not missing(host.acknowledged(), await run(host, "dd if=/mnt/records bs=1M iflag=direct status=none"))

    # The emulated host sometimes needs longer to check all its paths than a stop waits for that.
    assert statistics.median(longest_pauses) < CLOSED_PATH_SECONDS
