"""The second installation of a frozen version: the single site rome, with both kinds of schedule, and its vault."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.backup.vault.setup import init_vault
from target.testing.harness.waiting import wait_until
from tests.support.backups import RARELY, using
from tests.support.cdbs import write_cdb
from tests.support.managed_sites import ManagedSite
from tests.upgrade.frozen import WITNESS_PORT, FrozenVersion, installation_in, run_tar

FIRST, SECOND = (b"".join(bytes([each]) * REGION_BYTES for each in fill) for fill in ((1, 2, 3, 0), (1, 4, 0, 5)))
"""The data of the volume ``db`` in its two recovery points. The scheduled snapshot has the first."""


@asynccontextmanager
async def source_and_vault(directory: Path) -> AsyncIterator[tuple[ManagedSite, ManagedSite]]:
    """Yield rome and oslo, which are not running yet. They borrow the fixed ports of the first installation."""
    async with installation_in(directory) as sites:
        both = ManagedSite(directory, "rome"), ManagedSite(directory, "oslo")
        for site, lender in zip(both, sites.both, strict=True):
            site.options = replace(
                site.options, iscsi_port=lender.options.iscsi_port, link_port=lender.options.link_port
            )
        try:
            yield both
        finally:
            for site in both:
                await site.stop()


def unpack_backups(version: FrozenVersion, directory: Path) -> None:
    """Put the state directories of rome and oslo in place."""
    run_tar(directory, "--extract", "--no-same-owner", "--file", version.backups)


async def write(site: ManagedSite, data: bytes) -> None:
    async with using(site, "db") as execute:
        await execute(write_cdb(0, len(data) // 512), data, 0)


async def populate_backups(rome: ManagedSite, oslo: ManagedSite) -> None:
    """Set up and start both arrays, and create their state."""

    async def has_run(command: str) -> bool:
        return bool((await rome.manage(command))["schedules"][0]["newest_at"])

    rome.init()
    token = init_vault(oslo.state, oslo.options, WITNESS_PORT, "400s")["vault_token"]
    for site in (oslo, rome):
        await site.start()
    await rome.manage("volume add", name="db", size=str(len(FIRST)))
    await write(rome, FIRST)
    await rome.manage("snapshot schedule", name="db", every=RARELY, keep=2)
    await wait_until(lambda: has_run("snapshot schedule list"), what="the scheduled snapshot")
    await rome.manage("backup add", name="db", token=token, every=RARELY)
    await wait_until(lambda: has_run("backup list"), what="the first recovery point")
    await write(rome, SECOND)
    await rome.manage("backup run", name="db")
