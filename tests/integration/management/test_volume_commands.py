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
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import (
    BLOCK,
    SERIALS,
    ArrayUnderTest,
    HandWrittenSites,
    until_protected,
)
from tests.support.health_waits import format_report, wait_for_health
from tests.support.management import local_cli, manage
from tests.support.pair_reservations import equal_tables
from tests.support.site_records import mark_pending, store_pending
from tests.support.witness_process import WitnessProcess

KILLS = int(os.environ.get("PAIRVOL_VOLUME_KILLS", "2"))
CONCURRENT_ADDS = int(os.environ.get("PAIRVOL_VOLUME_ADDS", "8"))
SHOP = {"mode": "active/active", "group": "shop"}
DATA = b"d" * BLOCK


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    async with WitnessProcess(tmp_path) as witness, HandWrittenSites(tmp_path, [], witnesses=witness.urls) as arrays:
        await wait_until(lambda: "is up" in arrays.a.log and "is up" in arrays.b.log, what="the link")
        yield arrays


async def add(array: ArrayUnderTest, name: str, size: str = "4M", **options: Any) -> JsonObject:
    return await manage(array.state, "volume add", name=name, size=size, **options)


async def remove(array: ArrayUnderTest, name: str, **options: Any) -> JsonObject:
    return await manage(array.state, "volume remove", name=name, **options)


async def list_volumes(array: ArrayUnderTest) -> dict[str, JsonObject]:
    return {volume["name"]: volume for volume in (await manage(array.state, "volume list"))["volumes"]}


def list_stored(*arrays: ArrayUnderTest) -> list[object]:
    """Return the site record and the volume files of each array."""
    return [(SiteFiles(array.state).load_record(), sorted(array.state.glob("**/*.img"))) for array in arrays]


async def register(array: ArrayUnderTest, lun: int, old: int, new: int) -> None:
    cdb = pr_out_cdb(PrOutAction.REGISTER)
    assert (await array.execute(lun, cdb, old.to_bytes(8) + new.to_bytes(8) + bytes(8))).status == 0


@pytest.mark.slow
async def test_volume_joins_and_leaves_a_reserved_group_without_disturbing_it(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    added = await local_cli(b.state, "volume", "add", "db", "4M", "--active-active", "--group", "shop")
    assert added.status == 0 and re.search(r"LUN +0\n +WWID +36[0-9a-f]{31}\n", added.output), added
    assert all(f"iscsi://127.0.0.1:{each.port}/{each.iqn}/0\n" in added.output for each in (a, b))
    await until_protected(0, arrays.a, arrays.b)
    await register(a, 0, 0, 7)
    before = await a.status(0)
    reservations = await equal_tables(arrays)

    result = await add(a, "log", **SHOP)
    assert (result["lun"], result["state"], result["is_changed"]) == (1, "in sync", True)
    await until_protected(1, arrays.a, arrays.b)
    assert (await b.status(1)).role is PairRole.P_VOL, "the new pair has its P-VOL where the group has"
    assert (await a.write(1, 0, DATA)).status == 0 and (await b.read(1, 0)).data_in == DATA
    repeated = await add(b, "log", **SHOP)
    assert (repeated["wwid"], repeated["is_changed"]) == (result["wwid"], False)
    with pytest.raises(UserError, match=r"exists at .* with size 4MiB, not 8MiB; run pairvol volume grow log 8MiB"):
        await add(a, "log", "8M", **SHOP)

    with pytest.raises(UserError, match=r"volume db is reserved or registered by iqn\."):
        await remove(b, "db", force=True)
    for erase in (False, True):
        with pytest.raises(UserError, match=r"iqn\..* loses volume log at .*, which it is using"):
            await remove(a, "log", erase=erase)
    kept = [Path(site["file"]) for site in (await remove(a, "log", force=True))["sites"]]
    assert [file.read_bytes()[:BLOCK] for file in kept] == [DATA, DATA]
    assert (await remove(b, "log"))["sites"] == []

    again = await add(a, "log", **SHOP)
    assert again["lun"] == 2 and again["wwid"] != result["wwid"] and (await b.read(2, 0)).data_in == bytes(BLOCK)
    assert ((await a.status(0)).epoch, await equal_tables(arrays)) == (before.epoch, reservations)
    assert "tiebreak started" not in a.log + b.log and "-> suspended" not in a.log + b.log

    await register(a, 0, 7, 0)
    for name in ("db", "log"):
        erased = await remove(a, name, erase=True, force=True)
        assert not any(Path(site["file"]).exists() for site in erased["sites"])
    assert await list_volumes(a) == await list_volumes(b) == {} and all(file.exists() for file in kept)
    assert (await local_cli(a.state, "status", "-v")).status == 0


@pytest.mark.slow
async def test_store_that_is_too_large_to_check_is_overwritten_only_by_force(
    arrays: HandWrittenSites, tmp_path: Path
) -> None:
    size_bytes = MAX_SCAN_BYTES + (1 << 20)
    (tmp_path / "big.img").write_bytes(bytes(size_bytes))
    await add(arrays.b, "big", str(size_bytes), file=str(tmp_path / "big.img"), mode="local")
    await add(arrays.a, "big", str(size_bytes), mode="local")
    with pytest.raises(UserError, match=r"any data in .*big.img at .* is overwritten"):
        await add(arrays.a, "big", str(size_bytes), mode="active/passive")
    paired = await add(arrays.a, "big", str(size_bytes), mode="active/passive", force=True)
    assert paired["is_changed"]


@pytest.mark.slow
async def test_local_volume_is_paired_with_its_data_and_a_refusal_changes_nothing(
    arrays: HandWrittenSites, tmp_path: Path
) -> None:
    a = arrays.a
    b = arrays.b
    await add(a, "db", **SHOP)
    local = await add(b, "old", mode="local")
    assert local["lun"] == 1 and "old" not in await list_volumes(a)
    assert (await b.write(1, 9, DATA)).status == 0
    paired = await add(a, "old", **SHOP)
    assert (paired["lun"], paired["wwid"]) == (1, local["wwid"])
    await until_protected(1, arrays.a, arrays.b)
    assert (await a.status(1)).role is PairRole.P_VOL and (await a.read(1, 9)).data_in == DATA

    for array, lun in ((a, 5), (b, 6)):
        await add(array, "both", lun=lun, mode="local")
        assert (await array.write(lun, 0, DATA)).status == 0
    stored = list_stored(a, b)
    volumes = await list_volumes(a), await list_volumes(b)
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
            await add(a, name, **options)
    assert (await list_volumes(a), await list_volumes(b)) == volumes
    assert list_stored(a, b) == stored

    await remove(a, "both", force=True)
    assert "both" in await list_volumes(b)

    started = time.monotonic()
    assert (await add(b, "huge", "10T", mode="active/active"))["state"] == "in sync"
    print(f"a thin pair of 10 TiB took {time.monotonic() - started:.1f} s")

    assert (await add(b, "plain", mode="active/passive", fence="data"))["warning"] == ""
    assert (await b.write((await list_volumes(b))["plain"]["lun"], 0, DATA)).status == 0
    assert (await local_cli(b.state, "cci", "pairsplit", "-S", "plain")).status == 0
    for array in (a, b):
        await mark_pending(array, "plain", Pending.CREATE)  # the mark does not prove that the volume is empty
    await until_protected(0, a, b)
    with pytest.raises(
        UserError, match=r"has data at both .* run pairvol cci paircreate plain --overwrite at the site"
    ):
        await add(b, "plain", mode="active/passive", fence="data")
    await b.stop()
    with pytest.raises(UserError, match="not connected, so nothing was changed"):
        await add(a, "new", **SHOP)


@pytest.mark.slow
async def test_unfinished_addition_is_hidden_and_reported_until_the_peer_is_back(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    await add(a, "db", mode="active/passive")
    assert (await a.write(0, 0, DATA)).status == 0
    await b.stop()
    await a.stop()
    store_pending(a.state, "db", Pending.CREATE)  # as after a crash before the last step
    await a.start()
    assert "pairvol volume add has not finished" in (await local_cli(a.state, "health")).output
    assert (await a.read(0, 0)).status != 0
    await b.start()

    async def is_served() -> bool:
        return (await a.read(0, 0)).data_in == DATA

    await wait_until(is_served, within=60, what="the end of the addition")
    await wait_for_health(a, lambda health: "has not finished" not in format_report(health))


@pytest.mark.slow
async def test_hand_written_pair_is_handed_over_with_its_data_and_its_wwid(tmp_path: Path) -> None:
    """The procedure of configuration.md."""
    async with HandWrittenSites(tmp_path, [PairSpec("db")]) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        assert (await a.write(0, 0, DATA)).status == 0
        wwid = (await list_volumes(a))["db"]["wwid"]
        for command, arguments in (("volume set", {"mode": "local"}), ("volume remove", {})):
            with pytest.raises(UserError, match=r"is defined in .*site-a\.toml"):
                await manage(a.state, command, name="db", force=True, **arguments)
        assert (await local_cli(a.state, "cci", "pairsplit", "-S", "db")).status == 0
        await b.until(0, PairState.SMPL)
        for array in (a, b):
            array.config.write_text(array.config.read_text().partition("[[volumes]]")[0])
            await manage(array.state, "config reload", force=True)
        added = await manage(
            a.state, "volume add", name="db", file=str(a.state / "db.vol"), lun=0, mode="active/passive"
        )
        assert (added["wwid"], added["state"]) == (wwid, "in sync")
        assert (b.state / "db.img").read_bytes()[:BLOCK] == DATA


@pytest.mark.slow
async def test_repeating_the_command_after_a_kill_completes_it(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    await add(a, "db", **SHOP)
    started = time.monotonic()
    await add(a, "timed", **SHOP)
    duration = time.monotonic() - started
    draw = random.Random()

    async def interrupt(command: Coroutine[Any, Any, JsonObject], victim: ArrayUnderTest) -> JsonObject:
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
        await until_protected(0, arrays.a, arrays.b)
        return result

    for number in range(KILLS):
        assert (await a.write(0, number, DATA)).status == 0
        await interrupt(add(draw.choice((a, b)), f"v{number}", **SHOP), (a, b)[number % 2])
        lun = (await add(draw.choice((a, b)), f"v{number}", **SHOP))["lun"]
        await until_protected(lun, arrays.a, arrays.b)
        assert (await a.write(lun, 0, DATA)).status == 0 and (await b.read(lun, 0)).data_in == DATA
        assert (await b.read(0, number)).data_in == DATA
    for name in (f"v{number}" for number in range(KILLS // 2)):
        first = await interrupt(remove(draw.choice((a, b)), name, erase=True, force=True), draw.choice((a, b)))
        await remove(draw.choice((a, b)), name, erase=True, force=True)
        assert name not in await list_volumes(a) | await list_volumes(b)

        # If the peer was dead before the command began, the plan has kept its store, and the result says so.
        keeping = [each for each in (a, b) for file in each.state.glob(f"{name}.img") if file.stat().st_size]
        assert [f"array {SERIALS[each.site]}" for each in keeping] == list(filter(None, [first.get("absent_site")]))
    at_a = await list_volumes(a)
    at_b = await list_volumes(b)
    assert all((each["lun"], each["wwid"]) == (at_b[name]["lun"], at_b[name]["wwid"]) for name, each in at_a.items())
    assert "internal error" not in a.log + b.log


@pytest.mark.slow
async def test_concurrent_adds_from_both_sites_do_not_stall_another_volume(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    await add(a, "db", **SHOP)
    await until_protected(0, arrays.a, arrays.b)
    epoch = (await a.status(0)).epoch
    waits = [0.0]
    started = time.monotonic()
    adding = asyncio.gather(*(add((a, b)[number % 2], f"v{number}", **SHOP) for number in range(CONCURRENT_ADDS)))

    async def keep_writing(array: ArrayUnderTest) -> None:
        while not adding.done():
            sent = time.monotonic()
            assert (await array.write(0, 0, DATA * 8)).status == 0
            waits.append(time.monotonic() - sent)
            await asyncio.wait([adding], timeout=0.002)

    results, *_ = await asyncio.gather(adding, keep_writing(a), keep_writing(b))
    print(
        f"{CONCURRENT_ADDS} adds in {time.monotonic() - started:.1f} s; {len(waits)} writes, longest {max(waits):.3f} s"
    )
    assert sorted(result["lun"] for result in results) == list(range(1, CONCURRENT_ADDS + 1))
    status = await a.status(0)
    assert (status.state, status.epoch) == (PairState.PAIR, epoch)


@pytest.mark.slow
async def test_volume_whose_removal_was_interrupted_is_not_added_again(arrays: HandWrittenSites) -> None:
    """Its store may be half erased."""
    await add(arrays.a, "solo", mode="local")
    await mark_pending(arrays.a, "solo", Pending.REMOVE)
    for mode in ("local", "active/passive"):
        with pytest.raises(UserError, match=r"removal of volume solo .* was interrupted"):
            await add(arrays.a, "solo", mode=mode)
