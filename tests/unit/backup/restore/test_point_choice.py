"""The recovery point that a command's arguments mean."""

from dataclasses import replace
from itertools import count

import pytest

from storage_model.errors import UserError
from target.backup.model.protocol import BEGIN, COMMIT, BeginRequest, PointRequest, RecoveryPoint
from target.backup.model.requests import LATEST, PromoteRequest
from target.backup.restore.recovery_points import choose_point, find_point, select_point
from tests.support.vault_bench import SHAPE, VaultBench


async def send(bench: VaultBench, name: str) -> RecoveryPoint:
    begun = await bench.vault.call(BEGIN, BeginRequest(name, "berlin", 60, (SHAPE,), {}))
    return await bench.vault.call(COMMIT, PointRequest(name, begun.id))


async def test_latest_is_refused_while_a_group_has_newer_data_of_the_volume() -> None:
    bench = await VaultBench().start()
    bench.clock = count(1.8e9, 60).__next__

    async def find(wanted: str) -> str | None:
        found = await find_point([bench.vault], PromoteRequest(name="v", point=wanted))
        return found.point.id if found else None

    own = await send(bench, "v")
    part = await send(bench, "shop")
    with pytest.raises(UserError, match=f"shop has newer data.*give {part.point} .* or {own.point}"):
        await find(LATEST)
    assert [await find(own.point), await find(part.point)] == [own.id, part.id]
    newer = await send(bench, "v")
    assert await find(LATEST) == newer.id


def test_latest_after_a_break_is_held_as_it_is_restored_and_is_never_deleted() -> None:
    good = RecoveryPoint("v", "1", "a", "berlin", 1, 0, (SHAPE,), "", contents={"v": "data"}, unresolved=("v",))
    empty = replace(good, point="2", id="b", contents={"v": ""}, unresolved=())
    assert choose_point([good, empty], "v", LATEST) == good
    with pytest.raises(UserError, match=r"ambiguous.*such as 1 or 2"):
        select_point([good, empty], "v", LATEST)
    assert select_point([replace(good, unresolved=()), empty], "v", LATEST) == empty


def test_time_may_have_a_space_and_an_unknown_one_is_answered_with_its_neighbours() -> None:
    points = [RecoveryPoint("v", f"2026-12-30T0{hour}:00", "", "berlin", hour, 0, (SHAPE,), "") for hour in range(9)]
    assert select_point(points, "v", "2026-12-30 04") == points[4]
    with pytest.raises(UserError, match=r"such as \S*T02:00, \S*T03:00, \S*T04:00$"):
        select_point(points, "v", "2026-12-30 03:30")
