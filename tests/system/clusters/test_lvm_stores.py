"""Two machines whose arrays keep a volume on LVM, thin or linear, under a host that commits records to XFS."""

import time
from contextlib import contextmanager

import pytest

from target.testing.linux.fetch import CLUSTER_PACKAGES
from tests.support.clusters.machines import SERVER_PACKAGES, Machines, add_disks
from tests.support.clusters.records import parse_errors, silence
from tests.support.clusters.service import wait_until_healthy
from tests.support.guide_hosts import run_as_typed

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

HUNG_SECONDS = 15
"""Longer than the disk watchdog's timeout, and than the peer's timeout for the link."""
MAX_PAUSE_SECONDS = 5
"""Below the timeouts after which a volume fails over."""
CREATE_STORES = """
vgcreate vg0 /dev/loop0
lvcreate --size 600M --thinpool pool vg0
lvcreate --virtualsize 320M --thin --name thin vg0/pool
lvcreate --virtualsize 1G --thin --name ballast vg0/pool
lvcreate --size 320M --name linear vg0
lvcreate --size 16M --name other vg0
"""
STACKED_DEVICES = {
    "raid1": """
        modprobe raid1
        lvcreate --size 40M --name leg1 vg0
        lvcreate --size 40M --name leg2 vg0
        mdadm --create /dev/md0 --run --assume-clean --level=1 --raid-devices=2 /dev/vg0/leg1 /dev/vg0/leg2
        ln -s /dev/md0 /dev/raid1
    """,
    "crypt": """
        modprobe -a dm-crypt xts
        lvcreate --size 32M --name ciphertext vg0
        key=$(head -c 32 /dev/urandom | sha256sum | cut -c -64)
        dmsetup create crypt --table "0 65536 crypt aes-xts-plain64 $key 0 /dev/vg0/ciphertext 0"
        ln -s /dev/mapper/crypt /dev/crypt
    """,
}
"""The commands that create /dev/NAME, a device without WRITE ZEROES."""
SET_UP_HOST = "pairvol host add $(grep ^Init /etc/iscsi/initiatorname.iscsi) --volume {} other --script | sh"


@pytest.fixture
def set_up_machines():
    """Two sites with the volume group vg0 and the volume ``other``. The first machine is also the host."""

    def set_up(network, directory):
        machines = Machines(network, directory, (*CLUSTER_PACKAGES, *SERVER_PACKAGES))
        machines.for_each(lambda node: add_disks(node, 1, "2G"))
        machines.set_up_sites()
        run_on_both(machines, CREATE_STORES)
        add_volume(machines, "other")
        return machines

    return set_up


def run(node, commands):
    return run_as_typed(node, commands).stdout


def run_on_both(machines, commands):
    machines.for_each(lambda node: run(node, commands))


def add_volume(machines, name):
    """Replicate the LV ``name`` from berlin to paris, and return the output at berlin."""
    berlin, paris = machines.nodes
    printed = run(berlin, f"pairvol volume add {name} --file /dev/vg0/{name} --local")
    run(paris, f"pairvol volume add {name} --file /dev/vg0/{name} --active-active --force")
    return printed


@contextmanager
def measuring(machines, event, pauses):
    """Store the host's longest pause in seconds, from the start of the block until both sites are healthy again."""
    began = time.time()
    yield
    wait_until_healthy(machines.nodes)
    machines.service.keep_writing(machines.nodes[0])
    pauses[event] = round(silence(machines.service.list_records(), began, time.time()), 1)


def count_suspensions(node, volume):
    return int(run(node, f"journalctl -u pairvol | grep -c 'pair {volume}: .*in sync -> suspended' || true"))


@pytest.mark.parametrize("kind", ["thin", "linear"])
def test_host_commits_through_trim_growth_and_a_hung_neighbour(machines, kind):
    host, service = machines.nodes[0], machines.service
    device = f"/dev/pairvol/{kind}"
    printed = add_volume(machines, kind)
    assert kind != "thin" or "a thin pool gets none back" in printed

    (machines.directory / host.name).unlink(missing_ok=True)
    run(host, f"{SET_UP_HOST.format(kind)}; mkfs.xfs -q {device}; mount --mkdir {device} /srv/shop")
    host.run("systemctl start shop")
    service.keep_writing(host)
    pauses = {}

    with measuring(machines, "fstrim", pauses):
        run(host, "head -c 32M /dev/urandom >/srv/shop/file; sync; rm /srv/shop/file; sync")
        trimmed = run(host, "fstrim -v /srv/shop || true")
        assert ("not supported" in trimmed) == ("WRITE ZEROES" in printed), trimmed

    with measuring(machines, "growth", pauses):
        run_on_both(machines, f"lvextend --size 384M vg0/{kind}")
        run(host, f"pairvol volume grow {kind} 384M; {SET_UP_HOST.format(kind)}; xfs_growfs /srv/shop")

    suspensions = count_suspensions(host, "other")
    with measuring(machines, "hung neighbour", pauses):
        commands = f"""
            dmsetup suspend vg0-other
            dd if=/dev/urandom of=/dev/pairvol/other bs=64k count=4 oflag=direct,sync &
            blkdiscard --force --zeroout /dev/pairvol/other &
            sleep {HUNG_SECONDS}
            (pairvol health || true) | grep "other: disk I/O is stalled"
            dmsetup resume vg0-other
            wait
        """
        run(host, commands)
    assert count_suspensions(host, "other") > suspensions
    assert count_suspensions(host, kind) == 0
    assert max(pauses.values()) < MAX_PAUSE_SECONDS, pauses

    if kind == "thin":
        with measuring(machines, "full pool", pauses):
            fill_the_pool_and_extend_it(host)

    service.report(f"the longest pauses in seconds: {pauses}")
    host.run("systemctl stop shop")
    assert not parse_errors(service.read_log(host))
    service.assert_no_record_is_lost(host)
    run(host, f"umount /srv/shop; pairvol volume verify {kind}; pairvol volume verify other")


def fill_the_pool_and_extend_it(host):
    """Fill the pool at the host's own site. The host's writes must continue at the other site until it is extended."""
    run(host, "systemd-run --unit=ballast dd if=/dev/zero of=/dev/vg0/ballast bs=4M oflag=direct")
    host.wait_until("dmsetup status vg0-pool-tpool | grep out_of_data_space")
    run(host, "dd if=/dev/urandom of=/srv/shop/file bs=1M count=64 conv=fsync")
    run(host, "(pairvol health || true) | grep thin")
    run(host, "systemctl stop --no-block ballast; lvextend --size 1G vg0/pool")


@pytest.mark.parametrize("name", STACKED_DEVICES)
def test_trim_keeps_the_replicas_equal_without_write_zeroes(machines, name):
    berlin, paris = machines.nodes
    device = f"/dev/pairvol/{name}"
    run(paris, STACKED_DEVICES[name])
    assert run(paris, f"cat /sys/block/$(basename $(realpath /dev/{name}))/queue/write_zeroes_max_bytes") == "0\n"

    run(berlin, f"pairvol volume add {name} 32M --local")
    run(paris, f"pairvol volume add {name} --file /dev/{name} --active-active --force")
    run(berlin, f"pairvol pair wait {name} in-sync; {SET_UP_HOST.format(name)}")

    # The first trim covers part of a cached page, which a refused hole punch would zero only in the cache.
    for number, (restarted, skipped, length) in enumerate([(paris, 512, 3072), (berlin, 4096, 3 << 20)]):
        restarted.site.restart()
        wait_until_healthy(machines.nodes)
        berlin.run(f"""
            dd if=/dev/urandom of={device} bs=4M seek={number} count=1 iflag=fullblock oflag=direct conv=fsync
            blkdiscard --force --offset {(number << 22) + skipped} --length {length} {device}
            sync {device}
        """)

    run_on_both(machines, "sync; echo 3 >/proc/sys/vm/drop_caches")
    on_file = run(berlin, f"sha256sum </var/lib/pairvol/{name}.img")
    on_device = run(paris, f"dd if=/dev/{name} bs=1M count=32 iflag=direct status=none | sha256sum")
    assert on_device == on_file
    run(berlin, f"cmp --bytes 3072 --ignore-initial 512 /var/lib/pairvol/{name}.img /dev/zero")
