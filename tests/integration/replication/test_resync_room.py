"""A command asks before it starts a resync whose image does not fit at the target."""

import os
from pathlib import Path

from tests.support.backups import read_all, scribble, small_file_system
from tests.support.managed_sites import ManagedSites

MIB = 1 << 20


async def test_resync_without_room_for_its_image_needs_a_confirmation(tmp_path: Path, require_root: None) -> None:
    async with small_file_system(tmp_path / "paris"), ManagedSites(tmp_path, has_witness=False) as sites:
        berlin = sites.berlin
        await berlin.manage("volume add", name="db", size="8M", mode="active/passive")
        await scribble(berlin, "db", 0, 8 * MIB)
        await berlin.manage("pair split", name="db")
        await scribble(berlin, "db", 0, 8 * MIB)
        assert "LOSS" not in (await berlin.cli("pair", "resync", "db", "--dry-run")).output
        space = os.statvfs(sites.paris.state)
        (sites.paris.state / "filler").write_bytes(bytes(space.f_bavail * space.f_frsize - 6 * MIB))
        for site in (berlin, sites.paris):
            assert "paris may have no consistent copy of db" in (await site.cli("pair", "resync", "db")).error
        assert (await berlin.cli("pair", "resync", "db", "--force", "--wait")).status == 0
        assert await read_all(sites.paris, "db") == await read_all(berlin, "db")
