"""``pairvol volume grow`` on two arrays. ``-s`` shows the measured times."""

import asyncio
import os
import random
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from storage_model.protocol.pair_status import StatusFlag
from target.api.protocol import JsonObject
from target.state.site_files import SiteFiles
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import (
    BLOCK,
    ArrayUnderTest,
    HandWrittenSites,
    PairOfManagedVolumes,
    until_protected,
)
from tests.support.health_waits import has_text, is_healthy, wait_for_health
from tests.support.loop_device import LOOP_BYTES, AttachLoop, MakeDevice, memory_devices  # noqa: F401 - a fixture
from tests.support.management import local_cli, manage
from tests.support.pair_reload import write
from tests.support.witness_process import WitnessProcess

pytestmark = pytest.mark.slow

KILLS = int(os.environ.get("PAIRVOL_GROW_KILLS", "2"))
MIB = 1 << 20
TIB = 1 << 40
DATA = b"d" * BLOCK
READ_CAPACITY_16 = build_command("READ CAPACITY(16)", read=32).cdb


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    """The active/active pair db of 4 MiB at LUN 0."""
    async with (
        WitnessProcess(tmp_path) as witness,
        PairOfManagedVolumes(tmp_path, PairSpec("db", active_active=True), witnesses=witness.urls) as arrays,
    ):
        await until_protected(0, arrays.a, arrays.b)
        yield arrays


async def grow(array: ArrayUnderTest, name: str, size: str | None) -> JsonObject:
    return await manage(array.state, "volume grow", name=name, size=size)


async def capacity(array: ArrayUnderTest, lun: int = 0) -> int:
    return (int.from_bytes((await array.execute(lun, READ_CAPACITY_16, b"", 32)).data_in[:8]) + 1) * BLOCK


async def test_volume_grows_at_both_sites_and_bad_input_changes_nothing(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    record = SiteFiles(a.state).load_record()
    for name, size, message in (
        ("db", "2M", r"has 4MiB at .*, and cannot shrink to 2MiB"),
        ("db", "5000000", "not a whole number of 512-byte blocks"),
        ("db", "13T", "the limit for a paired volume"),
        ("db", "+1G", "is not a size"),
        ("bd", "8M", "there is no volume bd"),
    ):
        with pytest.raises(UserError, match=message):
            await grow(a, name, size)
    assert record == SiteFiles(a.state).load_record() and len(a.file("db")) == len(b.file("db")) == 4 * MIB

    grown = await local_cli(b.state, "volume", "grow", "db", "8M")
    assert grown.status == 0 and grown.output.startswith("volume db has grown from 4.0 MiB to 8.0 MiB at "), grown
    assert "host set IQN --script" in grown.output and await capacity(a) == await capacity(b) == 8 * MIB
    assert not (await grow(a, "db", "8M"))["is_changed"]

    os.truncate(a.state / "db.vol", 16 * MIB)
    assert (await grow(b, "db", None))["size_bytes"] == await capacity(a) == 16 * MIB
    assert "tiebreak started" not in a.log + b.log and "-> suspended" not in a.log + b.log

    await b.kill()
    await manage(a.state, "volume add", name="local", size="1M", mode="local")
    assert (await grow(a, "local", "2M"))["size_bytes"] == 2 * MIB and len(a.file("db")) == 16 * MIB


async def test_survivor_grows_alone_and_keeps_serving_until_the_returning_site_has_the_space(
    attach_loop: AttachLoop, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    device = attach_loop()
    image = tmp_path / "disk.img"
    last = 12 * MIB // BLOCK - 1
    pair = PairSpec("db", str(LOOP_BYTES), backends={"b": {"file": device}})
    async with PairOfManagedVolumes(tmp_path, pair) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.cut()
        with pytest.raises(UserError, match="does not serve volume db alone, so nothing was changed"):
            await grow(b, "db", "12M")
        assert "follows when it connects" in (await local_cli(a.state, "volume", "grow", "db", "12M")).output
        await a.kill()
        await a.start()
        assert await capacity(a) == 12 * MIB
        arrays.cable.restore()
        await wait_for_health(a, has_text("has the space"), has_text("a change is pending"))
        await write(a, 0, last, DATA)
        with image.open("ab") as file:
            file.write(b"old!" * MIB)
        subprocess.run([require_tool("losetup"), "--set-capacity", device], check=True)
        await wait_for_health(a, is_healthy)
        assert await capacity(b) == 12 * MIB and image.read_bytes() == a.file("db") == bytes(last * BLOCK) + DATA


async def test_pair_follows_its_enlarged_device_and_discards_old_content_of_the_s_vol(
    attach_loop: AttachLoop, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    device = attach_loop()
    image = tmp_path / "disk.img"
    pair = PairSpec("db", str(LOOP_BYTES), backends={"b": {"file": device}})
    async with PairOfManagedVolumes(tmp_path, pair) as arrays:
        a = arrays.a
        b = arrays.b
        with pytest.raises(UserError, match=rf"{device} at .* has only 8MiB; enlarge it to 12MiB"):
            await grow(a, "db", "12M")
        assert len(a.file("db")) == LOOP_BYTES
        with image.open("ab") as file:
            file.write(b"old!" * MIB)
        subprocess.run([require_tool("losetup"), "--set-capacity", device], check=True)
        with pytest.raises(UserError, match=rf"added space of {device} at .* is erased"):
            await grow(a, "db", None)
        grown = await manage(a.state, "volume grow", name="db", accept=[f"data:{device}"])
        assert grown["size_bytes"] == await capacity(b) == 12 * MIB
        assert image.read_bytes() == a.file("db") == bytes(12 * MIB)


@pytest.mark.parametrize("can_zero", [True, False])
@pytest.mark.parametrize("choice", ["empty", "erase", "keep"])
async def test_data_in_the_added_space_of_a_device_is_erased_or_kept_only_on_request(
    tmp_path: Path, make_device: MakeDevice, choice: str, can_zero: bool
) -> None:
    device = make_device(160, can_zero=can_zero)
    async with HandWrittenSites(tmp_path, []) as arrays:
        a = arrays.a
        await manage(a.state, "volume add", name="db", size="4M", file=str(device), mode="local")
        await write(a, 0, 4 * MIB // BLOCK - 1, DATA)
        earlier = bytes(BLOCK) if choice == "empty" else b"e" * BLOCK
        with device.open("r+b", buffering=0) as file:
            for offset in (71 * MIB + BLOCK, 150 * MIB - BLOCK, 150 * MIB):
                os.pwrite(file.fileno(), earlier, offset)

        options = {"erase": {"accept": [f"data:{device}"]}, "keep": {"keep_data": True}}.get(choice, {})
        if options:
            with pytest.raises(UserError, match=rf"use --keep-data instead.*--accept data:{device}"):
                await grow(a, "db", "150M")
            await manage(a.state, "volume grow", name="db", size="150M", dry_run=True, **options)
            assert (await capacity(a), device.read_bytes().count(b"e")) == (4 * MIB, 3 * BLOCK)
        await manage(a.state, "volume grow", name="db", size="150M", **options)

        assert await capacity(a) == 150 * MIB
        for offset in (71 * MIB + BLOCK, 150 * MIB - BLOCK):
            assert (await a.read(0, offset // BLOCK, 1)).data_in == (earlier if choice == "keep" else bytes(BLOCK))
        assert (await a.read(0, 4 * MIB // BLOCK - 1, 1)).data_in == DATA
        assert device.read_bytes()[150 * MIB :].startswith(earlier)


async def test_repeating_the_command_after_a_kill_completes_it(arrays: HandWrittenSites) -> None:
    sites = (arrays.a, arrays.b)
    draw = random.Random()
    started = time.monotonic()
    await grow(arrays.a, "db", "5M")
    duration = time.monotonic() - started
    for number in range(KILLS):
        old = (5 + number) * MIB
        new = (6 + number) * MIB
        victim = sites[number % 2]
        running = asyncio.create_task(grow(draw.choice(sites), "db", str(new)))
        delay = draw.uniform(0, duration)
        await asyncio.sleep(delay)
        await victim.kill()
        with suppress(UserError, SessionError, OSError):
            await running
        seen = await capacity(sites[1 - number % 2])
        print(f"killed {victim.site} after {delay:.3f} of {duration:.3f} s; the pair had grown: {seen == new}")
        await victim.start()
        await until_protected(0, arrays.a, arrays.b)
        assert min([await capacity(each) for each in sites]) >= seen >= old
        assert (await grow(draw.choice(sites), "db", str(new)))["size_bytes"] == new
        await write(victim, 0, new // BLOCK - 1, DATA)
        assert arrays.equal(0) and victim.file("db")[old - BLOCK : old] == (DATA if number else bytes(BLOCK))
    assert "internal error" not in arrays.a.log + arrays.b.log


async def test_thin_pairs_of_10_tib_are_grown_and_created_without_a_long_pause(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b

    async def measure(what: str, work: Coroutine[Any, Any, object]) -> None:
        """Run ``work`` while hosts at both sites write to db. Copying the holes would take half an hour."""
        running = asyncio.create_task(work)
        waits = [0.0]
        started = time.monotonic()

        async def keep_writing(array: ArrayUnderTest) -> None:
            while not running.done():
                sent = time.monotonic()
                await write(array, 0, 0, DATA * 8)
                waits.append(time.monotonic() - sent)

        await asyncio.wait_for(asyncio.gather(running, keep_writing(a), keep_writing(b)), 180)
        print(f"{what}: {time.monotonic() - started:.2f} s; longest write to db: {max(waits) * 1000:.0f} ms")

    await measure("grow db to 10 TiB", grow(a, "db", "10T"))
    await manage(a.state, "volume add", name="big", size="4M", file=str(a.state / "big.vol"), mode="local")
    await grow(a, "big", "10T")
    await write(a, 1, 0xFFFFFFF0, DATA)
    await measure("create big with 10 TiB", manage(a.state, "volume set", name="big", mode="active/active"))
    await until_protected(1, a, b)
    assert await capacity(b, 0) == await capacity(b, 1) == 10 * TIB and (await b.read(1, 0xFFFFFFF0)).data_in == DATA
    assert all(file.stat().st_blocks * 512 < MIB for file in (b.state / "db.vol", b.state / "big.img"))


async def test_pair_in_split_brain_is_not_grown(tmp_path: Path) -> None:
    async with PairOfManagedVolumes(tmp_path, PairSpec("db")) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.cut()
        await write(a, 0, 0, DATA)
        await local_cli(b.state, "pair", "takeover", "db", "--force")
        await write(b, 0, 0, DATA)
        await arrays.restore_link()

        async def is_split_brain() -> bool:
            return StatusFlag.SPLIT_BRAIN in (await a.status(0)).flags

        await arrays.linked()
        await wait_until(is_split_brain, within=60, what="the split brain")
        with pytest.raises(UserError, match="needs a repair, so nothing was changed"):
            await grow(a, "db", "8M")
        assert len(a.file("db")) == len(b.file("db")) == 4 * MIB


async def test_hand_written_pair_grows_only_by_the_advised_edits(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("db")]) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        with pytest.raises(UserError, match=r"site-a\.toml; raise its size there .* pairvol config reload"):
            await grow(a, "db", "8M")

        async def raise_size(array: ArrayUnderTest) -> None:
            array.config.write_text(array.config.read_text().replace('"4MiB"', '"8MiB"'))
            await manage(array.state, "config reload")

        async def has_grown() -> bool:
            return await capacity(a) == await capacity(b) == 8 * MIB

        await raise_size(a)
        await wait_for_health(a, has_text("raise the size in its configuration file"))
        assert await capacity(a) == 4 * MIB
        await raise_size(b)
        await wait_until(has_grown, within=60, what="the growth")
