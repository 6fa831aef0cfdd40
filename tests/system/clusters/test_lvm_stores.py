"""Two machines whose arrays keep a volume on LVM, thin or linear, under a host that commits records to XFS."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio

from tests.system.clusters.quorum_cluster import Node, QuorumCluster
from tests.system.clusters.records import missing, parse_errors, silence
from tests.system.clusters.two_machines import empty_machines, set_up_sites

pytestmark = [pytest.mark.system, pytest.mark.asyncio(loop_scope="module")]

HUNG_SECONDS = 15
"""Longer than the disk watchdog's timeout, and than the peer's timeout for the link."""
MAX_PAUSE_SECONDS = 5
"""Below the timeouts after which a volume fails over."""
WRITER = "/opt/pairvol/source/tests/system/clusters/guest/records.py"
CREATE_STORES = """
vgcreate vg0 /dev/ubdb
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


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def machines(require_root: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[QuorumCluster]:
    """Two sites with the volume group vg0 and the volume ``other``. The first machine is also the host."""
    async with empty_machines(tmp_path_factory.mktemp("lvm")) as sites:
        for node in sites.nodes:
            node.disks.append(sites.directory / f"{node.name}-vg0.img")
            node.disks[-1].touch()
            os.truncate(node.disks[-1], 2 << 30)

        machines = await set_up_sites(sites)
        await run_on_both(machines, f"systemctl mask --now corosync pacemaker; {CREATE_STORES}")
        await add_volume(machines, "other")
        yield machines


async def run_on_both(machines: QuorumCluster, commands: str) -> None:
    await asyncio.gather(*(node.run(commands) for node in machines.nodes))


async def add_volume(machines: QuorumCluster, name: str) -> str:
    """Replicate the LV ``name`` from berlin to paris, and return the output at berlin."""
    berlin, paris = machines.nodes
    printed = await berlin.run(f"pairvol volume add {name} --file /dev/vg0/{name} --local 2>&1")
    await paris.run(f"pairvol volume add {name} --file /dev/vg0/{name} --active-active --force")
    return printed


@asynccontextmanager
async def measuring(machines: QuorumCluster, event: str, pauses: dict[str, float]) -> AsyncIterator[None]:
    """Store the host's longest pause in seconds, from the start of the block until both sites are healthy again."""
    host = machines.nodes[0]
    began = time.time()
    yield
    await machines.sites.until_whole()
    await machines.until_writing(host)
    pauses[event] = round(silence(host.acknowledged(), began, time.time()), 1)


async def count_suspensions(node: Node, volume: str) -> int:
    return int(await node.run(f"journalctl -u pairvol | grep -c 'pair {volume}: .*in sync -> suspended' || true"))


@pytest.mark.parametrize("kind", ["thin", "linear"])
async def test_host_commits_through_trim_growth_and_a_hung_neighbour(machines: QuorumCluster, kind: str) -> None:
    host = machines.nodes[0]
    device = f"/dev/pairvol/{kind}"
    printed = await add_volume(machines, kind)
    assert kind != "thin" or "a thin pool gets none back" in printed

    await host.run(f"""
        {SET_UP_HOST.format(kind)}
        mkfs.xfs -q {device}
        mount --mkdir {device} /srv/{kind}
        : >/share/acknowledged
        systemd-run --unit=records python3 {WRITER} /srv/{kind}/records /share/acknowledged
    """)
    await machines.until_writing(host)
    pauses: dict[str, float] = {}

    async with measuring(machines, "fstrim", pauses):
        await host.run(f"head -c 32M /dev/urandom >/srv/{kind}/file; sync; rm /srv/{kind}/file; sync")
        trimmed = await host.run(f"fstrim -v /srv/{kind} 2>&1 || true")
        assert ("not supported" in trimmed) == ("WRITE ZEROES" in printed), trimmed

    async with measuring(machines, "growth", pauses):
        await run_on_both(machines, f"lvextend --size 384M vg0/{kind}")
        await host.run(f"pairvol volume grow {kind} 384M; {SET_UP_HOST.format(kind)}; xfs_growfs /srv/{kind}")

    async with measuring(machines, "hung neighbour", pauses):
        await host.run(f"""
            dmsetup suspend vg0-other
            dd if=/dev/urandom of=/dev/pairvol/other bs=64k count=4 oflag=direct,sync &
            blkdiscard --force --zeroout /dev/pairvol/other &
            sleep {HUNG_SECONDS}
            (pairvol health || true) | grep "other: disk I/O is stalled"
            dmsetup resume vg0-other
            wait
        """)
    assert await count_suspensions(host, "other") > 0
    assert await count_suspensions(host, kind) == 0
    assert max(pauses.values()) < MAX_PAUSE_SECONDS, pauses

    if kind == "thin":
        async with measuring(machines, "full pool", pauses):
            await fill_the_pool_and_extend_it(host)

    print(f"\n{kind}: the longest pauses in seconds: {pauses}")
    records = await host.run(f"systemctl stop records; cat /srv/{kind}/records; umount /srv/{kind}")
    assert not parse_errors(host.service_log) and not missing(host.acknowledged(), records)
    await host.run(f"pairvol volume verify {kind}; pairvol volume verify other")


async def fill_the_pool_and_extend_it(host: Node) -> None:
    """Fill the pool at the host's own site. The host's writes must continue at the other site until it is extended."""
    await host.run("systemd-run --unit=ballast dd if=/dev/zero of=/dev/vg0/ballast bs=4M oflag=direct")
    await host.until("dmsetup status vg0-pool-tpool | grep out_of_data_space")
    await host.run("dd if=/dev/urandom of=/srv/thin/file bs=1M count=64 conv=fsync")
    await host.run("(pairvol health || true) | grep thin")
    await host.run("systemctl stop --no-block ballast; lvextend --size 1G vg0/pool")


@pytest.mark.parametrize("name", STACKED_DEVICES)
async def test_trim_keeps_the_replicas_equal_without_write_zeroes(machines: QuorumCluster, name: str) -> None:
    berlin, paris = machines.nodes
    device = f"/dev/pairvol/{name}"
    await paris.run(STACKED_DEVICES[name])
    assert await paris.run(f"cat /sys/block/$(basename $(realpath /dev/{name}))/queue/write_zeroes_max_bytes") == "0\n"

    await berlin.run(f"pairvol volume add {name} 32M --local")
    await paris.run(f"pairvol volume add {name} --file /dev/{name} --active-active --force")
    await berlin.run(f"pairvol pair wait {name} in-sync; {SET_UP_HOST.format(name)}")

    # The first trim covers part of a cached page, which a refused hole punch would zero only in the cache.
    for number, (restarted, skipped, length) in enumerate([(paris, 512, 3072), (berlin, 4096, 3 << 20)]):
        await restarted.run("systemctl restart pairvol")
        await machines.sites.until_whole()
        await berlin.run(f"""
            dd if=/dev/urandom of={device} bs=4M seek={number} count=1 iflag=fullblock oflag=direct conv=fsync
            blkdiscard --force --offset {(number << 22) + skipped} --length {length} {device}
            sync {device}
        """)

    await run_on_both(machines, "sync; echo 3 >/proc/sys/vm/drop_caches")
    on_file = await berlin.run(f"sha256sum </var/lib/pairvol/{name}.img")
    on_device = await paris.run(f"dd if=/dev/{name} bs=1M count=32 iflag=direct status=none | sha256sum")
    assert on_device == on_file
    await berlin.run(f"cmp --bytes 3072 --ignore-initial 512 /var/lib/pairvol/{name}.img /dev/zero")
