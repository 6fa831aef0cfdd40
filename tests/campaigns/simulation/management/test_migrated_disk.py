"""The identity of a migrated disk lasts exactly as long as its WWID."""

import asyncio
import json
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from storage_model.process.locations import ISCSI_SOCKET
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.standards.scsi_pages import VpdPage
from target.configuration.schema import Origin, read_table
from target.emulator.cli.disk_reader import DiskReader
from target.emulator.device_profiles.files import SHIPPED, load_device_profile
from target.emulator.device_profiles.profile import DeviceProfile
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.invocations import NODE
from tests.campaigns.simulation.management.steps import SETTLE_SECONDS, Scenario
from tests.campaigns.simulation.management.world import START_SECONDS, VAULT, World

pytestmark = pytest.mark.sample("none")

_LUN = 9


def list_names(profile: DeviceProfile) -> set[bytes]:
    names = {each.encode() for each in profile.designators}
    return names | {profile.inquiry[8:32], profile.vpd[VpdPage.UNIT_SERIAL_NUMBER]}


TGT_NAMES = list_names(load_device_profile("tgt", ""))


@pytest.fixture
def profile(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("profile") / "old.toml"
    text = SHIPPED["tgt"].read_text().replace("keep_identifiers = false", "keep_identifiers = true")
    path.write_text(text.replace("00 3f ff 00 00 02 00", "00 07 ff 00 00 02 00"))  # 1 MiB
    return path


async def read_names(world: World, site: str = "berlin") -> set[bytes]:
    async def read() -> dict[str, bytes]:
        path = str(world.machines[site].disk.root / ISCSI_SOCKET)
        session = await IscsiSession.connect(path, 0, None, ADMIN_INITIATOR_NAME, b"\x80" + os.urandom(5), 5)
        replies = await DiskReader(session, _LUN, site).read_replies()
        await session.logout()
        return replies

    replies = await Process("host", world.network.machine("host"), world.loop).start(read())
    return list_names(read_table(DeviceProfile, {key: data.hex() for key, data in replies.items()}, Origin(site)))


def format_add(world: World, options: str, name: str = "old", mode: str = "--local") -> str:
    """Return the command that adds the file of ``name``, which this creates if necessary."""
    file = world.sites["berlin"].disk.root / f"{name}.raw"
    if not file.exists():
        file.write_bytes(b"d" * (1 << 20))
    return f"volume add {name} {options} {mode} --lun {_LUN} --file {file}"


async def identity_survives_restarts_and_restores_that_keep_the_wwid(profile: Path, world: World) -> None:
    add = format_add(world, f"--identity {profile}", mode="--active-active")
    assert json.loads(await world.must(f"{add} --json"))["physical"] == 4096
    assert "exists" in await world.must(add)
    await world.must(f"backup add old {await world.start_vault()} --every 52w")
    await world.must("snapshot create old first")
    for site in world.sites.values():
        await site.stop()
        await site.start_and_wait()
        await asyncio.sleep(SETTLE_SECONDS)

    for command in ("snapshot restore old first", "backup restore old latest"):
        await world.must(f"{command} --keep-wwid --force")
        await asyncio.sleep(SETTLE_SECONDS)
        assert [await read_names(world, site) for site in world.sites] == [TGT_NAMES, TGT_NAMES]

    await world.must("pair swap old", "paris")
    await world.must("volume set old --local --force", "paris")
    assert await read_names(world, "paris") == TGT_NAMES
    await world.must("backup run old", "paris")
    await world.must("health", VAULT)


async def other_data_gets_no_name_of_the_disk_until_it_is_added_again(profile: Path, world: World) -> None:
    add = format_add(world, f"--identity {profile}")
    await world.must(add)
    assert 'revision "PVOL"' in await world.must(f"host set {NODE} --volume old --script")
    await world.must(f"backup add old {await world.start_vault()} --every 52w")
    await asyncio.sleep(START_SECONDS)
    await world.must("snapshot create old first")
    await world.must(f"snapshot export old first --host {NODE} --force")
    await world.must("backup promote old latest --force", VAULT)
    units = [unit for machine in world.machines.values() for unit in machine.array.units.values()]
    assert [unit.lun for unit in units if unit.identity.migrated] == [_LUN]

    await world.must("snapshot restore old first --force")
    assert not await read_names(world) & TGT_NAMES

    await world.must("volume remove old --force")
    await world.must(add)
    assert await read_names(world) == TGT_NAMES


async def wrong_identity_is_refused(profile: Path, world: World) -> None:
    wwid = "3600000000000000008173f1c2a8ad02d"
    (world.sites["berlin"].disk.root / "large.raw").write_bytes(bytes(2 << 20))
    (world.sites["berlin"].disk.root / "small.raw").write_bytes(bytes(4096))
    for name in ("large", "small"):
        reply = await world.pairvol(format_add(world, f"--identity {profile}", name))
        assert reply.status == 2 and "had 1048576" in reply.error, reply

    assert "by-id links" in await world.must(format_add(world, f"1M --wwid {wwid}"))
    for line, error in (
        (format_add(world, f"--identity {profile}"), "exists at berlin with another identity"),
        (format_add(world, f"--identity {profile}", "twin"), f"{wwid} belongs to volume old"),
        (format_add(world, f"--identity {SHIPPED['lio']}", "new"), "capture --keep-identifiers"),
        (format_add(world, f"--identity {profile} --wwid {wwid}", "new"), "omit --wwid"),
        (f"volume add new --local --identity {profile} --file {profile}.missing", "missing"),
        (f"volume add new --local --identity {profile}", "--identity requires --file"),
    ):
        reply = await world.pairvol(line)
        assert reply.status == 2 and error in reply.error, reply


async def removed_file_cannot_return_with_a_wwid_that_is_in_use(profile: Path, world: World) -> None:
    added = json.loads(await world.must(format_add(world, f"--identity {profile} --json")))
    await world.must("volume remove old --force")
    await world.must(format_add(world, f"--wwid {added['wwid']}", "successor"))

    reply = await world.pairvol(f"volume add old --local --file {world.sites['berlin'].disk.root / 'old.raw'}")
    assert reply.status == 2 and "successor.raw" in reply.error, reply


async def container_that_a_host_has_written_is_served_as_it_is(profile: Path, world: World) -> None:
    berlin = world.sites["berlin"]
    for name, header, options, mode in (
        ("image", b"QFI\xfb\0\0\0\3", f"--identity {profile}", "--active-active"),
        ("archive", bytes(257) + b"ustar", "1M --wwid 3600000000000000008173f1c2a8ad02e", "--local"),
    ):
        file = berlin.disk.root / f"{name}.raw"
        file.write_bytes(data := header.ljust(1 << 20, b"d"))
        await world.must(format_add(world, f"{options} --dry-run", name, mode))
        assert "importing.md" in (await world.pairvol(format_add(world, "", name, mode))).error

        await world.must(format_add(world, options, name, mode))
        await berlin.stop()
        await berlin.start_and_wait()
        await asyncio.sleep(SETTLE_SECONDS)
        assert await read_names(world) and file.read_bytes() == data
        assert "offline" not in await world.must(f"volume list {name}")
        await world.must(f"volume remove {name} --force")


@pytest.mark.parametrize(
    "scenario",
    [
        identity_survives_restarts_and_restores_that_keep_the_wwid,
        other_data_gets_no_name_of_the_disk_until_it_is_added_again,
        wrong_identity_is_refused,
        container_that_a_host_has_written_is_served_as_it_is,
        removed_file_cannot_return_with_a_wwid_that_is_in_use,
    ],
)
def test_scenario(simulate: Callable[[Scenario], None], profile: Path, scenario) -> None:
    simulate(partial(scenario, profile))
