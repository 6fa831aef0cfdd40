"""The detection of hosts whose writes stay pending, or are rejected."""

import pytest

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_cdb import OperationCode
from target.api.health_report import Kind, Level
from target.api.site_facts import HostWrites, SiteFacts, VolumeFacts, WriteState
from target.health.evaluate import evaluate_health
from target.health.write_watch import WriteWatch
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.task import PEER_NEXUS, ScsiTask
from target.volumes.memory_volume import MemoryVolume

HOST = ITNexus("iqn.2026-11.org.example:app", bytes(6))


@pytest.fixture
def unit() -> LogicalUnit:
    return LogicalUnit(0, MemoryVolume(1 << 20), UnitIdentity("disk"))


def has_state(watch: WriteWatch, state: WriteState) -> bool:
    return any(each.state is state for each in watch.list_hosts(0))


@pytest.mark.parametrize(
    ("nexus", "code", "starts", "seconds", "expected"),
    [
        (HOST, OperationCode.WRITE_10, [0], 25, range(20, 25)),
        (HOST, OperationCode.WRITE_16, range(30), 12, range(20, 41)),
        (HOST, OperationCode.WRITE_10, [0, 19], 19, []),
        (HOST, OperationCode.WRITE_10, range(30), 9, []),
        (HOST, OperationCode.UNMAP, [0], 40, []),
        (HOST, OperationCode.TEST_UNIT_READY, [0], 40, []),
        (PEER_NEXUS, OperationCode.WRITE_10, [0], 40, []),
    ],
)
def test_host_is_stalled_after_10_s_with_a_write_older_than_10_s(unit, nexus, code, starts, seconds, expected) -> None:
    watch = WriteWatch()
    tasks = {start: ScsiTask(nexus, 0, start, bytes([code])) for start in starts}
    reported = []
    for now in range(60):
        if now in tasks:
            unit.tasks.add(tasks[now])
        if now - seconds in tasks:
            unit.tasks.remove(tasks[now - seconds])
        watch.sample([unit], now)
        reported += [now] if has_state(watch, WriteState.STALLED) else []

    assert reported == list(expected)
    assert watch.list_hosts(0) == []


@pytest.mark.parametrize(
    ("rejected", "admitted", "expected"),
    [(range(0, 25, 5), [], range(20, 41)), (range(0, 25, 5), [23], range(20, 23)), ([0, 25, 50], [], [])],
)
def test_only_an_unbroken_series_of_rejections_counts(unit, rejected, admitted, expected) -> None:
    watch = WriteWatch()
    reported = []
    for now in range(60):
        if now in rejected:
            unit.host_results.rejected.add(HOST.initiator_name)
        if now in admitted:
            unit.host_results.admitted.add(HOST.initiator_name)
        watch.sample([unit], now)
        reported += [now] if has_state(watch, WriteState.REJECTED) else []
    assert reported == list(expected)


def test_stalled_host_is_at_risk() -> None:
    volume = VolumeFacts("db", 0, 1 << 20, writes=(HostWrites(HOST.initiator_name, WriteState.STALLED),))
    (finding,) = evaluate_health(SiteFacts("berlin", "1", (volume,)), None, {}, 0.0).findings
    assert (finding.kind, finding.level) == (Kind.HOST_CANNOT_WRITE, Level.AT_RISK)
