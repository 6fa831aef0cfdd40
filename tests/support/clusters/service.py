"""The service of the cluster tests, which appends numbered records, and the checks that follow each fault."""

import math
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from pairvol.testing import LinuxHost
from tests.support.clusters.records import (
    PAUSE_SECONDS,
    Acknowledged,
    Disruption,
    active,
    measure,
    missing,
    parse,
    parse_starts,
    twice,
)
from tests.support.guide_hosts import write_file

RECOVERY_SECONDS = 300.0
LONG_FAULT_SECONDS = 40
"""Longer than a held command (20 s) and the agent's timeout for a renewal (15 s) together."""
CLOSED_PATH_SECONDS = 5
"""The time for which Linux waits for a session that has closed."""
MAX_PAUSE_SECONDS = 8
MAX_FREEZE_PAUSE_SECONDS = 20
"""open-iscsi needs up to 10 s to notice a silent target, and multipath 5 s more to give up its path."""
LOST_CHALLENGE = "Result of start operation for challenge on .*another node defends"
FAILED_START = r"Result of start operation for \w+ on \w+: (?!ok|OK)"
PROGRAMS = Path(__file__).with_name("guest")
DATA = "/dev/pairvol/data"
_DISTURBANCE = re.compile(r".*(?:Result of stop operation| shop\.service|I/O error,? (?:on )?dev dm-|EXT4-fs error).*")
_RECORDS_OF_A_STEADY_WRITER = 10
_TAIL_CHARACTERS = 1000
_SG_RESERVATION_CONFLICT = "24"
_SG_UNIT_ATTENTION = "6"
_PATHS = f"/sys/block/$(basename $(realpath {DATA}))/slaves"
_IS_CALM = """
    status=$(crm_mon -1 --inactive --exclude=fencing | tee /dev/stderr)
    grep -qE 'Online: \\[( node[0-9]){{{nodes}}} ]' <<<$status
    if grep -qE 'Failed|FAILED|Stopp|Starting|DC: NONE' <<<$status; then exit 1; fi"""


def poll[T](condition: Callable[[], T], what: str, seconds: float = RECOVERY_SECONDS, interval: float = 0.5) -> T:
    """Wait until ``condition`` returns a true value, and return that. Raises TimeoutError."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds:g} s for {what}")
        time.sleep(interval)
    return result


def read_journal(node: LinuxHost, since: float) -> str:
    return node.run(["journalctl", "--quiet", "--output=short-unix", f"--since=@{since:.3f}"]).stdout


def wait_until_logged(node: LinuxHost, pattern: str) -> None:
    """Wait for a line of the journal that matches ``pattern``, and that is newer than this call."""
    follow = f"journalctl --follow --lines=all --since=@{time.time():.3f}"
    node.run(f"grep -m1 -P '{pattern}' <({follow})", timeout=RECOVERY_SECONDS)


def wait_until_stopped(node: LinuxHost) -> None:
    """Wait until a former owner has stopped its resources, after which a returning heartbeat restarts nothing."""
    node.wait_until("! crm_resource --locate --resource quorum | grep -w $HOSTNAME", RECOVERY_SECONDS)
    node.run("! grep /srv/shop /proc/mounts")


def wait_until_healthy(nodes: Sequence[LinuxHost], pattern: str = "") -> None:
    """Wait until the sites of the first two nodes are HEALTHY, with ``pattern`` in their reports."""

    def is_healthy(node: LinuxHost) -> bool:
        health = node.site.pairvol("health", check=False)
        reports.append(health.stdout + health.stderr)
        return health.returncode == 0 and re.search(pattern, health.stdout) is not None

    reports: list[str] = []
    try:
        for node in nodes[:2]:
            poll(partial(is_healthy, node), f"HEALTHY at the site of {node.name}", interval=3)
    except TimeoutError as error:
        error.add_note(reports[-1])
        raise


def wait_for_sessions(node: LinuxHost, path_count: int = 2) -> None:
    command = f"""
        [ $(cat /sys/class/iscsi_session/*/state | grep -c LOGGED_IN) = $(iscsiadm -m node | wc -l) ]
        [ $(cat {_PATHS}/*/device/state | grep -c running) = {path_count} ]"""
    node.wait_until(command, RECOVERY_SECONDS)


def wait_for_usable_paths(node: LinuxHost, path_count: int = 2) -> None:
    """Wait until the node's map has all paths, and multipathd has registered each as usable."""
    wait_for_sessions(node, path_count)
    node.wait_until(f"[ $(dmsetup status $(realpath {DATA}) | grep -oE '[0-9]:[0-9]+ A ' | wc -l) = {path_count} ]")


def assert_fenced(node: LinuxHost, path_count: int = 2) -> None:
    """Assert that a WRITE(10) of block 0, which ext4 and LVM do not use, is refused on each path of ``node``."""
    wait_for_sessions(node, path_count)
    statuses = node.run(f"""
        for path in $(ls {_PATHS}); do
            status={_SG_UNIT_ATTENTION}
            while [ $status = {_SG_UNIT_ATTENTION} ]; do
                sg_raw -R -s 512 -i /dev/zero /dev/$path 2a 0 0 0 0 0 0 0 1 0 2>/dev/null && status=0 || status=$?
            done
            echo $status
        done
    """)
    assert statuses.stdout.split() == [_SG_RESERVATION_CONFLICT] * path_count, f"{node.name} is not fenced"


class Service:
    """The unit ``shop.service`` on ``nodes``. It appends to ``/srv/shop/records``.

    The nodes must share ``directory``, in which each logs its acknowledged records, so that a power cut loses none.
    ``report`` gets a line for each fault.
    """

    def __init__(self, nodes: Sequence[LinuxHost], directory: Path) -> None:
        self.nodes = list(nodes)
        self.report: Callable[[str], object] = print
        self.path_count = 2
        self._directory = directory

    def install(self, node: LinuxHost, pause_seconds: float = 0.2) -> None:
        command = f"{sys.executable} -IS {PROGRAMS}/records.py /srv/shop/records {self._directory}/{node.name}"
        unit = f"[Service]\nEnvironment=PAUSE_SECONDS={pause_seconds}\nExecStart={command}\n"
        write_file(node, "/etc/systemd/system/shop.service", unit)
        node.run("systemctl daemon-reload")

    def read_log(self, node: LinuxHost) -> str:
        log = self._directory / node.name
        return log.read_text() if log.exists() else ""

    def list_records(self, *nodes: LinuxHost) -> list[Acknowledged]:
        """Return the acknowledged records of ``nodes``, by default of all."""
        return [each for node in nodes or self.nodes for each in parse(self.read_log(node), self.nodes.index(node))]

    def list_starts(self) -> list[float]:
        return [start for node in self.nodes for start in parse_starts(self.read_log(node))]

    def measure_since(self, begin: float, min_seconds: float = PAUSE_SECONDS) -> Disruption:
        """Return the outages and restarts since ``begin``, in seconds since the Unix epoch."""
        end = time.time()
        return measure(self.list_records(), self.list_starts(), begin, end, min_seconds)

    def keep_writing(self, node: LinuxHost, seconds: float = 0) -> None:
        """Wait until ``node`` has written several records that are at least ``seconds`` later than this call."""
        since = time.time() + seconds

        def has_written() -> bool:
            # Only the end, because the arrays of a fixture share the interpreter lock with this poll.
            latest = parse(self.read_log(node)[-_TAIL_CHARACTERS:], 0)
            return sum(record.time > since for record in latest) > _RECORDS_OF_A_STEADY_WRITER

        poll(has_written, f"records from {node.name}", RECOVERY_SECONDS + seconds)

    def wait_for_owner(self) -> tuple[LinuxHost, LinuxHost]:
        """Wait until one node writes, and all are online without failures. Return that node and a standby.

        No command repairs Pacemaker, because the cluster must recover without an operator.
        """
        is_calm = _IS_CALM.format(nodes=len(self.nodes))
        self.nodes[0].wait_until(f"{is_calm}\ncrm_resource --wait --timeout 30s\n{is_calm}", RECOVERY_SECONDS)
        (number,) = poll(lambda: active(self.list_records(), time.time()), "a node that writes")
        return self.nodes[number], self.nodes[1 - number % 2]

    def assert_no_record_is_lost(self, reader: LinuxHost) -> None:
        records = self.list_records()
        assert records and not twice(records), "two nodes have written"
        stored = reader.run("dd if=/srv/shop/records bs=1M iflag=direct status=none").stdout
        assert not (lost := missing(records, stored)), f"{len(lost)} records are lost, from {min(lost)} on"

    def assert_undisturbed(self, node: LinuxHost, since: float) -> None:
        """Assert that ``node`` has logged no stop of a resource and no I/O error since then, or since a later start."""
        assert not _DISTURBANCE.findall(read_journal(node, max(since, *self.list_starts())))

    @contextmanager
    def surviving(self, *, restarts: int | range, max_pause: float = math.inf) -> Iterator[tuple[LinuxHost, LinuxHost]]:
        """Yield the owner and the standby for a block that causes a fault and ends it. Then check the whole cluster.

        A failover counts as one of the ``restarts``. ``max_pause`` limits the seconds between two records.
        """
        roles = self.wait_for_owner()
        self.assert_no_record_is_lost(roles[0])  # or an earlier test has failed
        began = time.time()
        yield roles

        owner, standby = self.wait_for_owner()
        wait_until_healthy(self.nodes, rf"owned by \S+:{owner.name}\b")
        wait_for_usable_paths(owner, self.path_count)
        self.keep_writing(owner)

        disruption = self.measure_since(began)
        self.report(f"{disruption}; whole after {time.time() - began:.0f} s")
        self.assert_no_record_is_lost(owner)
        assert_fenced(standby, self.path_count)
        assert disruption.restarts in ([restarts] if isinstance(restarts, int) else restarts)
        assert max(disruption.outage_seconds, default=0) <= max_pause
        self.assert_undisturbed(owner, began)
