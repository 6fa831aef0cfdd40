"""SCSI commands that a host sends to one side of an in-memory pair."""

import asyncio

from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.cdbs import RELEASE_6, RESERVE_6, read_cdb, write_cdb
from tests.support.two_sites.array import Site, block
from tests.support.two_sites.pairs import InMemorySites


async def execute(site: Site, cdb: bytes, data: bytes = b"") -> TaskOutcome:
    """Execute a CDB, retrying on BUSY and unit attentions as a host does."""
    while True:
        task = ScsiTask(site.nexus(), site.lu.lun, 1, cdb, data, 1 << 20)
        # A task of its own lets the arrays run before each attempt. wait_for() creates none.
        outcome = await asyncio.wait_for(asyncio.create_task(site.server.execute(task)), 10)
        attention = outcome.status is ScsiStatus.CHECK_CONDITION and outcome.sense[2] & 0x0F == 6
        if outcome.status is not ScsiStatus.BUSY and not attention:
            return outcome


async def write(site: Site, lba: int, text: str) -> bool:
    return (await execute(site, write_cdb(lba), block(text))).status is ScsiStatus.GOOD


async def read(site: Site, lba: int) -> str | None:
    outcome = await execute(site, read_cdb(lba))
    return bytes(outcome.data_in).rstrip(b"\0").decode() if outcome.status is ScsiStatus.GOOD else None


async def reserve(site: Site) -> bool:
    """Send RESERVE(6) from the site's host, which logs in first if necessary. Return True for GOOD."""
    if not site.server.nexuses.is_logged_in(site.nexus()):
        site.server.nexus_established(site.nexus())
    return (await execute(site, RESERVE_6)).status is ScsiStatus.GOOD


async def release(site: Site) -> None:
    assert (await execute(site, RELEASE_6)).status is ScsiStatus.GOOD


async def write_with_retry(pair: InMemorySites, site: Site, lba: int, text: str) -> None:
    """Write one block, retrying on NOT READY, ALUA transition (2/04/0A) as Linux does."""
    while (outcome := await execute(site, write_cdb(lba), block(text))).status is not ScsiStatus.GOOD:
        assert outcome.sense[2] & 0x0F == 2 and outcome.sense[12:14] == b"\x04\x0a"
        await pair.quiet()
