"""The work of an idle array and of the readers of its health, as counts, in virtual time."""

import asyncio
import json
import logging
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from storage_model.pair.timeouts import DISK_IO_TIMEOUT_TICKS, HEARTBEAT_INTERVAL_SECONDS
from target.api.health_report import Level
from target.array.peering.peer import Peer
from target.array.verify_schedule import VerifySchedule
from target.configuration.volumes import Pending
from target.health import evaluate
from target.health import pace as health_pace
from target.health.monitor import SAMPLE_SECONDS, HealthMonitor
from target.health.pace import QUIET_SECONDS, HealthPace
from target.management.commands.status_document import build_status
from target.management.services.web import metrics
from target.scsi.unit.lun_mask import LunMask, Role
from tests.campaigns.simulation.management.steps import Scenario, query
from tests.campaigns.simulation.management.world import World
from tests.campaigns.simulation.management.writer import Writer

pytestmark = pytest.mark.sample("none")

_IDLE_SECONDS = 20


def _spy(owner: object, name: str) -> AbstractContextManager[Any]:
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


async def idle_sites_only_sample_although_a_log_file_grows(world: World) -> None:
    free_blocks = count((1 << 24) - 1, -1)

    def statvfs(path: object) -> object:
        return SimpleNamespace(f_frsize=4096, f_blocks=1 << 25, f_bavail=next(free_blocks))

    with patch.object(os, "statvfs", statvfs):
        await asyncio.sleep(_IDLE_SECONDS)
        with (
            _spy(HealthMonitor, "_gather") as samples,
            _spy(evaluate, "_build_views") as evaluations,
            _spy(Peer, "publish_facts") as publications,
            _spy(VerifySchedule, "_update") as updates,
        ):
            await asyncio.sleep(_IDLE_SECONDS)
    assert 0 < samples.call_count <= 2 * (_IDLE_SECONDS / SAMPLE_SECONDS + 1)
    assert (evaluations.call_count, publications.call_count, updates.call_count) == (0, 0, 0)


async def change_reaches_commands_at_once_and_the_events_with_the_next_sample(world: World) -> None:
    array = world.sites["berlin"].array
    await asyncio.sleep(_IDLE_SECONDS)
    assert array.health().level is Level.HEALTHY

    array.remote.join_problem = "the token has expired"
    assert array.health().level is Level.AT_RISK
    await asyncio.sleep(1.5 * SAMPLE_SECONDS)
    assert "HEALTHY -> AT RISK" in array.history.local.list_after("")[-1].text


async def logged_failure_ends_the_pauses_of_a_large_quiet_array(world: World) -> None:
    array = world.sites["berlin"].array
    with patch.object(health_pace, "_VOLUMES_PER_QUIET_SAMPLE", 1):
        await asyncio.sleep(2 * QUIET_SECONDS)
        with _spy(array._health, "publish") as samples:
            await asyncio.sleep(9 * SAMPLE_SECONDS)
            assert samples.call_count <= 3

            samples.reset_mock()
            array.history.record(logging.ERROR, "volume", "solo", "volume solo: a write has failed")
            await asyncio.sleep(9 * SAMPLE_SECONDS)
            assert samples.call_count >= 8


async def watchdog_gets_ticks_only_while_its_disk_is_busy(world: World) -> None:
    (control,) = world.sites["berlin"].array.volumes.list_controls(["db"])
    watchdog = control.replica.watched_disk
    await asyncio.sleep(_IDLE_SECONDS)
    with _spy(watchdog, "tick") as ticks:
        await asyncio.sleep(_IDLE_SECONDS)
    assert not ticks.called

    io = watchdog.begin_io(lambda error: None)
    await asyncio.sleep((DISK_IO_TIMEOUT_TICKS + 2) * HEARTBEAT_INTERVAL_SECONDS)
    assert io.has_timed_out
    watchdog.end_io(io)


async def wait_examines_its_own_volume_and_the_web_ui_each_volume_once(world: World) -> None:
    await world.must("pair wait db protected")
    with (
        patch.object(HealthPace, "tick", return_value=(False, False)),
        _spy(HealthMonitor, "_observe_volume") as observed,
    ):
        assert "in sync" in await world.must("pair wait db in-sync")
        assert [call.args[1].name for call in observed.call_args_list] == ["db"]

        observed.reset_mock()
        assert build_status(world.sites["berlin"].array)["health"]["headline"]
        assert sorted(call.args[1].name for call in observed.call_args_list) == ["db", "log", "solo"]


async def wait_shows_a_volume_that_is_hidden_from_hosts(world: World) -> None:
    volumes = world.sites["berlin"].array.volumes
    volumes.update_visibility(replace(volumes["db"].config, pending=Pending.CREATE))
    result = json.loads(await world.must("pair wait db in-sync --json"))
    assert [each["name"] for each in result["volumes"]] == ["db"]


async def peer_gets_reports_although_the_evaluation_fails(world: World) -> None:
    await asyncio.sleep(_IDLE_SECONDS)
    with (
        patch.object(evaluate.PeriodicEvaluation, "update", side_effect=KeyError),
        patch("target.health.monitor.log") as log,
    ):
        await asyncio.sleep(3 * SAMPLE_SECONDS)
        world.sites["berlin"].array.remote.join_problem = "the token has expired"
        await asyncio.sleep(3 * SAMPLE_SECONDS)
    assert world.sites["paris"].array.health().level is Level.AT_RISK
    assert log.exception.call_count == 2  # once at each site


async def login_of_a_host_ends_the_pauses_but_that_of_a_monitor_does_not(world: World) -> None:
    monitor = world.sites["berlin"].array._health
    with patch.object(health_pace, "_VOLUMES_PER_QUIET_SAMPLE", 1):
        await asyncio.sleep(3 * QUIET_SECONDS)
        for role, expected in ((Role.ADMIN, 3), (Role.HOST, 9)):
            before = monitor.sample_count
            monitor.on_session_changed(LunMask(role=role))
            await asyncio.sleep(9 * SAMPLE_SECONDS)
            assert abs(monitor.sample_count - before - expected) <= 1


async def login_of_a_node_reaches_the_peer_without_a_pass_over_the_volumes(world: World) -> None:
    await world.must("volume add quorum 16M --quorum")
    node = Writer(world, await query(world, "host add iqn.2026-11.org.example:n --near berlin --volume quorum db"))
    with (
        patch.object(HealthPace, "tick", return_value=(False, False)),
        _spy(HealthMonitor, "_observe_volume") as observed,
    ):
        node.start()
        await asyncio.sleep(1)
    await node.stop()

    facts = world.sites["paris"].array._health.decode_peer_facts()
    assert facts is not None and not observed.called
    assert [host.is_logged_in for volume in facts.volumes for host in volume.quorum_hosts] == [True]


async def metrics_are_the_same_in_parts_of_any_size(world: World) -> None:
    array = world.sites["berlin"].array
    status = build_status(array)
    whole = b"".join(metrics.render_metrics(status, array.units))
    with patch.multiple(metrics, _SAMPLES_PER_CALL=2, _PART_BYTES=100):
        parts = list(metrics.render_metrics(status, array.units))
    assert b"".join(parts) == whole and max(map(len, parts)) < len(whole) / 5


@pytest.mark.parametrize(
    "scenario",
    [
        login_of_a_node_reaches_the_peer_without_a_pass_over_the_volumes,
        metrics_are_the_same_in_parts_of_any_size,
        idle_sites_only_sample_although_a_log_file_grows,
        change_reaches_commands_at_once_and_the_events_with_the_next_sample,
        logged_failure_ends_the_pauses_of_a_large_quiet_array,
        watchdog_gets_ticks_only_while_its_disk_is_busy,
        wait_examines_its_own_volume_and_the_web_ui_each_volume_once,
        wait_shows_a_volume_that_is_hidden_from_hosts,
        peer_gets_reports_although_the_evaluation_fails,
        login_of_a_host_ends_the_pauses_but_that_of_a_monitor_does_not,
    ],
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
