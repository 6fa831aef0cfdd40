"""The variant "Use LVM and XFS" of ``pacemaker-operations.md``, with PostgreSQL, and the work that changes volumes."""

import re
import time

import pytest

from target.testing.linux.fetch import CLUSTER_PACKAGES
from tests.support.clusters.machines import SERVER_PACKAGES, Machines
from tests.support.clusters.service import poll, read_journal, wait_until_healthy, wait_until_stopped
from tests.support.guide_hosts import get_guide_address, run_as_typed, write_file
from tests.support.page_commands import list_commands
from tests.support.pages import find_section

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

PACKAGES = (*CLUSTER_PACKAGES, *SERVER_PACKAGES, "postgresql")
REPLACED_STATEMENTS = re.compile(r"^primitive files .*?^group shop .*?\n", re.MULTILINE | re.DOTALL)
POSTGRESQL_CONF = "/etc/postgresql/postgresql.conf"
ADD_POSTGRESQL = f"""
    programs=$(echo /usr/lib/postgresql/*/bin)
    install -d -o postgres /srv/shop/pg
    runuser postgres -c "$programs/initdb --no-sync /srv/shop/pg"
    sync

    crm configure <<END
    primitive database ocf:heartbeat:pgsql \\
        params pgctl=$programs/pg_ctl psql=$programs/psql pgdata=/srv/shop/pg config={POSTGRESQL_CONF} \\
        op start timeout=120s op stop timeout=120s op monitor interval=30s timeout=30s
    modgroup shop add database
    commit
END
    crm_resource --wait
"""


def use_lvm(text):
    (block,) = (each for each in find_section("Use LVM and XFS").blocks if "LVM-activate" in each.text)
    return REPLACED_STATEMENTS.sub(lambda _: f"{block.text.rstrip()}\n", text)


def set_up_lvm(network, directory):
    machines = Machines(network, directory, PACKAGES, edit=use_lvm)
    machines.set_up_sites()
    *storage, mkfs = list_commands("Set up the storage")
    assert mkfs.text.startswith("mkfs")
    for command in storage:
        machines.enter(command)
    machines.follow("Use LVM and XFS")
    machines.set_up_cluster()
    return machines


@pytest.fixture
def set_up_machines():
    def set_up(network, directory):
        machines = set_up_lvm(network, directory)
        for node in machines.nodes:  # as the page advises for XFS, this file is on each node's own disk
            write_file(node, POSTGRESQL_CONF, "shared_buffers = 16MB\n")
        machines.service.wait_for_owner()[0].run(ADD_POSTGRESQL, cwd="/", timeout=300)
        return machines

    return set_up


def query(node, statement):
    return node.run(["runuser", "-u", "postgres", "--", "psql", "-qAt", "-c", statement], cwd="/").stdout.strip()


def cut_owners_power(service):
    """Return the new owner."""
    with service.surviving(restarts=1) as (owner, standby):
        owner.power_off()
        service.keep_writing(standby)
        owner.power_on()
    return standby


def wait_until_attached(node, name):
    """Wait until a volume has its name, and a map with a path to each site."""
    node.wait_until(f"[ $(ls /sys/block/$(basename $(realpath /dev/pairvol/{name}))/slaves | wc -l) = 2 ]")


@pytest.mark.covers("Use LVM and XFS")
def test_lvm_reads_no_single_path_and_fails_over(machines):
    """A read of the quorum disk at a lost site would wait until open-iscsi gives that session up."""
    for node in machines.nodes:
        devices = node.run("pvs --all --noheadings -o name").stdout.split()
        assert devices and not [device for device in devices if device.startswith("/dev/sd")]
    assert "/dev/sd" in node.run(["pvs", "--all", "--config", 'devices/filter=["a|.*|"]']).stdout

    cut_owners_power(machines.service).run("ip address | grep 192.0.2.110")


@pytest.mark.covers("The owner's machine loses its network")
def test_machine_without_its_network_gives_up_its_address_and_its_file_system(machines):
    with machines.service.surviving(restarts=1) as (owner, standby):
        owner.cut(standby, machines["witness"])
        machines.service.keep_writing(standby)
        owner.wait_until("! ip address | grep 192.0.2.110")
        wait_until_stopped(owner)
        owner.restore()


def test_postgresql_on_xfs_fails_over_if_the_owner_loses_its_own_paths(machines):
    began = time.time()
    with machines.service.surviving(restarts=1) as (owner, standby):
        query(owner, "CREATE TABLE orders AS SELECT generate_series(1, 1000)")
        session = f"iscsiadm -m node -p {get_guide_address(owner)}:3260"
        owner.run(f"{session} --logout")
        machines.service.keep_writing(standby)
        owner.run(f"{session} --login")

    assert re.search("XFS .*[Ss]hut(ting)? down", read_journal(owner, began)), "no agent has met a failed file system"
    assert query(standby, "SELECT count(*) FROM orders") == "1000"


@pytest.mark.covers("Restore a snapshot in the cluster")
def test_standby_starts_after_a_restore(machines):
    """Take the snapshot while the service is stopped, so that the restore discards no record."""
    with machines.service.surviving(restarts=1) as (owner, _):
        owner.run("crm --wait resource stop server")
        owner.site.pairvol("snapshot", "create", "shop", "nightly")
        owner.run("touch /srv/shop/mistake")
        machines.follow("Restore a snapshot in the cluster", as_node1=owner)
        owner.run("crm --wait resource start server")

    cut_owners_power(machines.service).run("[ ! -e /srv/shop/mistake ]")


@pytest.mark.covers(
    "Add a volume to the cluster", "Grow a volume of the cluster", "Add a second service", "New volumes"
)
@pytest.mark.usefixtures("without_shared_machines")
def test_standby_starts_after_ordinary_work(linux_network, tmp_path):
    """This does everything that has once broken the next failover. It cannot be undone, so it has its own cluster."""
    machines = set_up_lvm(linux_network, tmp_path)
    with machines.service.surviving(restarts=0) as (owner, standby):
        write_file(standby, "/etc/multipath.conf", "defaults {\n  user_friendly_names yes\n}\n")
        standby.run("multipathd reconfigure")
        standby.wait_until("[ -e /dev/mapper/mpatha ]")

        machines.follow("Add a volume to the cluster", as_node1=owner)
        standby.run("! dd if=/dev/zero of=/dev/pairvol/logs count=1 oflag=direct")
        owner.run("echo , | sfdisk --no-reread --no-tell-kernel --wipe always /dev/pairvol/logs")
        machines.write_files("Add a second service")
        machines.follow("Add a second service", as_node1=owner)

        # The mappings that udev can create on a standby. They are stale after the growth.
        standby.run("kpartx -as -p -part $(realpath /dev/pairvol/logs)")
        as_owner = f'global/system_id_source="lvmlocal" local/system_id="{owner.name}"'
        standby.run(["vgchange", "-ay", "shop", "--config", as_owner])
        machines.follow("Grow a volume of the cluster", as_node1=owner)
        machines.follow("Check a standby", as_node1=owner)

        # The owner attaches a new volume by itself, and health advises the standby's setup.
        owner.site.pairvol("volume", "add", "mail", "16M", "--group", "shop")
        wait_until_attached(owner, "mail")
        advice = re.compile(f"To set up {standby.name}, .*: (.* --script .*) ssh HOST sh")
        found = poll(lambda: advice.search(standby.site.pairvol("health", check=False).stdout), "advice", interval=3)
        run_as_typed(standby, f"{found[1]} sh")
        wait_until_healthy(machines.nodes)

        # A rescan satisfies health, and leaves the rest to the next start.
        owner.site.pairvol("volume", "add", "spool", "16M", "--group", "shop")
        standby.run("iscsiadm -m session --rescan")

    owner = cut_owners_power(machines.service)
    wait_until_attached(owner, "spool")
    owner.run("mountpoint /srv/wiki")
    for name in "spool", "logs-part1", "mail":
        owner.run(f"dd if=/dev/zero of=/dev/pairvol/{name} count=1 conv=nocreat,fsync")
