"""An array starts, and a command that frees space works, although the file system of the state directory is full."""

from contextlib import suppress
from pathlib import Path

from storage_model.pair.states import PairState
from target.state.metadata_database import RESERVED_BYTES
from target.state.metadata_store import MetadataStore
from target.state.reserve import RESERVE_BYTES, RESERVE_FILE, fill_reserve
from target.testing.harness.waiting import wait_until
from tests.support.array_process import running_array
from tests.support.backups import scribble
from tests.support.loop_device import freezable_disk  # noqa: F401 - a fixture
from tests.support.managed_sites import ManagedSites
from tests.support.management import manage


def fill(path: Path, *, should_overwrite: bool = True) -> None:
    with path.open("r+b", buffering=0) as file:
        file.seek(0 if should_overwrite else path.stat().st_size)
        for size_bytes in (1 << 16, 1 << 10):
            with suppress(OSError):
                while file.write(b"x" * size_bytes):
                    pass


async def test_volume_that_has_filled_the_disk_can_be_erased(disk: Path, tmp_path: Path) -> None:
    state = disk / "state"
    async with running_array(tmp_path, "--portal", "127.0.0.1:0", "--state-dir", str(state), "--volume", "1MiB"):
        await manage(state, "volume add", name="v", size="64MiB")
        fill(state / "v.img")
        await manage(state, "volume remove", name="v", erase=True, force=True)
        assert not (state / "v.img").exists()
        await manage(state, "volume add", name="w", size="1MiB")
        assert (state / RESERVE_FILE).stat().st_size == RESERVE_BYTES


async def test_site_starts_repeatedly_on_a_full_disk_and_replicates(disk: Path, tmp_path: Path) -> None:
    (tmp_path / "berlin").symlink_to(disk / "berlin")
    (disk / "berlin").mkdir(mode=0o700)
    (logs := disk / "logs").touch()

    async def is_in_sync() -> bool:
        return (await sites.berlin.status(0)).state is PairState.PAIR

    async with ManagedSites(tmp_path, has_witness=False) as sites:
        berlin = sites.berlin
        await berlin.manage("volume add", name="db", size="1M", mode="active/passive")
        await scribble(berlin, "db", 0, 1 << 16)
        for stop in (berlin.stop, berlin.kill, berlin.kill):
            await stop()
            fill(logs, should_overwrite=False)
            await berlin.start()
            await wait_until(is_in_sync, what="resync")
            await scribble(berlin, "db", 0, 1 << 16)


async def test_metadata_that_outgrows_its_own_space_uses_the_reserve(disk: Path) -> None:
    fill_reserve(disk, should_create=True)
    with MetadataStore(disk / "metadata.sqlite", "30095") as metadata:
        (disk / "volume").touch()
        fill(disk / "volume")
        await metadata.save_retired_peers(["x" * (RESERVED_BYTES + RESERVE_BYTES // 4)])
    assert 0 < (disk / RESERVE_FILE).stat().st_size < RESERVE_BYTES
