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
from storage_model.errors import UserError
from storage_model.protocol.pair_status import StatusFlag
from target.api.protocol import JsonObject
from target.state.site_files import SiteFiles
from target.testing.harness.waiting import wait_until
from tests.support.health_waits import has_text, is_healthy, wait_for_health
from tests.support.loop_device import LOOP_BYTES, AttachLoop, MakeDevice, memory_devices  # noqa: F401 - a fixture
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.operated_array import BLOCK, until_protected
from tests.support.pair_reload import write

pytestmark = pytest.mark.slow

KILLS = int(os.environ.get("PAIRVOL_GROW_KILLS", "2"))
MIB = 1 << 20
TIB = 1 << 40
DATA = b"d" * BLOCK


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    """The active/active pair db of 4 MiB at LUN 0."""
    async with ManagedSites(tmp_path, has_operator=True) as sites:
        await sites.add_pair("db", mode="active/active")
        await until_protected(0, sites.berlin, sites.paris)
        yield sites


def make_sites(directory: Path) -> ManagedSites:
    return ManagedSites(directory, has_witness=False, has_cable=True, has_operator=True)


async def grow(array: ManagedSite, name: str, size: str | None) -> JsonObject:
    return await array.manage("volume grow", name=name, size=size)


async def test_volume_grows_at_both_sites_and_bad_input_changes_nothing(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    record = SiteFiles(berlin.state).load_record()
    for name, size, message in (
        ("db", "2M", r"has 4MiB at .*, and cannot shrink to 2MiB"),
        ("db", "5000000", "not a whole number of 512-byte blocks"),
        ("db", "13T", "the limit for a paired volume"),
        ("db", "+1G", "is not a size"),
        ("bd", "8M", "there is no volume bd"),
    ):
        with pytest.raises(UserError, match=message):
            await grow(berlin, name, size)
    assert (
        record == SiteFiles(berlin.state).load_record() and len(berlin.file("db")) == len(paris.file("db")) == 4 * MIB
    )

    grown = await paris.cli("volume", "grow", "db", "8M")
    assert grown.status == 0 and grown.output.startswith("volume db has grown from 4.0 MiB to 8.0 MiB at "), grown
    assert "host set IQN --script" in grown.output and await berlin.capacity() == await paris.capacity() == 8 * MIB
    assert not (await grow(berlin, "db", "8M"))["is_changed"]

    os.truncate(berlin.state / "db.img", 16 * MIB)
    assert (await grow(paris, "db", None))["size_bytes"] == await berlin.capacity() == 16 * MIB
    assert "tiebreak started" not in berlin.log + paris.log and "-> suspended" not in berlin.log + paris.log

    await paris.kill()
    await berlin.manage("volume add", name="local", size="1M", mode="local")
    assert (await grow(berlin, "local", "2M"))["size_bytes"] == 2 * MIB and len(berlin.file("db")) == 16 * MIB


async def test_survivor_grows_alone_and_keeps_serving_until_the_returning_site_has_the_space(
    attach_loop: AttachLoop, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    device = attach_loop()
    image = tmp_path / "disk.img"
    last = 12 * MIB // BLOCK - 1
    async with make_sites(tmp_path) as sites:
        await sites.add_pair("db", str(LOOP_BYTES), files={"paris": device})
        berlin = sites.berlin
        paris = sites.paris
        await sites.cut_link()
        with pytest.raises(UserError, match="does not serve volume db alone, so nothing was changed"):
            await grow(paris, "db", "12M")
        assert "follows when it connects" in (await berlin.cli("volume", "grow", "db", "12M")).output
        await berlin.kill()
        await berlin.start()
        assert await berlin.capacity() == 12 * MIB
        sites.cable.restore()
        await wait_for_health(berlin, has_text("has the space"), has_text("a change is pending"))
        await write(berlin, 0, last, DATA)
        with image.open("ab") as file:
            file.write(b"old!" * MIB)
        subprocess.run([require_tool("losetup"), "--set-capacity", device], check=True)
        await wait_for_health(berlin, is_healthy)
        assert (
            await paris.capacity() == 12 * MIB and image.read_bytes() == berlin.file("db") == bytes(last * BLOCK) + DATA
        )


async def test_pair_follows_its_enlarged_device_and_discards_old_content_of_the_s_vol(
    attach_loop: AttachLoop, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    device = attach_loop()
    image = tmp_path / "disk.img"
    async with make_sites(tmp_path) as sites:
        await sites.add_pair("db", str(LOOP_BYTES), files={"paris": device})
        berlin = sites.berlin
        paris = sites.paris
        with pytest.raises(UserError, match=rf"{device} at .* has only 8MiB; enlarge it to 12MiB"):
            await grow(berlin, "db", "12M")
        assert len(berlin.file("db")) == LOOP_BYTES
        with image.open("ab") as file:
            file.write(b"old!" * MIB)
        subprocess.run([require_tool("losetup"), "--set-capacity", device], check=True)
        with pytest.raises(UserError, match=rf"added space of {device} at .* is erased"):
            await grow(berlin, "db", None)
        grown = await berlin.manage("volume grow", name="db", accept=[f"data:{device}"])
        assert grown["size_bytes"] == await paris.capacity() == 12 * MIB
        assert image.read_bytes() == berlin.file("db") == bytes(12 * MIB)


@pytest.mark.parametrize("can_zero", [True, False])
@pytest.mark.parametrize("choice", ["empty", "erase", "keep"])
async def test_data_in_the_added_space_of_a_device_is_erased_or_kept_only_on_request(
    tmp_path: Path, make_device: MakeDevice, choice: str, can_zero: bool
) -> None:
    device = make_device(160, can_zero=can_zero)
    async with make_sites(tmp_path) as sites:
        berlin = sites.berlin
        await berlin.manage("volume add", name="db", size="4M", file=str(device), mode="local", lun=0)
        await write(berlin, 0, 4 * MIB // BLOCK - 1, DATA)
        earlier = bytes(BLOCK) if choice == "empty" else b"e" * BLOCK
        with device.open("r+b", buffering=0) as file:
            for offset in (71 * MIB + BLOCK, 150 * MIB - BLOCK, 150 * MIB):
                os.pwrite(file.fileno(), earlier, offset)

        options = {"erase": {"accept": [f"data:{device}"]}, "keep": {"keep_data": True}}.get(choice, {})
        if options:
            with pytest.raises(UserError, match=rf"use --keep-data instead.*--accept data:{device}"):
                await grow(berlin, "db", "150M")
            await berlin.manage("volume grow", name="db", size="150M", dry_run=True, **options)
            assert (await berlin.capacity(), device.read_bytes().count(b"e")) == (4 * MIB, 3 * BLOCK)
        await berlin.manage("volume grow", name="db", size="150M", **options)

        assert await berlin.capacity() == 150 * MIB
        for offset in (71 * MIB + BLOCK, 150 * MIB - BLOCK):
            assert (await berlin.read(0, offset // BLOCK, 1)).data_in == (earlier if choice == "keep" else bytes(BLOCK))
        assert (await berlin.read(0, 4 * MIB // BLOCK - 1, 1)).data_in == DATA
        assert device.read_bytes()[150 * MIB :].startswith(earlier)


async def test_repeating_the_command_after_a_kill_completes_it(sites: ManagedSites) -> None:
    both = sites.berlin, sites.paris
    draw = random.Random()
    started = time.monotonic()
    await grow(sites.berlin, "db", "5M")
    duration = time.monotonic() - started
    for number in range(KILLS):
        old = (5 + number) * MIB
        new = (6 + number) * MIB
        victim = both[number % 2]
        running = asyncio.create_task(grow(draw.choice(both), "db", str(new)))
        delay = draw.uniform(0, duration)
        await asyncio.sleep(delay)
        await victim.kill()
        with suppress(UserError, SessionError, OSError):
            await running
        seen = await both[1 - number % 2].capacity()
        print(f"killed {victim.site} after {delay:.3f} of {duration:.3f} s; the pair had grown: {seen == new}")
        await victim.start()
        await until_protected(0, sites.berlin, sites.paris)
        assert min([await each.capacity() for each in both]) >= seen >= old
        assert (await grow(draw.choice(both), "db", str(new)))["size_bytes"] == new
        await write(victim, 0, new // BLOCK - 1, DATA)
        assert sites.has_equal_replicas("db") and victim.file("db")[old - BLOCK : old] == (
            DATA if number else bytes(BLOCK)
        )
    assert "internal error" not in sites.berlin.log + sites.paris.log


async def test_thin_pairs_of_10_tib_are_grown_and_created_without_a_long_pause(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris

    async def measure(what: str, work: Coroutine[Any, Any, object]) -> None:
        """Run ``work`` while hosts at both sites write to db. Copying the holes would take half an hour."""
        running = asyncio.create_task(work)
        waits = [0.0]
        started = time.monotonic()

        async def keep_writing(array: ManagedSite) -> None:
            while not running.done():
                sent = time.monotonic()
                await write(array, 0, 0, DATA * 8)
                waits.append(time.monotonic() - sent)

        await asyncio.wait_for(asyncio.gather(running, keep_writing(berlin), keep_writing(paris)), 180)
        print(f"{what}: {time.monotonic() - started:.2f} s; longest write to db: {max(waits) * 1000:.0f} ms")

    await measure("grow db to 10 TiB", grow(berlin, "db", "10T"))
    await berlin.manage("volume add", name="big", size="4M", mode="local")
    await grow(berlin, "big", "10T")
    await write(berlin, 1, 0xFFFFFFF0, DATA)
    await measure("create big with 10 TiB", berlin.manage("volume set", name="big", mode="active/active"))
    await until_protected(1, berlin, paris)
    assert (
        await paris.capacity(0) == await paris.capacity(1) == 10 * TIB
        and (await paris.read(1, 0xFFFFFFF0)).data_in == DATA
    )
    assert all(file.stat().st_blocks * 512 < MIB for file in (paris.state / "db.img", paris.state / "big.img"))


async def test_pair_in_split_brain_is_not_grown(tmp_path: Path) -> None:
    async with make_sites(tmp_path) as sites:
        await sites.add_pair("db")
        berlin = sites.berlin
        paris = sites.paris
        await sites.cut_link()
        await write(berlin, 0, 0, DATA)
        await paris.cli("pair", "takeover", "db", "--force")
        await write(paris, 0, 0, DATA)
        await sites.restore_link()

        async def is_split_brain() -> bool:
            return StatusFlag.SPLIT_BRAIN in (await berlin.status(0)).flags

        await wait_until(is_split_brain, within=60, what="the split brain")
        with pytest.raises(UserError, match="needs a repair, so nothing was changed"):
            await grow(berlin, "db", "8M")
        assert len(berlin.file("db")) == len(paris.file("db")) == 4 * MIB
