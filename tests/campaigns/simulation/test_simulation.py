"""Short runs of the simulator: seeds pass and are reproducible, and the checkers are accurate."""

import asyncio
import gc
import os
import shutil
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

import target.array.peering.peer
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairState, Side
from storage_model.process.version import COMMIT_FILE
from storage_model.volume import MediumFailure
from target.array.array import Array
from target.runtime.background_tasks import BackgroundTasks
from target.testing.harness.processes import ROOT
from tests.campaigns.simulation.active_active import ActiveActiveCluster
from tests.campaigns.simulation.arrays import REGIONS
from tests.campaigns.simulation.disks import BLOCK, Disk, SimulatedVolume, numbered
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.features import DATA, LOG, Change, Features, Schedule, draw_features
from tests.campaigns.simulation.groups import Groups, lba_of
from tests.campaigns.simulation.hosts import WORKERS, Host
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.ledger import Ledger
from tests.campaigns.simulation.registers import Outcome, Registers
from tests.campaigns.simulation.run import run_until_violation
from tests.campaigns.simulation.sites import SimulatedSites
from tests.campaigns.simulation.world import run_seed
from tests.support.campaigns import sampled

pytestmark = pytest.mark.sample("none")


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize("seed", sampled(range(112, 128), 4))
def test_seed_passes(seed: int) -> None:
    result = run_seed(seed)
    assert not result.violations
    assert result.events > 1000 and result.checked > 20


def test_write_that_was_read_during_a_copy_is_read_at_the_s_vol_once_it_is_in_sync() -> None:
    """The copy ends while that write is in flight. The S-VOL must not return the older data afterwards."""
    assert not run_seed(283).violations


def test_proposal_of_an_ended_connection_does_not_overtake_the_next_status() -> None:
    """A slow S-VOL gets to a resync after two reconnections, between which the P-VOL has changed the keys alone."""
    assert not run_seed(428).violations


def test_refusal_of_an_aborted_pair_change_is_no_unhandled_exception() -> None:
    assert not run_seed(1490573612).violations


def test_seeds_cover_each_fault_schedule_and_option() -> None:
    drawn = [draw_features(seed) for seed in range(200)]
    active_active = [features for features in drawn if features.is_active_active]
    assert {features.schedule for features in active_active} == set(Schedule)
    assert {features.change for features in active_active} == {None, *Change}
    for option in ("group", "has_shims", "has_operator", "fencing", "uses_leases"):
        assert {bool(getattr(features, option)) for features in active_active} == {False, True}


@pytest.mark.parametrize(("length", "lands"), [(REGION_BYTES, False), (4 * BLOCK, True)])
async def test_resync_write_torn_by_crash_is_not_reported_as_host_write(length: int, lands: bool) -> None:
    """Old data in a torn resync write can look like a write after PREEMPT AND ABORT."""
    disk = Disk(Random(1), Journal())
    landed: list[int] = []
    disk.landed = lambda volume, number: landed.append(number)
    volume = SimulatedVolume(disk, "data0", 2 * REGION_BYTES)
    write = asyncio.create_task(volume.write(0, numbered(6, length // BLOCK)))
    await asyncio.sleep(0)
    volume.crash(power=False)
    write.cancel()
    assert set(landed) == ({6} if lands else set())
    assert any(volume.live)


def test_flush_from_the_cleanup_of_a_killed_array_does_not_block_the_next_process() -> None:
    """An array that is killed during its start closes its volumes. Later flushes must not wait for that one."""

    async def script(cluster: ActiveActiveCluster) -> None:
        array = cluster.sites.arrays[0]
        volume = array.disk.volumes[DATA]

        async def flush_on_exit(_: object) -> None:
            try:
                await asyncio.Future()
            finally:
                await volume.flush()

        array.run_in_array(flush_on_exit)
        await asyncio.sleep(0.1)
        array.kill(power=False)
        array.start()
        await asyncio.wait_for(volume.flush(), 1.0)

    features = Features((DATA,), is_active_active=True, has_shims=False, has_host_faults=False)
    assert not run_seed(0, features=features, script=script).violations


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("fetches", [False, True])
def test_s_vol_power_loss_may_lose_unflushed_write_only_until_p_vol_has_fetched_it(whole: bool, fetches: bool) -> None:
    """A write that the new P-VOL acknowledged during the fetch must never be lost."""
    registers = Registers(Journal(), ("1", "2"), ("data",), lambda pair, serial: serial, lambda pair, serial: True)
    created = PairEpoch(1, "1", PairState.COPY)
    swapped = PairEpoch(3, "2", PairState.COPY, Side.S_VOL)
    registers.decided("data", PairEpoch(), created)
    before = replace(created, epoch=2, state=PairState.PSUS)
    registers.decided("data", created, before)
    if fetches:
        registers.decided("data", before, swapped)
    registers.end_write(registers.begin_write("data", "2" if fetches else "1", range(1), 7), Outcome.ACKNOWLEDGED)
    if not fetches:
        registers.decided("data", before, swapped)
    registers.lost_power("1", lambda pair: swapped, lambda pair: whole)
    (read,) = registers.begin_read("data", "2", range(1))
    assert sorted(read.seen) == ([7] if whole or fetches else [0, 7])


@pytest.mark.parametrize("in_time", [False, True])
def test_unflushed_write_may_be_lost_after_s_vol_power_loss_and_takeover(
    in_time: bool,
) -> None:
    registers = Registers(Journal(), ("1", "2"), ("data",), lambda pair, serial: serial, lambda pair, serial: True)
    created = PairEpoch(1, "1", PairState.COPY)
    registers.decided("data", PairEpoch(), created)
    registers.mirroring("data", "2")
    write = registers.begin_write("data", "1", range(1), 7)
    if in_time:  # unflushed, so the power loss may discard it too
        registers.end_write(write, Outcome.ACKNOWLEDGED)
    registers.lost_power("2", lambda pair: created, lambda pair: True)
    if not in_time:
        registers.end_write(write, Outcome.ACKNOWLEDGED)
    registers.decided("data", created, PairEpoch(2, "2", PairState.PSUE, superseded="1"))
    (read,) = registers.begin_read("data", "2", range(1))
    assert sorted(read.seen) == [0, 7]


@pytest.mark.parametrize(("late", "again", "seen"), [(True, False, [0, 7]), (False, False, [0]), (True, True, [0])])
def test_write_that_outlived_its_session_may_be_applied_in_next_epoch(late: bool, again: bool, seen: list[int]) -> None:
    """The write can wait in the array during a swap, but not beyond its host's next session."""
    registers = Registers(Journal(), ("1", "2"), ("data",), lambda pair, serial: serial, lambda pair, serial: False)
    created = PairEpoch(1, "1", PairState.COPY)
    split = PairEpoch(2, "1", PairState.PSUS, s_vol_writable=True)
    registers.decided("data", PairEpoch(), created)
    registers.decided("data", created, split)
    registers.end_write(registers.begin_write("data", "1", range(8, 9), 3), Outcome.ACKNOWLEDGED)
    registers.end_write(registers.begin_write("data", "2", range(1), 7), Outcome.UNKNOWN)
    registers.decided("data", split, PairEpoch(3, "2", PairState.COPY, Side.S_VOL))
    if again:
        registers.end_write(registers.begin_write("data", "2", range(1), 9), Outcome.REFUSED)
    if late:
        registers.landed("2", "data", 7)
    (read,) = registers.begin_read("data", "2", range(1))
    assert sorted(read.seen) == seen


@pytest.mark.parametrize("outlived", [False, True])
def test_write_in_flight_during_swap_may_reach_both_arrays(outlived: bool) -> None:
    """The write is mirrored from the new P-VOL and acknowledged, and then the peer takes over."""
    registers = Registers(Journal(), ("1", "2"), ("data",), lambda pair, serial: serial, lambda pair, serial: True)
    created = PairEpoch(1, "1", PairState.COPY)
    split = PairEpoch(2, "1", PairState.PSUS, s_vol_writable=True)
    swapped = PairEpoch(3, "2", PairState.COPY, Side.S_VOL)
    registers.decided("data", PairEpoch(), created)
    registers.decided("data", created, split)
    registers.end_write(registers.begin_write("data", "1", range(8, 9), 3), Outcome.ACKNOWLEDGED)
    write = registers.begin_write("data", "2", range(1), 7)
    if outlived:
        registers.end_write(write, Outcome.UNKNOWN)
    registers.decided("data", split, swapped)
    registers.landed("2", "data", 7)
    if not outlived:
        registers.end_write(write, Outcome.ACKNOWLEDGED)
    registers.decided("data", swapped, PairEpoch(4, "1", PairState.PSUE, superseded="2"))
    (read,) = registers.begin_read("data", "1", range(1))
    assert sorted(read.seen) == [0, 7]


@pytest.mark.parametrize("unnoticed", [False, True])
def test_resync_from_s_vol_that_lost_power_may_lose_unflushed_write(unnoticed: bool) -> None:
    """The P-VOL's array enters PAIR without noticing the power loss."""
    registers = Registers(Journal(), ("1", "2"), ("data",), lambda pair, serial: serial, lambda pair, serial: True)
    created = PairEpoch(1, "1", PairState.COPY)
    registers.decided("data", PairEpoch(), created)
    registers.end_write(registers.begin_write("data", "1", range(1), 6), Outcome.ACKNOWLEDGED)
    registers.end_flush("data", "1", registers.begin_flush("data", "1"))
    registers.end_write(registers.begin_write("data", "1", range(1), 7), Outcome.ACKNOWLEDGED)
    if unnoticed:
        registers.lost_power("2", lambda pair: created, lambda pair: False)
    registers.mirroring("data", "2")
    if not unnoticed:
        registers.lost_power("2", lambda pair: created, lambda pair: True)
    registers.named("data", "2")
    registers.decided("data", created, PairEpoch(2, "1", PairState.COPY, Side.S_VOL))
    (read,) = registers.begin_read("data", "1", range(1))
    assert sorted(read.seen) == [6, 7]


@pytest.mark.parametrize("late", [False, True])
def test_write_concurrent_with_split_may_be_discarded_by_swap(late: bool) -> None:
    """The writable S-VOL's data is discarded while the acknowledgement is in flight."""
    registers = Registers(Journal(), ("1", "2"), ("data",), lambda pair, serial: serial, lambda pair, serial: True)
    created = PairEpoch(1, "1", PairState.COPY)
    split = PairEpoch(2, "1", PairState.PSUS, s_vol_writable=True)
    registers.decided("data", PairEpoch(), created)
    registers.mirroring("data", "2")
    write = registers.begin_write("data", "2", range(1), 7)
    registers.decided("data", created, split)
    registers.end_write(registers.begin_write("data", "1", range(8, 9), 3), Outcome.ACKNOWLEDGED)
    if not late:
        registers.end_write(write, Outcome.ACKNOWLEDGED)
    registers.named("data", "1")
    registers.decided("data", split, PairEpoch(3, "2", PairState.COPY, Side.S_VOL))
    if late:
        registers.end_write(write, Outcome.ACKNOWLEDGED)
    (read,) = registers.begin_read("data", "2", range(1))
    assert sorted(read.seen) == [0, 7]


@pytest.mark.parametrize("alone", [False, True])
def test_split_committed_after_mirroring_stopped_may_leave_old_data_on_s_vol(alone: bool) -> None:
    """The P-VOL's array has voted, and is writing unmirrored when the S-VOL's array commits."""
    mirrors = [True]
    registers = Registers(
        Journal(), ("1", "2"), ("data",), lambda pair, serial: serial, lambda pair, serial: mirrors[0]
    )
    created = PairEpoch(1, "1", PairState.COPY)
    split = PairEpoch(2, "1", PairState.PSUS, s_vol_writable=True)
    registers.decided("data", PairEpoch(), created)
    registers.mirroring("data", "2")
    registers.end_write(registers.begin_write("data", "1", range(1), 6), Outcome.ACKNOWLEDGED)
    mirrors[0] = not alone
    registers.end_write(registers.begin_write("data", "1", range(1), 7), Outcome.ACKNOWLEDGED)
    registers.decided("data", created, split)
    (here,), (there,) = (registers.begin_read("data", serial, range(1)) for serial in ("1", "2"))
    assert sorted(here.seen) == [7]
    assert sorted(there.seen) == ([6, 7] if alone else [7])


@pytest.mark.parametrize("fetched", [False, True])
def test_p_vol_may_hold_any_data_if_pair_is_deleted_during_fetch(fetched: bool) -> None:
    registers = Registers(Journal(), ("1", "2"), ("data",), lambda pair, serial: serial, lambda pair, serial: False)
    created = PairEpoch(1, "1", PairState.COPY)
    swapped = PairEpoch(2, "2", PairState.COPY, Side.S_VOL)
    registers.decided("data", PairEpoch(), created)
    registers.end_write(registers.begin_write("data", "1", range(1), 7), Outcome.ACKNOWLEDGED)
    registers.decided("data", created, swapped)
    if fetched:
        registers.mirroring("data", "2")
    registers.decided("data", swapped, PairEpoch(3))
    (read,) = registers.begin_read("data", "2", range(1))
    assert read.anything is not fetched


def test_swapped_p_vol_counts_as_complete_once_it_has_reached_pair() -> None:
    ledger = Ledger(Journal(), ("1", "2"), ("data",))
    swapped = PairEpoch(3, "2", PairState.COPY, Side.S_VOL)
    ledger.saved("1", "data", PairRecord(prepared=swapped))
    ledger.saved("2", "data", PairRecord(swapped, PairState.COPY))
    assert ledger.truth("data") == swapped and not ledger.whole("data")
    for state in (PairState.PAIR, PairState.PSUE):
        ledger.saved("2", "data", PairRecord(swapped, state, was_in_sync=True))
        assert ledger.whole("data")


def test_blocks_of_dependent_writes_exist_and_have_no_other_writer() -> None:
    others = {lba for index in range(3 * WORKERS) for unit in Host._units(index) for lba in unit}
    for lba in map(lba_of, range(3)):
        assert lba not in others and lba * BLOCK < min(REGIONS[LOG], REGIONS[DATA]) * REGION_BYTES


def test_suspended_s_vols_that_are_not_crash_consistent_are_detected() -> None:
    """No mutant reaches this check, because a non-atomic suspension is detected first."""
    journal = Journal()
    serials = ("1", "2")
    pairs = (DATA, LOG)
    ledger = Ledger(journal, serials, pairs)
    numbers = {LOG: 10, DATA: 11}
    groups = Groups(journal, ledger, serials, pairs, lambda serial, pair, lba: numbers[pair], lambda pair, serial: True)
    mirroring = PairRecord(PairEpoch(1, "1", PairState.COPY), PairState.PAIR, was_in_sync=True)
    for pair in pairs:
        ledger.saved("1", pair, PairRecord(prepared=mirroring.committed))
        ledger.saved("2", pair, mirroring)
        ledger.saved("1", pair, mirroring)
    for number, step in ((10, 1), (11, 1), (12, 2)):
        groups.step(number, step)
    groups.done(0, 1, "1", groups.mirroring("1"))
    suspended = replace(mirroring, state=PairState.PSUE)
    groups.saved("1", dict.fromkeys(pairs, mirroring), dict.fromkeys(pairs, suspended))
    groups.check()
    assert groups.images == 1 and not journal.violations
    numbers[DATA] = 12  # the data of a step that the log does not have
    groups.check()
    assert "not crash-consistent" in journal.violations[0]


@pytest.mark.parametrize("named", ["", "1", "2"])
def test_split_brain_resync_is_a_violation_unless_its_source_was_named(named: str) -> None:
    """Both arrays force a takeover, the one with the lower epoch adopts the higher, and the pair is resynced."""
    journal = Journal()
    serials = ("1", "2")
    pairs = (DATA,)
    ledger = Ledger(journal, serials, pairs)
    registers = Registers(journal, serials, pairs, lambda pair, serial: None, lambda pair, serial: False)
    ledger.decided.append(registers.decided)
    ledger.split_brain_listeners.append(registers.on_split_brain)
    mirroring = PairEpoch(1, "1", PairState.COPY)
    one = PairEpoch(2, "1", PairState.PSUE, superseded="2")
    other = PairEpoch(3, "2", PairState.PSUE, superseded="1")

    def decided(value: PairEpoch, *at: str) -> None:
        for serial in at:
            ledger.saved(serial, DATA, PairRecord(value, value.state, was_in_sync=True))

    ledger.saved("1", DATA, PairRecord(prepared=mirroring))
    decided(mirroring, "2", "1")
    for serial, value in (("1", one), ("2", other)):
        ledger.forced(DATA, serial)
        decided(value, serial)
    assert ledger.is_split_brain(DATA) and ledger.truth(DATA) == other and not journal.violations
    decided(other, "1")
    assert not ledger.is_split_brain(DATA)
    if named:
        registers.named(DATA, named)
    resynced = PairEpoch(4, "2", PairState.COPY, Side.P_VOL)
    ledger.saved("2", DATA, PairRecord(other, other.state, prepared=resynced))
    decided(resynced, "1")
    assert bool(journal.violations) is (named != "2")


def test_two_forced_epochs_at_one_array_are_not_a_split_brain() -> None:
    """Array 2 forces a takeover, which array 1 adopts, and then a deletion. Only 1's takeover is a split brain."""
    journal = Journal()
    serials = ("1", "2")
    pairs = (DATA,)
    ledger = Ledger(journal, serials, pairs)
    split_brains: list[str] = []
    ledger.split_brain_listeners.append(split_brains.append)
    registers = Registers(journal, serials, pairs, lambda pair, serial: None, lambda pair, serial: False)
    ledger.decided.append(registers.decided)
    ledger.split_brain_listeners.append(registers.on_split_brain)
    promoted = PairEpoch(2, "2", PairState.PSUE, superseded="1")
    deleted = PairEpoch(3)
    again = PairEpoch(3, "1", PairState.PSUE, superseded="2")
    mirroring = PairEpoch(1, "1", PairState.COPY)

    def decided(value: PairEpoch, *at: str) -> None:
        for serial in at:
            ledger.saved(serial, DATA, PairRecord(value, value.state, was_in_sync=True))

    ledger.saved("1", DATA, PairRecord(prepared=mirroring))
    decided(mirroring, "2", "1")
    ledger.forced(DATA, "2")
    decided(promoted, "2", "1")
    ledger.given_up(DATA, "2")
    decided(deleted, "2")
    assert not split_brains and not ledger.is_split_brain(DATA)
    ledger.forced(DATA, "1", incomplete=True)
    decided(again, "1")
    assert split_brains == [DATA] and ledger.is_split_brain(DATA) and not journal.violations
    registers.end_write(registers.begin_write(DATA, "2", range(1), 7), Outcome.ACKNOWLEDGED)
    (there,), (here,) = (registers.begin_read(DATA, serial, range(1)) for serial in ("2", "1"))
    assert sorted(there.seen) == [7] and here.anything


def test_each_forced_takeover_needs_a_request_and_a_lone_arming_uses_up_none() -> None:
    journal = Journal()
    ledger = Ledger(journal, ("1", "2"), (DATA,))

    def commit_alone(epoch: int, *, forced_at: int, should_arm: bool) -> None:
        value = PairEpoch(epoch, "2", PairState.PSUE, superseded="1", should_arm=should_arm)
        ledger.saved("2", DATA, PairRecord(value, value.state, was_in_sync=True, forced_at=forced_at))

    ledger.forced(DATA, "2", incomplete=True)
    commit_alone(1, forced_at=10, should_arm=False)
    ledger.forced(DATA, "2")
    commit_alone(2, forced_at=10, should_arm=True)
    commit_alone(3, forced_at=20, should_arm=True)
    assert not journal.violations

    commit_alone(4, forced_at=30, should_arm=False)
    assert "epoch 4 without the peer's vote" in journal.violations[0]


def digest_in_subprocess(seed: int, hash_seed: int, checkout: Path = ROOT) -> str:
    command = [sys.executable, "-m", "tests.campaigns.simulation", "--seed", str(seed)]
    environment = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
    run = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, timeout=60, check=True)
    last = run.stdout.splitlines()[-1]
    assert last.startswith("digest ")
    return last.removeprefix("digest ")


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize("seed", [120, 121])
def test_seed_gives_same_digest_in_every_process(seed: int) -> None:
    one, other = (digest_in_subprocess(seed, hash_seed) for hash_seed in (1, 2))
    assert one == other
    assert run_seed(seed, verbose=True, digest=True).digest == one


def test_seed_gives_same_digest_in_a_checkout_with_another_version_and_path(tmp_path: Path) -> None:
    for package in ("storage_model", "target", "initiator_shim", "tests"):
        shutil.copytree(ROOT / package, tmp_path / package)
    # With a year of five digits, the version is longer than that of any real commit.
    (tmp_path / COMMIT_FILE.relative_to(ROOT)).write_text(f"12027-01-01 {'a' * 40} dirty")

    result = run_seed(3, digest=True)
    assert any(kind.startswith("pairvol ") for kind in result.outcomes), "no command has fetched an array's version"
    assert digest_in_subprocess(3, 1, tmp_path) == result.digest


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_seed_gives_same_digest_regardless_of_earlier_runs() -> None:
    digests = [run_seed(seed, digest=True).digest for seed in (110, 111, 110, 111)]
    assert digests[:2] == digests[2:] and digests[0] != digests[1]


def surroundings() -> tuple[object, ...]:
    descriptors = len(os.listdir("/proc/self/fd"))
    return time.time, time.monotonic, vars(target.array.peering.peer)["read_boot_id"], descriptors


def test_run_restores_patched_globals_and_leaks_no_descriptors() -> None:
    before = surroundings()
    _ = run_seed(107)
    assert surroundings() == before


def test_process_killed_at_end_of_run_leaves_nothing_to_garbage_collector(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Closing its coroutines must leak neither a real event loop nor the tasks started by ``finally`` blocks."""
    left: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", lambda unraisable: left.append(unraisable.object))
    sites = SimulatedSites(107, draw_features(107))
    ended: list[object] = []
    begun = asyncio.Event()

    async def stop() -> None:
        try:
            begun.set()
            await asyncio.Event().wait()
        finally:
            ended.append(asyncio.get_running_loop())
            await asyncio.gather(asyncio.sleep(0), asyncio.sleep(0))

    async def main() -> None:
        _ = Process("array", sites.network.machine("array"), sites.loop).start(stop())
        await begun.wait()

    run_until_violation(sites, main())
    gc.collect()
    assert ended == [sites.loop] and not left


@pytest.mark.parametrize("error", [KeyError("bug"), MediumFailure("no disk has failed")])
def test_exception_that_a_background_task_only_logs_is_a_violation(error: Exception) -> None:
    async def fail() -> None:
        raise error

    async def spawn(array: Array) -> None:
        BackgroundTasks("test").add(asyncio.create_task(fail()))

    async def script(cluster: ActiveActiveCluster) -> None:
        array = cluster.sites.arrays[0]
        array.disk.device.fault_count = array.state.device.fault_count = 0
        array.run_in_array(spawn)

    features = Features((DATA,), is_active_active=True, has_shims=False, has_host_faults=False)
    (violation,) = run_seed(0, features=features, script=script).violations
    assert "array-a logged an exception" in violation
