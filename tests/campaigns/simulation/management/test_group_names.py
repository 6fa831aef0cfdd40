"""The name of a group in place of a volume's, in virtual time."""

from collections.abc import Callable

import pytest

from tests.campaigns.simulation.management.steps import (
    GOOD_DATA,
    Scenario,
    back_up,
    expect_refusal,
    fill,
    has_data,
    kill,
    query,
)
from tests.campaigns.simulation.management.world import VAULT, World

pytestmark = pytest.mark.sample("none")

_HOST = "iqn.2026-11.org.example:shop"


async def _add_group(world: World, mode: str, group: str = "shop") -> None:
    for name in ("orders", "stock"):
        await world.must(f"volume add {name} 1M {mode} --group {group}")


async def _list_modes(world: World, name: str = "shop") -> list[str]:
    return [each["kind"] for each in (await query(world, f"status {name}"))["volumes"]]


async def _list_granted(world: World) -> list[list[str]]:
    sites = (await query(world, "host list"))["sites"]
    return [host["volumes"] for site in sites for host in site["hosts"] if host["name"] == _HOST]


async def command_for_one_volume_names_the_members(world: World) -> None:
    await _add_group(world, "--active-active")
    for line in (
        "volume grow shop 2M",
        "volume move shop --site paris --force",
        "volume move shop --file /srv/new.img --force",
        "volume accept shop --force",
        "volume remove shop --erase --force",
        "volume set shop --new-wwid --force",
        "volume set shop --group other",
        "pair split shop --single",
        "fault shop fail",
    ):
        await expect_refusal(world, line, "give one of its volumes: orders, stock")
    await world.must(f"backup add stock {await world.start_vault()} --every 52w")
    await expect_refusal(world, "backup remove shop --force", "give one of them: stock")
    await expect_refusal(world, "volume activate shop", "activate orders: not a Ceph volume")


async def volume_list_shows_only_the_named_group_or_volume(world: World) -> None:
    await _add_group(world, "--local")
    for name, expected in (("shop", ["orders", "stock"]), ("stock", ["stock"])):
        assert [each["name"] for each in (await query(world, f"volume list {name}"))["volumes"]] == expected
    refused = await world.pairvol("volume list shopp")
    assert refused.status and "has no volume or group shopp" in refused.error, refused


async def host_gets_and_loses_a_group(world: World) -> None:
    await _add_group(world, "--active-active")
    await world.must(f"host add {_HOST} --volume shop db")
    assert await _list_granted(world) == [["db", "orders", "stock"]] * 2
    await world.must(f"host reattach {_HOST} --volume shop")
    await world.must(f"host remove {_HOST} --volume shop")
    assert await _list_granted(world) == [["db"]] * 2


async def group_changes_its_mode_only_with_all_confirmations(world: World) -> None:
    await _add_group(world, "--local")
    await fill(world, "stock", GOOD_DATA)
    await expect_refusal(world, "pair split shop", "group shop is local; to replicate it, run pairvol volume set shop")
    await world.must("volume set orders --active-passive")  # as after an interruption
    assert await _list_modes(world) == ["active/passive", "local"]
    assert "group shop changed" in await world.must("volume set shop --active-passive")
    assert await _list_modes(world) == ["active/passive"] * 2

    refused = await world.pairvol("volume set shop --local --accept redundancy:orders")
    assert refused.status and "add --accept redundancy:stock" in refused.error, refused
    assert await _list_modes(world) == ["active/passive"] * 2

    await world.must("volume set shop --local --accept redundancy:orders --accept redundancy:stock")
    assert await _list_modes(world) == ["local"] * 2 and await has_data(world, "stock", GOOD_DATA)
    assert "group shop is unchanged" in await world.must("volume set shop --local")


async def replicated_group_changes_its_mode(world: World) -> None:
    await _add_group(world, "--active-passive")
    await expect_refusal(world, "volume set shop --active-active --force", "run pairvol volume set shop --local first")
    await world.must("volume set shop --local --force")
    await world.must("volume set shop --active-active --force")
    assert await _list_modes(world) == ["active/active"] * 2


async def group_with_a_quorum_disk_stops_replicating(world: World) -> None:
    await world.must("volume add vote 1M --quorum --group shop")
    await _add_group(world, "--active-passive")
    await fill(world, "stock", GOOD_DATA)
    await expect_refusal(world, "volume set shop --local --force", "is not the primary replica", "paris")
    await world.must("volume set shop --local --force")
    assert await _list_modes(world) == ["local"] * 3 and await has_data(world, "stock", GOOD_DATA)


async def group_stops_replicating_to_a_lost_site(world: World) -> None:
    await _add_group(world, "--active-active")
    await fill(world, "stock", GOOD_DATA)
    await kill(world, "paris")
    await world.must("volume set shop --local --force")
    assert await _list_modes(world) == ["local"] * 2 and await has_data(world, "stock", GOOD_DATA)


async def volume_with_the_name_of_its_group_is_changed_alone(world: World) -> None:
    await _add_group(world, "--local", "orders")
    assert [len(await _list_modes(world, name)) for name in ("orders", "orders --single")] == [2, 1]
    await world.must(f"host add {_HOST} --volume orders")
    assert (await _list_granted(world))[0] == ["orders"]
    for _ in range(2):  # the second time, only the group has that name
        await world.must("volume remove orders --erase --force")
    assert await _list_modes(world, "stock") == ["local"]


async def promoted_group_is_flattened(world: World) -> None:
    await _add_group(world, "--local")
    await back_up(world, "shop", "orders", "stock")
    await world.must("backup promote shop --as drill", VAULT)
    assert "2.0 MiB copied" in await world.must("volume flatten drill", VAULT)
    assert await has_data(world, "drill-stock", GOOD_DATA, VAULT)


@pytest.mark.parametrize(
    "scenario",
    [
        command_for_one_volume_names_the_members,
        volume_list_shows_only_the_named_group_or_volume,
        host_gets_and_loses_a_group,
        group_changes_its_mode_only_with_all_confirmations,
        replicated_group_changes_its_mode,
        group_with_a_quorum_disk_stops_replicating,
        group_stops_replicating_to_a_lost_site,
        volume_with_the_name_of_its_group_is_changed_alone,
        promoted_group_is_flattened,
    ],
)
def test_scenario(simulate: Callable[[Scenario], None], scenario: Scenario) -> None:
    simulate(scenario)
