"""An active/active group loses its source during a resync, with a power loss at each step of the target (I12)."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from unittest.mock import patch

import pytest

from storage_model.volume import MediumFailure, VolumeError
from target.replication.replica import local_disk, record_changes
from target.replication.replica.replica import Replica
from tests.campaigns.simulation.active_active import ActiveActiveCluster
from tests.campaigns.simulation.features import DATA, LOG, Features
from tests.campaigns.simulation.interrupted_resync import InterruptedResync
from tests.campaigns.simulation.run import Result
from tests.campaigns.simulation.world import run_seed

pytestmark = pytest.mark.sample("none")

_PAIRS = DATA, LOG
_FEATURES = Features(_PAIRS, _PAIRS, is_active_active=True, has_shims=False, has_host_faults=False)
_SEED = 1


def run(steps: Callable[[InterruptedResync], Awaitable[object]], *, is_full: bool = False) -> Result:
    """Run ``steps`` when the target is about to be resynced. At the end, the pairs must be in PAIR and equal."""

    async def script(cluster: ActiveActiveCluster) -> None:
        for host in cluster.hosts:
            host.working = False
        target = cluster.sites.arrays[1]
        target.side_files.is_full = is_full
        scenario = InterruptedResync(cluster, target)
        await scenario.diverge()
        await steps(scenario)

    return run_seed(_SEED, features=_FEATURES, script=script)


def sweep(steps: Callable[[InterruptedResync, int], Awaitable[bool]]) -> list[Result]:
    """Run ``steps`` with the step numbers from 0, until it returns False because there is no such step."""
    results: list[Result] = []
    are_cut: list[bool] = []

    async def run_next(scenario: InterruptedResync) -> None:
        are_cut.append(await steps(scenario, len(results)))

    while all(are_cut):
        result = run(run_next)
        assert not result.violations, f"power loss at step {len(results)}"
        results.append(result)
    return results


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_takeover_succeeds_after_power_loss_of_both_sites_at_each_step_of_resync() -> None:
    async def steps(scenario: InterruptedResync, step: int) -> bool:
        is_cut = await scenario.cut_power_in_resync(step, also_at_source=True)
        await scenario.take_over()
        return is_cut

    results = sweep(steps)
    assert sum(result.outcomes["image restored"] == len(_PAIRS) for result in results) > 10
    assert not any(result.outcomes["no image: dropped after a fault"] for result in results)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_restore_resumes_after_power_loss_at_each_step_of_takeover() -> None:
    async def steps(scenario: InterruptedResync, step: int) -> bool:
        await scenario.lose_source(5)
        return await scenario.take_over(step)

    results = sweep(steps)
    assert len(results) > 10 and all(result.outcomes["image restored"] == len(_PAIRS) for result in results)


def test_source_gets_image_when_it_adopts_takeover_of_inconsistent_replica() -> None:
    """The source has the only consistent copy, but its record says inconsistent from then on."""

    async def steps(scenario: InterruptedResync) -> None:
        await scenario.lose_source(1)
        await scenario.take_over()

    result = run(steps, is_full=True)
    assert not result.violations
    assert result.outcomes["no image: dropped after a fault"] == len(_PAIRS) and not result.outcomes["image restored"]


def test_replica_whose_flush_fails_during_the_save_of_pair_needs_no_image(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fault precedes the durable PAIR, and the record of the lost writes follows it."""
    save_copy_done = record_changes.save_copy_done

    async def script(cluster: ActiveActiveCluster) -> None:
        for host in cluster.hosts:
            host.working = False
        target = cluster.sites.arrays[1]

        async def fail_flush_and_save(replica: Replica, epoch: int) -> bool:
            if (replica.identity.serial, replica.identity.name) != (target.serial, DATA):
                return await save_copy_done(replica, epoch)
            monkeypatch.undo()
            await replica.volume.write(0, await replica.volume.read(0, replica.volume.block_length))
            # Only this volume fails, because the other one of the group may be flushing too.
            failing = patch.object(target.disk.volumes[DATA], "_may_fail", side_effect=MediumFailure("simulated"))
            with failing, suppress(VolumeError):
                await replica.volume.flush()
            is_in_pair = await save_copy_done(replica, epoch)
            await local_disk.handle_disk_error(replica, VolumeError("simulated"))
            return is_in_pair

        monkeypatch.setattr(record_changes, "save_copy_done", fail_flush_and_save)
        await InterruptedResync(cluster, target).diverge()

    result = run_seed(_SEED, features=_FEATURES, script=script)
    assert not result.violations
    assert result.outcomes["no image: writes lost"] or result.outcomes["no image: dropped after a fault"]
