"""Block devices of unequal size, sector size or capabilities as the two stores of one volume."""

import re
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.loop_device import MakeDevice, memory_devices  # noqa: F401 - a fixture
from tests.support.managed_sites import ManagedSites
from tests.support.management import manage

pytestmark = pytest.mark.slow

MIB = 1 << 20


@pytest.fixture
async def sites(tmp_path: Path, make_device: MakeDevice) -> AsyncIterator[ManagedSites]:
    """Two sites. They stop before the devices are detached."""
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        yield sites


async def run(sites: ManagedSites, site: str, command: str) -> str:
    result = await sites.cli(site, *command.split())
    assert result.status == 0, result
    return result.output + result.error


async def refuse(sites: ManagedSites, site: str, command: str) -> str:
    result = await sites.cli(site, *command.split())
    assert result.status != 0, result
    return result.error


async def read_size(sites: ManagedSites, site: str) -> int:
    (volume,) = (await manage(sites[site].state, "volume list"))["volumes"]
    return int(volume["size_bytes"])


def write_last_bytes(device: Path, data: bytes) -> None:
    with device.open("r+b") as opened:
        opened.seek(-len(data), 2)
        opened.write(data)


async def test_larger_second_device_gets_the_size_of_the_volume(sites: ManagedSites, make_device: MakeDevice) -> None:
    await run(sites, "berlin", f"volume add db --file {make_device(16)} --local")
    await run(sites, "paris", f"volume add db --file {make_device(20)} --active-active")
    assert await read_size(sites, "paris") == 16 * MIB


async def test_advice_for_a_smaller_second_device_works(sites: ManagedSites, make_device: MakeDevice) -> None:
    larger = make_device(20)
    second = f"volume add db --file {make_device(16)} --active-active"
    await run(sites, "berlin", f"volume add db --file {larger} --local")
    assert "remove it and add it with the size 16MiB and --local" in await refuse(sites, "paris", second)

    await run(sites, "berlin", "volume remove db --force")
    await run(sites, "berlin", f"volume add db 16M --file {larger} --local")
    await run(sites, "paris", second)


async def test_data_on_a_larger_second_device_is_not_cut_off(sites: ManagedSites, make_device: MakeDevice) -> None:
    larger = make_device(20)
    write_last_bytes(larger, b"backup of the partition table")
    second = f"volume add db --file {larger} --active-active"
    await run(sites, "berlin", f"volume add db --file {make_device(16)} --local")
    assert "would cut off the device's data; to keep it, remove that volume" in await refuse(
        sites, "paris", f"{second} --force"
    )

    await run(sites, "berlin", "volume remove db --force")
    replacement = make_device(24)
    await run(sites, "berlin", f"volume add db 20M --file {replacement} --local")
    await run(sites, "paris", second)
    assert replacement.read_bytes()[: 20 * MIB].endswith(b"backup of the partition table")


async def test_size_that_cuts_off_a_device_with_data_needs_a_confirmation(
    sites: ManagedSites, make_device: MakeDevice
) -> None:
    device = make_device(20)
    write_last_bytes(device, b"backup of the partition table")
    for mode in ("--local", "--active-active"):
        assert "only the first 16MiB of the 20MiB" in await refuse(
            sites, "berlin", f"volume add db 16M --file {device} {mode}"
        )
    await run(sites, "berlin", f"volume add db 20M --file {device} --local")


async def test_advice_for_data_on_both_devices_works(sites: ManagedSites, make_device: MakeDevice) -> None:
    devices = [make_device(16), make_device(16)]
    for device in devices:
        write_last_bytes(device, str(device).encode())
    second = f"volume add db --file {devices[1]} --active-active"
    await run(sites, "berlin", f"volume add db --file {devices[0]} --local")

    (erase,) = re.findall(r"run (blkdiscard .*?);", await refuse(sites, "paris", second))
    subprocess.run(erase.split(), check=True)
    await run(sites, "paris", second)
    assert devices[1].read_bytes() == devices[0].read_bytes()


async def test_two_local_volumes_of_unequal_size_get_advice_that_works(
    sites: ManagedSites, make_device: MakeDevice
) -> None:
    larger = make_device(20)
    replicate = "volume set db --active-active"
    await run(sites, "berlin", f"volume add db --file {make_device(16)} --local")
    await run(sites, "paris", f"volume add db --file {larger} --local")
    assert "remove it and add it with the size 16MiB and --local" in await refuse(sites, "berlin", replicate)
    assert "add it with the other size and --local" in await refuse(sites, "berlin", "volume add db --active-active")
    assert "extend the device first" in await refuse(sites, "paris", replicate)

    await run(sites, "paris", "volume remove db --force")
    await run(sites, "paris", f"volume add db 16M --file {larger} --local")
    await run(sites, "berlin", replicate)


async def test_advice_for_4k_sectors_at_the_second_site_works(sites: ManagedSites, make_device: MakeDevice) -> None:
    first = make_device(16)
    second = f"volume add db --file {make_device(16, sector=4096)} --active-active"
    await run(sites, "berlin", f"volume add db --file {first} --local")
    assert "with --block 4096 at each site" in await refuse(sites, "paris", second)
    assert "remove it there, and add it with --block 4096" in await refuse(sites, "paris", f"{second} --block 4096")

    await run(sites, "berlin", "volume remove db --force")
    await run(sites, "berlin", f"volume add db --file {first} --block 4096 --local")
    await run(sites, "paris", f"{second} --block 4096")


async def test_volume_moves_to_a_larger_device_and_not_to_a_smaller(
    sites: ManagedSites, make_device: MakeDevice
) -> None:
    await run(sites, "berlin", "volume add db 16M --active-active")
    move = "volume move db --file"
    assert "choose a larger device" in await refuse(sites, "berlin", f"{move} {make_device(12)}")
    assert "in a file on that device" in await refuse(sites, "berlin", f"{move} {make_device(16, sector=4096)}")

    await run(sites, "berlin", f"{move} {make_device(20)} --accept redundancy:db")
    assert await read_size(sites, "berlin") == 16 * MIB


async def test_new_volume_on_a_device_without_write_zeroes_is_fully_provisioned(
    sites: ManagedSites, make_device: MakeDevice
) -> None:
    for arguments in ("db --local", "log --active-active"):
        printed = await run(sites, "berlin", f"volume add {arguments} --file {make_device(16, can_zero=False)}")
        assert "a thin pool gets none back" in printed

    # The second site's command needs no --full.
    printed = await run(sites, "paris", f"volume add db --file {make_device(16)} --active-active --json")
    assert '"provisioning": "full"' in printed
