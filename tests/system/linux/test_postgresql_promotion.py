"""PostgreSQL, with its data and its log on two volumes of a group, recovers from a mistake and from a disaster.

A table is dropped, and three backup intervals later the point before that is restored. Then both sites are lost, and
the vault promotes its newest point. The vault has the default retention.

To see its figures, run ``sudo scripts/verify linux -s -k postgresql``.
"""

import asyncio
import json
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from target.testing.harness.waiting import wait_until
from tests.system.linux.guest_files import GUEST_PACKAGES, GuestFiles, guest_files
from tests.system.linux.guide_machines import ArrayMachine, GuideMachines, HostMachine

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

INTERVAL_SECONDS = 10
POINTS = 4
"""The number of recovery points before the disaster. All are taken under load."""
_WAIT_SECONDS = 300.0
_ADDRESSES = {"berlin": "192.0.2.1", "paris": "192.0.2.2", "oslo": "192.0.2.7"}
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
_START_BENCHMARK = "pgbench --no-vacuum --client 2 --time 3600 &>/share/pgbench &"
_DETACH = """
multipath -f {wwid}
for path in $(udevadm trigger -nv -y 'sd*[a-z]' -p ID_SERIAL={wwid}); do echo 1 >$path/device/delete; done
"""
_START_LOAD = """
psql -c 'CHECKPOINT'
while sleep 7; do psql -c 'CHECKPOINT'; done &>/dev/null &
(seq -f 'INSERT INTO commits VALUES (%.0f) RETURNING number;' 9999999 | psql -qAt -v ON_ERROR_STOP=1) &>/share/commits &
"""
"""The checkpoints make the data volume depend on the log volume. psql prints each number after its commit."""
_QUERY = """psql -At -c 'SELECT count(*), max(number), (SELECT count(*) FROM pgbench_history),
    (SELECT sum(delta) FROM pgbench_history), (SELECT sum(abalance) FROM pgbench_accounts),
    (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches) FROM commits'"""


@pytest.fixture(scope="session")
def linux_files(require_root: None) -> Iterator[GuestFiles]:
    with guest_files((*GUEST_PACKAGES, "postgresql"), "postgresql-guest") as files:
        yield files


async def run(machine: ArrayMachine | HostMachine, command: str) -> str:
    status, output = await machine.run(_SHELL + command if isinstance(machine, HostMachine) else command)
    assert status == 0, f"{command}\n{output}"
    return output


async def query(machine: ArrayMachine, line: str) -> Any:
    return json.loads(await run(machine, f"pairvol {line} --json 2>/dev/null"))


async def set_up_sites(berlin: ArrayMachine, paris: ArrayMachine, witness: str) -> None:
    async def is_healthy() -> bool:
        return (await berlin.run("pairvol health"))[1].startswith("HEALTHY")

    first = await query(berlin, f"init berlin --address {_ADDRESSES['berlin']} --witness {witness} --systemd")
    await run(paris, f"pairvol join paris {first['token']} --address {_ADDRESSES['paris']} --systemd")
    await wait_until(is_healthy, within=_WAIT_SECONDS, interval=1, what="HEALTHY")
    for name in ("data", "log"):
        await run(berlin, f"pairvol volume add {name} 512M --active-active --group shop")


def name_initiator(host: HostMachine) -> str:
    return f"iqn.2026-11.org.example:{host.guest.name}"


async def attach(host: HostMachine, site: ArrayMachine, *, should_format: bool) -> set[str]:
    """Start ``host``, mount both volumes of ``site`` there, and return their WWIDs."""
    await host.start(name_initiator(host))
    host_add = f"pairvol host add {name_initiator(host)} --volume data --volume log"
    status, output = await host.run_setup(await run(site, f"{host_add} --script"))
    assert status == 0, output
    return await mount(host, site, should_format=should_format)


async def list_wwids(site: ArrayMachine) -> dict[str, str]:
    return {each["name"]: each["wwid"] for each in (await query(site, "volume list"))["volumes"]}


async def mount(host: HostMachine, site: ArrayMachine, *, should_format: bool) -> set[str]:
    wwids = await list_wwids(site)
    for name in ("data", "log"):
        await run(host, f"udevadm wait --settle --timeout=120 {(device := f'/dev/mapper/{wwids[name]}')}")
        if should_format:
            await run(host, f"mkfs.ext4 -q {device}")
        await run(host, f"mount --mkdir {device} /m/{name}")
    return {wwids["data"], wwids["log"]}


class Timeline:
    """The Unix times, to within one poll, of each acknowledged commit and of the end of each transfer."""

    def __init__(self, host: HostMachine, vault: ArrayMachine) -> None:
        self._file = host.share / "commits"
        self._file.touch()
        self._vault = vault
        self.commits: list[float] = []
        self.points: list[float] = []

    def update(self) -> None:
        self.commits += [time.time()] * (self._file.read_bytes().count(b"\n") - len(self.commits))
        self.points += [time.time()] * (self._vault.array.log.count("of shop: received") - len(self.points))

    async def wait_for_worst_moment(self) -> None:
        """Return when the transfer after POINTS further points has begun to send data."""
        self.update()
        count = len(self.points) + POINTS

        def has_points() -> bool:
            self.update()
            return len(self.points) >= count

        def is_overwriting() -> bool:
            self.update()
            packs = self._vault.state.glob("vault/shop/packs/*.data")
            return any(each.stat().st_mtime > self.points[-1] for each in packs)

        for condition in (has_points, is_overwriting):
            await wait_until(condition, within=_WAIT_SECONDS, interval=0.02, what=condition.__name__)


async def start_and_check(host: HostMachine) -> None:
    """Start the database, which must recover from a crash, and check its tables and indexes."""
    assert "redo done at" in await run(host, "rm -f /tmp/server.log; start || true; cat /tmp/server.log; pg_isready")
    await run(host, "pg_amcheck --install-missing --heapallindexed --parent-check postgres")
    assert int(await run(host, "psql -At -c 'SELECT count(*) FROM orders'")) == 10000


async def drop_table_and_restore(host: HostMachine, site: ArrayMachine) -> set[str]:
    """Drop a table under load, wait three intervals, and restore the point before that. Return the new WWIDs."""

    async def wait_for_points(count: int, after: float) -> list[Any]:
        async def list_points() -> list[Any]:
            points = (await query(site, "backup list shop"))["points"]
            return points if sum(each["created_at"] > after for each in points) >= count else []

        return await wait_until(list_points, within=_WAIT_SECONDS, interval=1, what=f"{count} more points")

    await run(host, _START_BENCHMARK)
    before = (await wait_for_points(1, time.time()))[-1]
    await run(host, "psql -c 'DROP TABLE orders'")
    assert before["point"] in [each["point"] for each in await wait_for_points(3, time.time())]

    await run(host, "as_owner pg_ctl -D /m/data/pg -m fast -t 170 stop; umount /m/data /m/log; udevadm settle")
    for wwid in (await list_wwids(site)).values():
        await run(host, _DETACH.format(wwid=wwid))
    await run(site, f"pairvol backup restore shop {before['point']} --force")
    await run(site, f"pairvol host reattach {name_initiator(host)} --force")
    for wwid in (await list_wwids(site)).values():
        await run(host, f"multipath -a {wwid}")
    await run(host, "iscsiadm -m session --rescan")
    wwids = await mount(host, site, should_format=False)
    await start_and_check(host)
    return wwids


async def recover_database(host: HostMachine) -> int:
    """Start and check the database, and return the number of the last commit that it has."""
    await start_and_check(host)
    count, last, transactions, *balances = map(int, (await run(host, _QUERY)).split("|"))
    assert count == last and transactions and len(set(balances)) == 1
    await run(host, "as_owner pg_ctl -D /m/data/pg stop; pg_checksums --check /m/data/pg")
    return last


async def test_restored_and_promoted_database_is_intact_and_lacks_at_most_an_interval_and_a_transfer(
    linux_files: GuestFiles, linux_directory: Path
) -> None:
    (directory := linux_directory / "postgresql").mkdir()
    async with AsyncExitStack() as stack:
        machines = GuideMachines(directory, stack)
        await machines.start_network(_ADDRESSES)
        host = await machines.boot_host(1, "host", linux_files)
        successor = await machines.boot_host(2, "successor", linux_files)
        token = await machines.start_witness()
        berlin, paris, oslo = machines.arrays.values()
        await set_up_sites(berlin, paris, token)
        vault = await query(oslo, f"init oslo --address {_ADDRESSES['oslo']} --vault --systemd")
        old_wwids = await attach(host, berlin, should_format=True)
        await run(host, _CREATE)
        await run(berlin, f"pairvol backup add shop {vault['vault_token']} --every {INTERVAL_SECONDS}s")
        old_wwids |= await drop_table_and_restore(host, berlin)
        await run(host, _START_BENCHMARK + _START_LOAD)
        await (timeline := Timeline(host, oslo)).wait_for_worst_moment()
        destroyed_at = time.time()
        await asyncio.gather(berlin.destroy(), paris.destroy(), host.guest.kill(), machines.witness.kill())
        timeline.update()

        point = (await query(oslo, "backup promote shop"))["point"]
        assert not old_wwids & await attach(successor, oslo, should_format=False)
        lost = timeline.commits[await recover_database(successor) :]

    # The loss includes the transfer that was cut off, which may already have taken longer than the one before it.
    lost_seconds = destroyed_at - lost[0]
    transfer_seconds = timeline.points[-1] - point["created_at"]
    cut_off_seconds = destroyed_at % INTERVAL_SECONDS
    print(
        f"\nlost {len(lost)} of {len(timeline.commits)} commits, those of the last {lost_seconds:.1f} s;"
        f" interval {INTERVAL_SECONDS} s, last transfer {transfer_seconds:.1f} s, cut off at {cut_off_seconds:.1f} s"
    )
    assert lost[0] >= point["created_at"], "the point lacks a commit from before its transfer"
    assert lost_seconds <= INTERVAL_SECONDS + max(transfer_seconds, cut_off_seconds)
