"""The cluster of "Use LVM and XFS" in ``pacemaker-operations.md``, and the ordinary work of that page."""

import re
from functools import partial

from tests.support.health_waits import wait_for_output
from tests.support.page_commands import Command
from tests.support.pages import find_section
from tests.system.clusters.quorum_cluster import CLOSED_PATH_SECONDS, Node, QuorumCluster

_REPLACED_STATEMENTS = re.compile(r"^primitive files .*?^group shop .*?\n", re.MULTILINE | re.DOTALL)
_IO_ERROR = re.compile(r"I/O error,? (on )?dev dm-|EXT4-fs error|XFS .*I/O error")
_POSTGRESQL_CONF = "/etc/postgresql/postgresql.conf"


class LvmCluster(QuorumCluster):
    """A service with LVM-activate, XFS and a floating address."""

    async def run(self, command: Command) -> str:
        if command.text == "mkfs.ext4 -q /dev/pairvol/data":
            await self.follow("Use LVM and XFS", as_node1=self.nodes[0])
            return ""
        return await super().run(command)

    def _fill_in(self, text: str) -> str:
        (block,) = (each for each in find_section("Use LVM and XFS").blocks if "LVM-activate" in each.text)
        return _REPLACED_STATEMENTS.sub(lambda _: f"{block.text.rstrip()}\n", text)


async def do_ordinary_work(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Do everything that once broke the next failover, except for a restore."""
    await standby.write_file("/etc/multipath.conf", "defaults {\n  user_friendly_names yes\n}\n")
    await standby.run("multipathd reconfigure")
    await standby.until("[ -e /dev/mapper/mpatha ]")

    await cluster.follow("Add a volume to the cluster", as_node1=owner)
    await standby.run("! dd if=/dev/zero of=/dev/pairvol/logs count=1 oflag=direct")
    await owner.run("echo , | sfdisk --no-reread --no-tell-kernel --wipe always /dev/pairvol/logs")
    await cluster.follow("Add a second service", as_node1=owner)

    # The mappings that udev can create on a standby. They are stale after the growth.
    await standby.run("kpartx -as -p -part $(realpath /dev/pairvol/logs)")
    system_id = (await owner.run("uname -n")).strip()
    as_owner = f'global/system_id_source="lvmlocal" local/system_id="{system_id}"'
    await standby.run(f"vgchange -ay shop --config '{as_owner}'")
    await cluster.follow("Grow a volume of the cluster", as_node1=owner)
    await cluster.follow("Check a standby", as_node1=owner)

    # The owner attaches a new volume by itself, and health advises the standby's setup.
    await cluster.sites.cli(0, "volume", "add", "mail", "16M", "--group", "shop")
    await until_attached(owner, "mail")
    read_health = partial(cluster.sites.run, standby.site, "health")
    pattern = f"To set up {standby.name}, .*: (.* --script .*) ssh HOST sh"
    await wait_for_output(read_health, pattern, status=1)
    (line,) = re.findall(pattern, (await read_health()).output)
    await cluster.run(Command(standby.name, f"{line} sh"))
    await cluster.sites.until_whole()


async def add_scanned_volume(cluster: QuorumCluster, name: str) -> None:
    """Add a volume, and only rescan on the standby. That satisfies health, and leaves the rest to the next start."""
    _, standby = await cluster.until_whole()
    await cluster.sites.cli(0, "volume", "add", name, "16M", "--group", "shop")
    await standby.run("iscsiadm -m session --rescan")
    await cluster.sites.until_whole()


async def until_attached(node: Node, name: str) -> None:
    """Wait until a volume has its name, and a map with a path to each site."""
    await node.until(f"[ $(ls /sys/block/$(basename $(realpath /dev/pairvol/{name}))/slaves | wc -l) = 2 ]")


async def change_secrets(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Change the secrets of both nodes, which moves the service once. Then make their sessions log in again."""
    starts = [len(node.journal) for node in cluster.nodes]
    for node in (standby, owner):
        await cluster.follow("Change a node's secret", as_node1=node)
        await cluster.until_whole()

    for node in cluster.nodes:
        await node.run("systemctl restart iscsid")
    await cluster.until_writing(standby, seconds=CLOSED_PATH_SECONDS)

    for node, start in zip(cluster.nodes, starts, strict=True):
        assert not _IO_ERROR.search(node.journal, start)


async def add_postgresql(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Add a database to the service. As the page advises for XFS, its configuration file is on each node's own disk."""
    for node in cluster.nodes:
        # The work of the maintainer scripts of Debian's packages, which are only unpacked.
        await node.run("""
            systemd-sysusers --inline 'u postgres 990 - /var/lib/postgresql /bin/bash'
            systemd-tmpfiles --create postgresql-common.conf
            touch /etc/pam.d/common-{account,auth,password,session}
            ln -s /run/postgresql /var/run/
        """)
        await node.write_file(_POSTGRESQL_CONF, "shared_buffers = 16MB\n")

    await owner.run(f"""
        programs=$(echo /usr/lib/postgresql/*/bin)
        install -d -o postgres /srv/shop/pg
        runuser postgres -c "$programs/initdb --no-sync /srv/shop/pg"
        sync

        crm configure <<END
        primitive database ocf:heartbeat:pgsql \\
            params pgctl=$programs/pg_ctl psql=$programs/psql pgdata=/srv/shop/pg config={_POSTGRESQL_CONF} \\
            op start timeout=120s op stop timeout=120s op monitor interval=30s timeout=30s
        modgroup shop add database
        commit
END
        crm_resource --wait
    """)


async def query(node: Node, statement: str) -> str:
    """Run an SQL statement in the database of :func:`add_postgresql`, and return its result."""
    output = await node.run(f"cd /; runuser postgres -c '/usr/lib/postgresql/*/bin/psql -qAt -c \"{statement}\"'")
    return output.strip()
