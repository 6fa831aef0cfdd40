"""The UNMAP commands of ``fstrim`` on an active/active pair with a snapshot at each site, on real arrays and files."""

import asyncio
import os
from contextlib import closing
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState
from storage_model.volume import UNMAP_PIECE_BYTES
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSites
from tests.support.operated_array import BLOCK

pytestmark = pytest.mark.slow

HOST = "iqn.2026-11.org.example:node1"
BACKUP = "iqn.2026-11.org.example:backup"
MIB = 1 << 20
EXTENT_MIB = (UNMAP_PIECE_BYTES // MIB + 4, *[2] * 7) * 4
"""The lengths of the 32 commands. The long ones are split into pieces."""
VOLUME_MIB = sum(EXTENT_MIB)
NOISE = os.urandom(MIB)


def make_data(mebibyte: int) -> bytes:
    return mebibyte.to_bytes(4) + NOISE[4:]


async def execute(session: IscsiSession, lun: int, cdb: bytes, data: bytes = b"", length: int = 0) -> bytes:
    outcome = await execute_with_ua_retry(session, lun, cdb, data, length, TIMEOUT_SECONDS)
    assert outcome.status == 0, outcome
    return bytes(outcome.data_in)


async def unmap(session: IscsiSession, first_mib: int, length_mib: int) -> None:
    """Unmap a range except for its first block, so that it does not begin at a region of the snapshot."""
    first = first_mib * MIB // BLOCK + 1
    count = length_mib * MIB // BLOCK - 1
    await execute(session, 0, *build_command("UNMAP", lba=first, blocks=count))


@pytest.mark.parametrize("host_site", ["berlin", "paris"], ids=["at_p_vol", "at_s_vol"])
async def test_concurrent_unmaps_keep_the_pair_in_sync_and_the_snapshots_right(tmp_path: Path, host_site: str) -> None:
    starts = [sum(EXTENT_MIB[:index]) for index in range(len(EXTENT_MIB))]
    async with ManagedSites(tmp_path) as sites:
        arrays = (sites.berlin, sites.paris)
        near = sites[host_site]
        await sites.berlin.manage("volume add", name="db", size=f"{VOLUME_MIB}MiB", mode="active/active")
        await near.manage("host add", name=HOST, volumes=["db"], chap=False)
        await near.manage("host add", name=BACKUP, chap=False)
        with closing(await IscsiSession.connect(*near.address, near.iqn, HOST)) as host:
            for at in range(VOLUME_MIB):
                await execute(host, 0, write_cdb(at * MIB // BLOCK, MIB // BLOCK), make_data(at))
            for site in arrays:
                await site.manage("snapshot create", name="db", snapshot="before")
            epoch = (await near.status(0)).epoch
            await asyncio.gather(*(unmap(host, *extent) for extent in zip(starts, EXTENT_MIB, strict=True)))
        for site in arrays:
            status = await site.status(0)
            assert (status.state, status.epoch) == (PairState.PAIR, epoch), "a resync would have another epoch"
            export = await site.manage("snapshot export", name="db", snapshot="before", host=BACKUP, writable=False)
            backup = await IscsiSession.connect(*site.address, site.iqn, BACKUP)
            lun = export["luns"][0]["lun"]
            with closing(backup), (site.state / "db.img").open("rb") as file:
                for at in range(VOLUME_MIB):
                    cdb = read_cdb(at * MIB // BLOCK, MIB // BLOCK)
                    kept = make_data(at)[: BLOCK * (at in starts)]
                    is_snapshot_right = await execute(backup, lun, cdb, length=MIB) == make_data(at)
                    is_unmapped = file.read(MIB) == kept.ljust(MIB, b"\0")
                    assert is_snapshot_right and is_unmapped, f"MiB {at} at {site.site}"
