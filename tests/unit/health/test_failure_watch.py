"""The detection of hosts whose reads or writes keep failing, and the harmless failures that resemble that."""

import pytest

from storage_model.volume import SpaceExhausted
from target.api.health_report import Kind, Level
from target.api.site_facts import FileSystemFacts, HostFailure, SiteFacts, VolumeFacts
from target.health.evaluate import evaluate_health
from target.health.failure_watch import FailureWatch
from target.health.selection import select_volumes
from target.iscsi.login_refusals import LoginRefusals
from tests.conformance.scsi.bench import BLOCK, NEXUS_A, NEXUS_B, make_bench
from tests.support.cdbs import RESERVE_6, read_cdb, write_cdb
from tests.support.health import format_health

HOST = NEXUS_A.initiator_name
READ = read_cdb(0, 1), b""
WRITE = write_cdb(0, 1), bytes(BLOCK)


async def list_reports(bench, act, seconds=60):
    """Await ``act`` once per second, and return the failures of each second in which there are any."""
    watch = FailureWatch()
    reports = {}
    for now in range(seconds):
        await act(now)
        watch.sample([bench.lu], now, 0.0)
        reports |= {now: watch.failures[0]} if watch.failures else {}
    return reports


@pytest.mark.parametrize(("operation", "command"), [("read", READ), ("write", WRITE)])
@pytest.mark.parametrize(
    ("failing", "trying", "expected"), [(20, 60, range(10, 22)), (20, 20, range(10, 49)), (9, 60, [])]
)
async def test_failures_are_reported_after_10_s_and_end_by_themselves(operation, command, failing, trying, expected):
    bench = make_bench()
    bench.volume.fail(operation, times=failing)

    async def act(now):
        if now < trying:
            await bench.run(*command)

    reports = await list_reports(bench, act)
    assert list(reports) == list(expected)
    assert all((each.host, each.is_write) == (HOST, operation == "write") for (each,) in reports.values())


async def test_failures_among_successes_are_partial():
    bench = make_bench()
    bench.volume.fail("read", at=0)

    async def act(now):
        await bench.refused(*READ)
        await bench.good(read_cdb(100, 1))

    assert {each.is_partial for (each,) in (await list_reports(bench, act)).values()} == {True}


async def test_lack_of_space_is_a_failure_although_it_is_a_write_protection():
    bench = make_bench()
    bench.volume.fail("write", SpaceExhausted("full"))
    (failure,) = (await list_reports(bench, lambda now: bench.refused(*WRITE), 11))[10]
    assert (failure.sense_key, failure.asc_ascq, failure.is_partial) == (7, 0x2707, False)


async def test_two_errors_whose_retries_succeed_are_no_series():
    bench = make_bench()

    async def act(now):
        if now in (0, 20):
            bench.volume.fail("read", times=1)
            await bench.refused(*READ)
        elif now == 1:
            await bench.good(*READ)

    assert await list_reports(bench, act) == {}


async def test_unit_that_its_host_has_stopped_is_no_failure():
    bench = make_bench()
    await bench.good("1b 00 00 00 00 00")
    assert await list_reports(bench, lambda now: bench.refused(*READ)) == {}


async def test_forgotten_failures_are_not_reported_once_their_cause_has_ended():
    bench = make_bench()
    bench.volume.fail("write")
    watch = FailureWatch()
    for now in range(12):
        await bench.refused(*WRITE)
        watch.sample([bench.lu], now, 0.0)
    assert watch.failures

    watch.forget(0)
    watch.sample([bench.lu], 12, 0.0)
    assert not watch.failures


async def test_invalid_command_is_no_failure():
    bench = make_bench()
    assert await list_reports(bench, lambda now: bench.refused(read_cdb(bench.blocks, 1))) == {}


async def test_reservation_conflict_is_no_failure():
    bench = make_bench()
    await bench.good(RESERVE_6, nexus=NEXUS_B)

    async def act(now):
        assert (await bench.run(*WRITE)).status.name == "RESERVATION_CONFLICT"

    assert await list_reports(bench, act) == {}


async def test_write_protection_is_no_failure():
    bench = make_bench(write_protected=True)
    assert await list_reports(bench, lambda now: bench.refused(*WRITE)) == {}


def evaluate(sense_key, asc_ascq, free_bytes, *, is_partial=False):
    failure = HostFailure(HOST, True, sense_key, asc_ascq, is_partial, 1.0)
    disk = FileSystemFacts("/srv", 1 << 30, free_bytes, unallocated_bytes=1 << 30, volumes=("db",))
    volume = VolumeFacts("db", 0, 1 << 30, host_failures=(failure,))
    return evaluate_health(SiteFacts("berlin", "1", (volume,), file_systems=(disk,)), None, {}, 20.0)


def test_full_disk_is_one_line_and_its_consequence_sets_the_level():
    health = evaluate(7, 0x2707, 0)
    assert [(each.kind, each.cause) for each in health.findings] == [
        (Kind.HOST_CANNOT_WRITE, "berlin: /srv has only 0 B free, of 1.0 GiB"),
        (Kind.LOW_SPACE, ""),
    ]
    assert health.level is Level.NO_SERVICE and health.summary.startswith("berlin: /srv has only 0 B free")
    _, line = format_health(health)
    assert f"this affects db (the writes of {HOST} fail at berlin)" in line


@pytest.mark.parametrize(("sense_key", "asc_ascq", "free_bytes"), [(3, 0x0C00, 0), (7, 0x2707, 1 << 29)])
def test_failure_that_no_full_disk_explains_has_its_own_line(sense_key, asc_ascq, free_bytes):
    health = evaluate(sense_key, asc_ascq, free_bytes)
    assert health.summary.startswith(f"the writes of {HOST} fail at berlin: ")
    assert [each.cause for each in health.findings if each.cause] == []


def test_each_full_disk_names_only_its_own_effects_on_the_selected_volumes():
    failure = HostFailure(HOST, True, 7, 0x2707, False, 1.0)
    volumes = tuple(VolumeFacts(name, lun, 1 << 30, host_failures=(failure,)) for lun, name in enumerate(("db", "log")))
    low = FileSystemFacts("/low", 1 << 30, 1 << 25, unallocated_bytes=1 << 30)
    full = FileSystemFacts("/full", 1 << 30, 0, unallocated_bytes=1 << 30, volumes=("db", "log"))
    health = evaluate_health(SiteFacts("berlin", "1", volumes, file_systems=(low, full)), None, {}, 20.0)

    headline, of_low, of_full = format_health(select_volumes(health, ["log"]))
    assert "berlin: /full has only" in headline and "affects" not in of_low and "this affects log (" in of_full


def test_partial_failure_is_only_a_risk():
    assert evaluate(3, 0x0C00, 1 << 29, is_partial=True).level is Level.AT_RISK


def test_refusals_need_a_series_and_end_with_a_login_or_after_two_minutes():
    refusals = LoginRefusals()
    assert [refusals.record_refusal(HOST, now) for now in (0, 200, 201)] == [True, True, False]
    assert refusals.list_refused_hosts(201) == []
    refusals.record_refusal(HOST, 202)
    assert (refusals.list_refused_hosts(322), refusals.list_refused_hosts(323)) == ([HOST], [])

    for now in range(400, 403):
        refusals.record_refusal(HOST, now)
    refusals.record_login(HOST)
    assert refusals.list_refused_hosts(403) == []
