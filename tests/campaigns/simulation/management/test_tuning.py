"""The copy rate, the copy priority, the verify interval and the write cache of a volume, as commands set them."""

import asyncio
import json
from collections.abc import Callable
from unittest.mock import patch

import pytest

from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairVerb
from target.management.pair_control import operations
from target.runtime.host_load import HostLoad
from target.runtime.pacer import PacedJob
from tests.campaigns.simulation.management.steps import BAD_DATA, GOOD_DATA, NEW_DATA, SETTLE_SECONDS, Scenario, fill
from tests.campaigns.simulation.management.world import VAULT, World

pytestmark = pytest.mark.sample("none")


async def read_tuning(world: World, name: str, site: str = "berlin") -> dict[str, object]:
    volumes = json.loads(await world.must("volume list --json", site))["volumes"]
    return next(each["tuning"] for each in volumes if each["name"] == name)


async def start_resync(world: World, name: str, data: bytes) -> None:
    await world.must(f"pair split {name}")
    await fill(world, name, data)
    await world.must(f"pair resync {name}")


async def copy_rate_changes_during_a_resync(world: World) -> None:
    assert "copy rate 128KiB" in await world.must("volume add new 1M --active-passive --copy-rate 128K")
    await start_resync(world, "new", NEW_DATA)
    await asyncio.sleep(1)
    assert "throttled to 128.0 KiB/s" in (await world.pairvol("status")).output

    await world.must("volume set new --copy-rate 64K", "paris")
    await asyncio.sleep(2)
    assert "throttled to 64.0 KiB/s" in (await world.pairvol("status")).output

    await world.must("volume set new --copy-rate default")
    await world.must("pair wait new -t 3")
    assert await read_tuning(world, "new", "paris") == {}


async def swap_succeeds_although_a_setting_commits_after_its_plan(world: World) -> None:
    """After an upgrade, the arrays commit the cache setting just after ``pair wait`` has returned."""
    send = operations._send_takeover_step
    control = world.sites["berlin"].array.volumes["log"].control

    async def configure_and_send(*arguments, **options):
        configure = PairRequest(PairVerb.CONFIGURE, control.serial)
        await world.sites["berlin"].process.start(control.request(configure))
        return await send(*arguments, **options)

    epoch = control.epoch
    with patch.object(operations, "_send_takeover_step", configure_and_send):
        await world.must("pair swap log", "paris")
    assert (control.epoch, control.replica.role) == (epoch + 2, PairRole.S_VOL)


async def only_the_volume_with_a_short_interval_is_verified(world: World) -> None:
    await world.must("volume set log --verify-every 30s", "paris")
    await asyncio.sleep(60)
    controls = world.sites["berlin"].array.volumes.list_controls(["db", "log"])
    assert [each.replica.identity.name for each in controls if each.replica.copy.verify_progress] == ["log"]


async def tuning_outlasts_modes_restarts_and_backups(world: World) -> None:
    await world.must("volume set solo --copy-priority low")
    await world.must("volume set solo --active-passive --copy-rate 1G --force")
    await world.must("volume set solo --active-active --verify-every never --force")
    await world.sites["paris"].stop()
    await world.sites["paris"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    assert "solo: copy rate 1GiB, copy priority low, verify every never" in await world.must("volume list", "paris")
    (control,) = world.sites["paris"].array.volumes.list_controls(["solo"])
    assert (control.status().copy_rate, control.replica.unit.get_tuning().copy_priority) == (1 << 30, "low")

    await world.must(f"backup add solo {await world.start_vault()} --every 52w")
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("backup promote solo latest --force", VAULT)
    assert await read_tuning(world, "solo", VAULT) == {"copy_rate": 1 << 30, "copy_priority": "low", "verify_every": 0}


async def only_the_name_of_a_group_tunes_all_its_volumes(world: World) -> None:
    for name in ("one", "two"):
        await world.must(f"volume add {name} 1M --active-passive --group both")
    await world.must("volume set both --copy-priority low")
    assert "is unchanged" in await world.must("volume set both --copy-priority low")
    await world.must("volume set one --fence data --copy-priority high")
    assert [(await read_tuning(world, name, "paris"))["copy_priority"] for name in ("one", "two")] == ["high", "low"]


async def local_volume_of_a_replicated_group_is_tuned(world: World) -> None:
    for name in ("one", "two"):
        await world.must(f"volume add {name} 1M --local --group both")
    await world.must("volume set one --active-passive --force")

    line = "volume set both --copy-priority low --copy-rate 1M"
    assert "one, two" in await world.must(line)
    assert await read_tuning(world, "one") == {"copy_priority": "low", "copy_rate": 1 << 20}
    assert await read_tuning(world, "two") == {"copy_priority": "low"}
    assert "is unchanged" in await world.must(line)

    await world.must("volume set one --fence data --copy-priority high")
    assert await read_tuning(world, "two") == {"copy_priority": "low"}


async def high_priority_resync_and_backup_do_not_yield(world: World) -> None:
    await world.must(f"backup add log {await world.start_vault()} --every 52w")
    await asyncio.sleep(SETTLE_SECONDS)
    busy = world.sites["berlin"].array.volumes.pacer.hosts
    paced: set[PacedJob] = set()

    with (
        patch.object(HostLoad, "is_busy", lambda hosts, _: hosts is busy),
        patch.object(PacedJob, "end_step", lambda job, *_: paced.add(job)),
    ):
        for priority, data, paced_count in (("high", GOOD_DATA, 0), ("default", BAD_DATA, 2)):
            await world.must(f"volume set log --copy-priority {priority}")
            await start_resync(world, "log", data)
            await world.must("pair wait log")
            await world.must("backup run log")
            assert len(paced) == paced_count


async def write_cache_decides_whether_a_lone_copy_writes_through(world: World) -> None:
    async def is_durable(name: str, data: bytes) -> bool:
        store = world.sites["berlin"].array.volumes[name].store
        with patch.object(store, "write", wraps=store.write) as write:
            await fill(world, name, data)
        return any(call.kwargs.get("fua") for call in write.call_args_list)

    assert await is_durable("solo", GOOD_DATA)
    assert "write cache on" in await world.must("volume set solo --write-cache on")
    assert not await is_durable("solo", NEW_DATA)
    assert "write cache off" in await world.must("volume set solo --write-cache off")
    assert await is_durable("solo", BAD_DATA)

    await world.must("pair split log")
    assert await is_durable("log", NEW_DATA)
    await world.must("volume set log --write-cache on", "paris")
    assert await is_durable("log", GOOD_DATA)  # only a pair in sync can commit the setting
    await world.must("pair resync log")
    await world.must("pair wait log")
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("pair split log")
    assert not await is_durable("log", BAD_DATA)

    await world.sites["berlin"].stop()
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    assert await is_durable("solo", NEW_DATA) and not await is_durable("log", NEW_DATA)

    await world.must("volume set log --write-cache off", "paris")
    assert await is_durable("log", GOOD_DATA)


async def wrong_tuning_is_refused(world: World) -> None:
    add = "volume add new 1M --active-passive"
    await world.must(f"{add} --copy-rate 1M")
    for line in (add, f"{add} --copy-rate 1024K"):
        assert "exists" in await world.must(line)

    for line, error in (
        (f"{add} --copy-rate 2M", "not (copy rate 2MiB); change that with pairvol volume set"),
        ("volume set new --copy-rate 1K", "--copy-rate: 1K per second is too slow"),
        ("volume set new --copy-priority urgent", "'urgent' is not a priority"),
        ("volume set new --local --copy-priority low --force", "run two commands"),
        ("volume set solo --verify-every 1d", "--verify-every does not apply to local volumes"),
        ("volume add other 1M --local --copy-rate 1M", "--copy-rate does not apply to local volumes"),
    ):
        reply = await world.pairvol(line)
        assert reply.status == 2 and error in reply.error, reply
    assert await read_tuning(world, "new") == {"copy_rate": 1 << 20}


@pytest.mark.parametrize(
    "scenario",
    [
        copy_rate_changes_during_a_resync,
        swap_succeeds_although_a_setting_commits_after_its_plan,
        only_the_volume_with_a_short_interval_is_verified,
        tuning_outlasts_modes_restarts_and_backups,
        only_the_name_of_a_group_tunes_all_its_volumes,
        local_volume_of_a_replicated_group_is_tuned,
        high_priority_resync_and_backup_do_not_yield,
        write_cache_decides_whether_a_lone_copy_writes_through,
        wrong_tuning_is_refused,
    ],
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
