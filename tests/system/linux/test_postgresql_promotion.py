"""PostgreSQL, with its data and its log on two volumes of a group, recovers from a mistake and from a disaster.

A table is dropped, and three backup intervals later the point before that is restored. Then both sites are lost, and
the vault promotes its newest point. The vault has the default retention.

To see its figures, run ``scripts/verify linux -s -k postgresql``.
"""

import re
import time
from pathlib import Path
from typing import Any

import pytest

from target.testing.linux.host import LinuxHost
from tests.support.guide_hosts import ADDRESSES, IQN_PREFIX, WAIT_SECONDS, GuideHosts

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

INTERVAL_SECONDS = 10
POINTS = 4
"""The number of recovery points before the disaster. All are taken under load."""
_SHELL = """
cd /
export PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin | tail -n 1) PGHOST=/tmp PGUSER=nobody PGDATABASE=postgres
as_owner() { setpriv --reuid nobody --regid nogroup --clear-groups "$@"; }
start() { as_owner pg_ctl -D /m/data/pg -l /tmp/server.log -t 170 -o '-k /tmp -c max_wal_size=32MB' start; }
"""
_CREATE = """
chown nobody /m/data /m/log
as_owner initdb --data-checksums --no-sync -D /m/data/pg --waldir /m/log/pg
sync
start
pgbench --initialize --quiet
psql -c 'CREATE TABLE commits (number int PRIMARY KEY)'
psql -c 'CREATE TABLE orders AS SELECT generate_series(1, 10000) AS number' -c 'CREATE INDEX ON orders (number)'
"""
_START_BENCHMARK = "pgbench --no-vacuum --client 2 --time 3600 &>/run/pgbench &"
_DETACH = """
multipath -f {wwid}
for path in $(udevadm trigger -nv -y 'sd*[a-z]' -p ID_SERIAL={wwid}); do echo 1 >$path/device/delete; done
"""
_START_LOAD = """
psql -c 'CHECKPOINT'
while sleep 7; do psql -c 'CHECKPOINT'; done &>/dev/null &
(seq -f 'INSERT INTO commits VALUES (%.0f) RETURNING number;' 9999999 | psql -qAt -v ON_ERROR_STOP=1) |
    while read -r _; do echo $EPOCHREALTIME; done >$COMMITS &
"""
"""The checkpoints make the data volume depend on the log volume. psql prints each number after its commit."""
_WAIT_FOR_WORST_MOMENT = """
journalctl --unit pairvol --follow --lines 0 --output short-unix | stdbuf -oL grep 'of shop: received' >/run/points &
until [ -e /run/points ] && [ $(wc -l </run/points) -ge $POINTS ]; do sleep 0.5; done
until find /var/lib/pairvol/vault/shop/packs -name '*.data' -newer /run/points | grep -q .; do sleep 0.02; done
"""
"""It ends when the transfer after POINTS further points has begun to send data."""
_QUERY = """psql -At -c 'SELECT count(*), max(number), (SELECT count(*) FROM pgbench_history),
    (SELECT sum(delta) FROM pgbench_history), (SELECT sum(abalance) FROM pgbench_accounts),
    (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches) FROM commits'"""


def run(host: LinuxHost, command: str, **env: str) -> str:
    return host.run(_SHELL + command, env=env, timeout=WAIT_SECONDS).stdout


def list_wwids(machines: GuideHosts, site: str) -> dict[str, str]:
    return {each["name"]: each["wwid"] for each in machines.query(site, "volume list")["volumes"]}


def mount(host: LinuxHost, wwids: dict[str, str], *, should_format: bool = False) -> set[str]:
    """Mount both volumes, and return their WWIDs."""
    for name in ("data", "log"):
        host.run(f"udevadm wait --settle --timeout=120 {(device := f'/dev/mapper/{wwids[name]}')}")
        if should_format:
            host.run(f"mkfs.ext4 -q {device}")
        host.run(f"mount --mkdir {device} /m/{name}")
    return {wwids["data"], wwids["log"]}


def start_and_check(host: LinuxHost) -> None:
    """Start the database, which must recover from a crash, and check its tables and indexes."""
    assert "redo done at" in run(host, "rm -f /tmp/server.log; start || true; cat /tmp/server.log; pg_isready")
    run(host, "pg_amcheck --install-missing --heapallindexed --parent-check postgres")
    assert int(run(host, "psql -At -c 'SELECT count(*) FROM orders'")) == 10000


def drop_table_and_restore(machines: GuideHosts, host: LinuxHost) -> set[str]:
    """Drop a table under load, wait three intervals, and restore the point before that. Return the new WWIDs."""

    def wait_for_points(count: int) -> list[Any]:
        after = time.time()
        while True:
            points = machines.query("berlin", "backup list shop")["points"]
            if sum(each["created_at"] > after for each in points) >= count:
                return points
            assert time.time() < after + WAIT_SECONDS, f"waited for {count} more points"
            time.sleep(INTERVAL_SECONDS / 2)

    run(host, _START_BENCHMARK)
    before = wait_for_points(1)[-1]
    run(host, "psql -c 'DROP TABLE orders'")
    assert before["point"] in [each["point"] for each in wait_for_points(3)]

    run(host, "as_owner pg_ctl -D /m/data/pg -m fast -t 170 stop; umount /m/data /m/log; udevadm settle")
    for wwid in list_wwids(machines, "berlin").values():
        host.run(_DETACH.format(wwid=wwid))
    machines.run("berlin", f"pairvol backup restore shop {before['point']} --force")
    machines.run("berlin", f"pairvol host reattach {IQN_PREFIX}{host.name} --force")
    wwids = list_wwids(machines, "berlin")
    for wwid in wwids.values():
        host.run(f"multipath -a {wwid}")
    host.run("iscsiadm -m session --rescan")
    mounted = mount(host, wwids)
    start_and_check(host)
    return mounted


def recover_database(host: LinuxHost) -> int:
    """Start and check the database, and return the number of the last commit that it has."""
    start_and_check(host)
    count, last, transactions, *balances = map(int, run(host, _QUERY).split("|"))
    assert count == last and transactions and len(set(balances)) == 1
    run(host, "as_owner pg_ctl -D /m/data/pg stop; pg_checksums --check /m/data/pg")
    return last


def test_restored_and_promoted_database_is_intact_and_lacks_at_most_an_interval_and_a_transfer(
    machines: GuideHosts, tmp_path: Path
) -> None:
    oslo, *sites = machines.boot("oslo", "berlin", "paris", "witness")
    host, successor = machines.boot("node1", "node2", packages=["postgresql"], shared=tmp_path)
    machines.set_up_sites()
    for name in ("data", "log"):
        machines.run("berlin", f"pairvol volume add {name} 512M --active-active --group shop")
    machines.run("oslo", f"pairvol init oslo --address {ADDRESSES['oslo']} --vault --systemd")
    machines.set_up_host("berlin", host.name, "--volume data log")
    old_wwids = mount(host, list_wwids(machines, "berlin"), should_format=True)
    run(host, _CREATE)
    machines.run("berlin", f"pairvol backup add shop VAULT_TOKEN --every {INTERVAL_SECONDS}s")
    old_wwids |= drop_table_and_restore(machines, host)

    run(host, _START_BENCHMARK + _START_LOAD, COMMITS=str(tmp_path / "commits"))
    oslo.run(_WAIT_FOR_WORST_MOMENT, env={"POINTS": str(POINTS)}, timeout=WAIT_SECONDS)
    for machine in (*sites, host):
        machine.discard()  # power_off() would first save the machine's files, and the transfer would end meanwhile
    destroyed_at = time.time()
    commits = [float(line) for line in (tmp_path / "commits").read_text().splitlines()]
    received_at = float(re.findall(r"^[\d.]+", oslo.run("cat /run/points").stdout, re.MULTILINE)[-1])

    point = machines.query("oslo", "backup promote shop")["point"]
    machines.set_up_host("oslo", successor.name, "--volume data log")
    assert not old_wwids & mount(successor, list_wwids(machines, "oslo"))
    lost = commits[recover_database(successor) :]

    # The loss includes the transfer that was cut off, which may already have taken longer than the one before it.
    lost_seconds = destroyed_at - lost[0]
    transfer_seconds = received_at - point["created_at"]
    cut_off_seconds = destroyed_at % INTERVAL_SECONDS
    print(
        f"\nlost {len(lost)} of {len(commits)} commits, those of the last {lost_seconds:.1f} s;"
        f" interval {INTERVAL_SECONDS} s, last transfer {transfer_seconds:.1f} s, cut off at {cut_off_seconds:.1f} s"
    )
    assert lost[0] >= point["created_at"], "the point lacks a commit from before its transfer"
    assert lost_seconds <= INTERVAL_SECONDS + max(transfer_seconds, cut_off_seconds)
