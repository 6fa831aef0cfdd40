"""After a split brain, health reports exactly the recovery points that have discarded writes."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from storage_model.errors import ErrorCode, UserError
from target.management.execution.context import PeerSession
from target.management.execution.scheduled_job import REFRESH_SECONDS
from tests.campaigns.simulation.management.steps import (
    GOOD_DATA,
    NEW_DATA,
    SETTLE_SECONDS,
    SIZE_BYTES,
    Scenario,
    back_up,
    fill,
    has_data,
    query,
)
from tests.campaigns.simulation.management.world import MACHINES, START_SECONDS, VAULT, World

pytestmark = pytest.mark.sample("none")

DATA = {"berlin": NEW_DATA, "paris": b"p" * SIZE_BYTES}


async def diverge(world: World, senders: str, *, is_known_stale: bool = False, writers: str = "berlin paris") -> None:
    """Let paris take over log while berlin serves it. Reconnect after the writes and the backups of the named sites."""
    await back_up(world, "log")
    if is_known_stale:  # the takeover then changes the WWID
        await world.must("pair split log")
        await fill(world, "log", NEW_DATA)
    world.network.block(MACHINES["berlin"], world.etcd.machine.name)
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("pair takeover log --force --incomplete", "paris")
    await asyncio.sleep(START_SECONDS)

    for site in writers.split():
        await fill(world, "log", DATA[site], site)
    for site in senders.split():
        await world.must("backup run log", site)
    world.set_connected("berlin", "paris", is_connected=True)
    await asyncio.sleep(SETTLE_SECONDS)


async def expect_newer(world: World, senders: list[str], primary: str = "paris") -> None:
    """Check which sites' points count as newer: in health, and at the vault after the next backup."""
    await asyncio.sleep(REFRESH_SECONDS if "berlin" in senders else START_SECONDS)  # paris may not know that point yet
    findings = (await query(world, "health", primary))["findings"]
    assert [each["text"].split()[-1] for each in findings if each["kind"] == "backup_newer"] == senders

    await fill(world, "log", b"l" * SIZE_BYTES, primary)
    await world.must("backup run log", primary)
    points = (await query(world, "backup list log", VAULT))["points"]
    assert [each["site"] for each in points if each["unresolved"]] == senders


async def resolve(world: World, *, kept: str, senders: str, is_known_stale: bool) -> None:
    await diverge(world, senders, is_known_stale=is_known_stale)
    await world.must(f"pair resync log --from {kept} --force --wait")
    assert await has_data(world, "log", DATA[kept], "paris")
    await expect_newer(world, [each for each in senders.split() if each != kept])


@pytest.mark.parametrize("is_known_stale", [False, True])
@pytest.mark.parametrize("senders", ["", "berlin", "berlin paris", "paris berlin"])
@pytest.mark.parametrize("kept", DATA)
def test_only_the_point_of_the_discarded_site_is_newer(
    simulate: Callable[[Scenario], None], kept: str, senders: str, is_known_stale: bool
) -> None:
    simulate(partial(resolve, kept=kept, senders=senders, is_known_stale=is_known_stale))


async def restart_resolve_and_swap(world: World, *, kept: str) -> None:
    await diverge(world, "berlin", is_known_stale=True)
    await world.sites["berlin"].stop()
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must(f"pair resync log --from {kept} --force --wait")
    await world.must("pair swap log")
    await expect_newer(world, [] if kept == "berlin" else ["berlin"], primary="berlin")


@pytest.mark.parametrize("kept", DATA)
def test_kept_site_is_known_after_a_restart_and_a_swap(simulate: Callable[[Scenario], None], kept: str) -> None:
    simulate(partial(restart_resolve_and_swap, kept=kept))


async def resolve_without_writes_at_paris(world: World) -> None:
    await diverge(world, "berlin", writers="berlin")
    assert "may have newer" not in await world.must("pair resync log --from berlin --dry-run")
    await world.must("pair resync log --from berlin --force --wait")
    await expect_newer(world, [])


def test_point_is_not_newer_after_a_resync_that_keeps_the_wwid(simulate: Callable[[Scenario], None]) -> None:
    simulate(resolve_without_writes_at_paris)


async def back_up_and_resolve(world: World) -> None:
    await diverge(world, "berlin")
    await world.must("backup run log", "paris")
    await world.must("pair resync log --from berlin --force --wait")
    await expect_newer(world, ["paris"])


def test_backup_before_the_resync_does_not_end_the_line_of_the_peer(simulate: Callable[[Scenario], None]) -> None:
    simulate(back_up_and_resolve)


async def revert_store_and_resolve(world: World) -> None:
    await diverge(world, "berlin")
    berlin = world.sites["berlin"]
    await berlin.stop()
    (berlin.disk.root / "log.img").write_bytes(GOOD_DATA)
    await berlin.start_and_wait()
    await world.pairvol("volume accept log --force")
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("pair resync log --from berlin --incomplete --force --wait")
    await expect_newer(world, ["berlin"])


def test_point_of_the_kept_site_is_newer_if_its_store_was_reverted(simulate: Callable[[Scenario], None]) -> None:
    simulate(revert_store_and_resolve)


async def resolve_while_the_query_times_out(world: World, code: ErrorCode) -> None:
    run = PeerSession.run

    async def time_out(session: PeerSession, step: Any, request: Any) -> Any:
        if step.name == "backup.kept_point":
            raise UserError("berlin does not respond", code=code)
        return await run(session, step, request)

    await diverge(world, "berlin")
    with patch.object(PeerSession, "run", time_out):
        await world.must("pair resync log --from berlin --force --wait")
        reply = await world.pairvol("backup run log", "paris")
        assert reply.status and "berlin does not respond" in reply.error, reply

    await world.must("backup run log", "paris")
    await expect_newer(world, [])


@pytest.mark.parametrize("code", [ErrorCode.PEER_UNAVAILABLE, ErrorCode.BUSY])
def test_unanswered_query_is_repeated_before_the_next_point(
    simulate: Callable[[Scenario], None], code: ErrorCode
) -> None:
    simulate(partial(resolve_while_the_query_times_out, code=code))


async def resolve_over_an_untrusted_link(world: World) -> None:
    await diverge(world, "berlin")
    with patch("target.backup.service.require_trusted_link", side_effect=UserError("the link has no TLS")):
        await world.must("pair resync log --from berlin --force --wait")
        await expect_newer(world, ["berlin"])


def test_backups_continue_and_the_point_is_held_if_the_peer_refuses_the_query(
    simulate: Callable[[Scenario], None],
) -> None:
    simulate(resolve_over_an_untrusted_link)
