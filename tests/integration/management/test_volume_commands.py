"""``pairvol volume add``, ``remove`` and ``list`` on two arrays that start without volumes."""

import asyncio
import os
import random
import re
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from initiator_shim.initiator.session_errors import SessionError
from storage_model.errors import UserError
from storage_model.pair.states import PairRole, PairState
from storage_model.standards.scsi_cdb import PrOutAction
from target.api.protocol import JsonObject
from target.configuration.volumes import Pending
from target.replication.resync.data_scan import MAX_SCAN_BYTES
from target.state.site_files import SiteFiles
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import pr_out_cdb
from tests.support.health_waits import format_report, wait_for_health
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.operated_array import BLOCK, until_protected
from tests.support.pair_reservations import equal_tables
from tests.support.site_records import mark_pending, store_pending

KILLS = int(os.environ.get("PAIRVOL_VOLUME_KILLS", "2"))
CONCURRENT_ADDS = int(os.environ.get("PAIRVOL_VOLUME_ADDS", "8"))
SHOP = {"mode": "active/active", "group": "shop"}
DATA = b"d" * BLOCK


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    async with ManagedSites(tmp_path, has_operator=True) as sites:
        yield sites


async def add(array: ManagedSite, name: str, size: str = "4M", **options: Any) -> JsonObject:
    return await array.manage("volume add", name=name, size=size, **options)


async def remove(array: ManagedSite, name: str, **options: Any) -> JsonObject:
    return await array.manage("volume remove", name=name, **options)


async def list_volumes(array: ManagedSite) -> dict[str, JsonObject]:
    return {volume["name"]: volume for volume in (await array.manage("volume list"))["volumes"]}


def list_stored(*sites: ManagedSite) -> list[object]:
    """Return the site record and the volume files of each array."""
    return [(SiteFiles(array.state).load_record(), sorted(array.state.glob("**/*.img"))) for array in sites]


async def register(array: ManagedSite, lun: int, old: int, new: int) -> None:
    cdb = pr_out_cdb(PrOutAction.REGISTER)
    assert (await array.execute(lun, cdb, old.to_bytes(8) + new.to_bytes(8) + bytes(8))).status == 0


@pytest.mark.slow
async def test_volume_joins_and_leaves_a_reserved_group_without_disturbing_it(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    added = await paris.cli("volume", "add", "db", "4M", "--active-active", "--group", "shop")
    assert added.status == 0 and re.search(r"LUN +0\n +WWID +36[0-9a-f]{31}\n", added.output), added
    assert all(f"iscsi://127.0.0.1:{each.port}/{each.iqn}/0\n" in added.output for each in (berlin, paris))
    await until_protected(0, sites.berlin, sites.paris)
    await register(berlin, 0, 0, 7)
    before = await berlin.status(0)
    reservations = await equal_tables(berlin, paris)

    result = await add(berlin, "log", **SHOP)
    assert (result["lun"], result["state"], result["is_changed"]) == (1, "in sync", True)
    await until_protected(1, sites.berlin, sites.paris)
    assert (await paris.status(1)).role is PairRole.P_VOL, "the new pair has its P-VOL where the group has"
    assert (await berlin.write(1, 0, DATA)).status == 0 and (await paris.read(1, 0)).data_in == DATA
    repeated = await add(paris, "log", **SHOP)
    assert (repeated["wwid"], repeated["is_changed"]) == (result["wwid"], False)
    with pytest.raises(UserError, match=r"exists at .* with size 4MiB, not 8MiB; run pairvol volume grow log 8MiB"):
        await add(berlin, "log", "8M", **SHOP)

    with pytest.raises(UserError, match=r"volume db is reserved or registered by iqn\."):
        await remove(paris, "db", force=True)
    for erase in (False, True):
        with pytest.raises(UserError, match=r"iqn\..* loses volume log at .*, which it is using"):
            await remove(berlin, "log", erase=erase)
    kept = [Path(site["file"]) for site in (await remove(berlin, "log", force=True))["sites"]]
    assert [file.read_bytes()[:BLOCK] for file in kept] == [DATA, DATA]
    assert (await remove(paris, "log"))["sites"] == []

    again = await add(berlin, "log", **SHOP)
    assert again["lun"] == 2 and again["wwid"] != result["wwid"] and (await paris.read(2, 0)).data_in == bytes(BLOCK)
    assert ((await berlin.status(0)).epoch, await equal_tables(berlin, paris)) == (before.epoch, reservations)
    assert "tiebreak started" not in berlin.log + paris.log and "-> suspended" not in berlin.log + paris.log

    await register(berlin, 0, 7, 0)
    for name in ("db", "log"):
        erased = await remove(berlin, name, erase=True, force=True)
        assert not any(Path(site["file"]).exists() for site in erased["sites"])
    assert await list_volumes(berlin) == await list_volumes(paris) == {} and all(file.exists() for file in kept)
    assert (await berlin.cli("status", "-v")).status == 0


@pytest.mark.slow
async def test_store_that_is_too_large_to_check_is_overwritten_only_by_force(
    sites: ManagedSites, tmp_path: Path
) -> None:
    size_bytes = MAX_SCAN_BYTES + (1 << 20)
    (tmp_path / "big.img").write_bytes(bytes(size_bytes))
    await add(sites.paris, "big", str(size_bytes), file=str(tmp_path / "big.img"), mode="local")
    await add(sites.berlin, "big", str(size_bytes), mode="local")
    with pytest.raises(UserError, match=r"any data in .*big.img at .* is overwritten"):
        await add(sites.berlin, "big", str(size_bytes), mode="active/passive")
    paired = await add(sites.berlin, "big", str(size_bytes), mode="active/passive", force=True)
    assert paired["is_changed"]


@pytest.mark.slow
async def test_local_volume_is_paired_with_its_data_and_a_refusal_changes_nothing(
    sites: ManagedSites, tmp_path: Path
) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await add(berlin, "db", **SHOP)
    local = await add(paris, "old", mode="local")
    assert local["lun"] == 1 and "old" not in await list_volumes(berlin)
    assert (await paris.write(1, 9, DATA)).status == 0
    paired = await add(berlin, "old", **SHOP)
    assert (paired["lun"], paired["wwid"]) == (1, local["wwid"])
    await until_protected(1, sites.berlin, sites.paris)
    assert (await berlin.status(1)).role is PairRole.P_VOL and (await berlin.read(1, 9)).data_in == DATA

    for array, lun in ((berlin, 5), (paris, 6)):
        await add(array, "both", lun=lun, mode="local")
        assert (await array.write(lun, 0, DATA)).status == 0
    stored = list_stored(berlin, paris)
    volumes = await list_volumes(berlin), await list_volumes(paris)
    refusals: list[tuple[str, JsonObject, str]] = [
        ("both", SHOP, "has data at both"),
        ("new", {"mode": "active/passive", "group": "shop"}, "group shop consists of active/active volumes"),
        ("new", SHOP | {"lun": 6}, "--lun 6 belongs to volume both"),
        ("new", SHOP | {"file": str(tmp_path / "missing" / "new.img")}, "missing"),
        ("../new", {}, "is not a name"),
        ("new", {"mode": "active/active", "group": ""}, "--group: '' is not a name"),
    ]
    for name, options, message in refusals:
        with pytest.raises(UserError, match=message):
            await add(berlin, name, **options)
    assert (await list_volumes(berlin), await list_volumes(paris)) == volumes
    assert list_stored(berlin, paris) == stored

    await remove(berlin, "both", force=True)
    assert "both" in await list_volumes(paris)

    started = time.monotonic()
    assert (await add(paris, "huge", "10T", mode="active/active"))["state"] == "in sync"
    print(f"a thin pair of 10 TiB took {time.monotonic() - started:.1f} s")

    assert (await add(paris, "plain", mode="active/passive", fence="data"))["warning"] == ""
    assert (await paris.write((await list_volumes(paris))["plain"]["lun"], 0, DATA)).status == 0
    assert (await paris.cli("cci", "pairsplit", "-S", "plain")).status == 0
    for array in (berlin, paris):
        await mark_pending(array, "plain", Pending.CREATE)  # the mark does not prove that the volume is empty
    await until_protected(0, berlin, paris)
    with pytest.raises(
        UserError, match=r"has data at both .* run pairvol cci paircreate plain --overwrite at the site"
    ):
        await add(paris, "plain", mode="active/passive", fence="data")
    await paris.stop()
    with pytest.raises(UserError, match="not connected, so nothing was changed"):
        await add(berlin, "new", **SHOP)


@pytest.mark.slow
async def test_unfinished_addition_is_hidden_and_reported_until_the_peer_is_back(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await add(berlin, "db", mode="active/passive")
    assert (await berlin.write(0, 0, DATA)).status == 0
    await paris.stop()
    await berlin.stop()
    store_pending(berlin.state, "db", Pending.CREATE)  # as after a crash before the last step
    await berlin.start()
    assert "pairvol volume add has not finished" in (await berlin.cli("health")).output
    assert (await berlin.read(0, 0)).status != 0
    await paris.start()

    async def is_served() -> bool:
        return (await berlin.read(0, 0)).data_in == DATA

    await wait_until(is_served, within=60, what="the end of the addition")
    await wait_for_health(berlin, lambda health: "has not finished" not in format_report(health))


@pytest.mark.slow
async def test_repeating_the_command_after_a_kill_completes_it(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await add(berlin, "db", **SHOP)
    started = time.monotonic()
    await add(berlin, "timed", **SHOP)
    duration = time.monotonic() - started
    draw = random.Random()

    async def interrupt(command: Coroutine[Any, Any, JsonObject], victim: ManagedSite) -> JsonObject:
        """Kill ``victim`` during ``command``. Return the result, which is empty if the command has failed."""
        result: JsonObject = {}
        running = asyncio.create_task(command)
        delay = draw.uniform(0, duration)
        await asyncio.sleep(delay)
        await victim.kill()
        with suppress(UserError, SessionError, OSError):
            result = await running
        print(f"killed {victim.site} after {delay:.3f} of {duration:.3f} s")
        await victim.start()
        await until_protected(0, sites.berlin, sites.paris)
        return result

    for number in range(KILLS):
        assert (await berlin.write(0, number, DATA)).status == 0
        await interrupt(add(draw.choice((berlin, paris)), f"v{number}", **SHOP), (berlin, paris)[number % 2])
        lun = (await add(draw.choice((berlin, paris)), f"v{number}", **SHOP))["lun"]
        await until_protected(lun, sites.berlin, sites.paris)
        assert (await berlin.write(lun, 0, DATA)).status == 0 and (await paris.read(lun, 0)).data_in == DATA
        assert (await paris.read(0, number)).data_in == DATA
    for name in (f"v{number}" for number in range(KILLS // 2)):
        first = await interrupt(
            remove(draw.choice((berlin, paris)), name, erase=True, force=True), draw.choice((berlin, paris))
        )
        await remove(draw.choice((berlin, paris)), name, erase=True, force=True)
        assert name not in await list_volumes(berlin) | await list_volumes(paris)

        # If the peer was dead before the command began, the plan has kept its store, and the result says so.
        keeping = [each for each in (berlin, paris) for file in each.state.glob(f"{name}.img") if file.stat().st_size]
        assert [each.site for each in keeping] == list(filter(None, [first.get("absent_site")]))
    at_a = await list_volumes(berlin)
    at_b = await list_volumes(paris)
    assert all((each["lun"], each["wwid"]) == (at_b[name]["lun"], at_b[name]["wwid"]) for name, each in at_a.items())
    assert "internal error" not in berlin.log + paris.log


@pytest.mark.slow
async def test_concurrent_adds_from_both_sites_do_not_stall_another_volume(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await add(berlin, "db", **SHOP)
    await until_protected(0, sites.berlin, sites.paris)
    epoch = (await berlin.status(0)).epoch
    waits = [0.0]
    started = time.monotonic()
    adding = asyncio.gather(
        *(add((berlin, paris)[number % 2], f"v{number}", **SHOP) for number in range(CONCURRENT_ADDS))
    )

    async def keep_writing(array: ManagedSite) -> None:
        while not adding.done():
            sent = time.monotonic()
            assert (await array.write(0, 0, DATA * 8)).status == 0
            waits.append(time.monotonic() - sent)
            await asyncio.wait([adding], timeout=0.002)

    results, *_ = await asyncio.gather(adding, keep_writing(berlin), keep_writing(paris))
    print(
        f"{CONCURRENT_ADDS} adds in {time.monotonic() - started:.1f} s; {len(waits)} writes, longest {max(waits):.3f} s"
    )
    assert sorted(result["lun"] for result in results) == list(range(1, CONCURRENT_ADDS + 1))
    status = await berlin.status(0)
    assert (status.state, status.epoch) == (PairState.PAIR, epoch)


@pytest.mark.slow
async def test_volume_whose_removal_was_interrupted_is_not_added_again(sites: ManagedSites) -> None:
    """Its store may be half erased."""
    await add(sites.berlin, "solo", mode="local")
    await mark_pending(sites.berlin, "solo", Pending.REMOVE)
    for mode in ("local", "active/passive"):
        with pytest.raises(UserError, match=r"removal of volume solo .* was interrupted"):
            await add(sites.berlin, "solo", mode=mode)
