"""Part 2 of the demo: both hosts write to an active/active volume, and a site is lost. [IO]"""

import asyncio
from contextlib import AsyncExitStack

from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from target.demo.application import Application, Records
from target.demo.sites import SHARED, TIMEOUT_SECONDS, Sites
from target.harness.waiting import wait_until


async def run_site_loss(sites: Sites, cleanup: AsyncExitStack) -> None:
    """Kill berlin, which has the primary replica, and restart it. Raises PairvolError if a step fails."""
    transcript = sites.transcript
    berlin = sites.berlin
    paris = sites.paris
    records = Records()
    transcript.begin_section(
        "Part 2: the loss of a site",
        "An active/active volume is writable at both sites. If they lose contact, the witness lets one continue.",
    )

    await transcript.begin_step("Both hosts write to the same volume")
    paris_disk = await paris.open_disk(SHARED, cleanup)
    at_berlin = Application(berlin.host, await berlin.open_disk(SHARED, cleanup), records)
    at_paris = Application(paris.host, paris_disk, records)
    await asyncio.gather(at_berlin.wait_for_progress(), at_paris.wait_for_progress())
    transcript.report(berlin.host, f"wrote {at_berlin.written} records to shared")
    transcript.report(paris.host, f"wrote {at_paris.written} records to shared")
    await sites.wait_for_state(SHARED, PairState.PAIR)

    await transcript.begin_step("The array and the host at berlin are killed")
    await wait_until(lambda: _is_failover_ready(sites), within=TIMEOUT_SECONDS, what="a failover-ready volume")
    await berlin.array.kill()
    await berlin.kill_host()
    await at_berlin.stop()
    await at_paris.wait_for_progress()
    transcript.report(paris.host, f"writes resumed after {at_paris.slowest_write_seconds:.1f} s")
    await sites.wait_for_state(SHARED, PairState.PSUE)
    await records.check_readable(paris_disk, paris.name, transcript)

    await transcript.begin_step("berlin restarts, and catches up by itself")
    await berlin.restart()
    await sites.wait_for_state(SHARED, PairState.PAIR)
    await at_paris.stop()
    transcript.check(f"no write of {paris.host} failed", not at_paris.error, at_paris.error)
    await records.check_readable(await berlin.open_disk(SHARED, cleanup), berlin.name, transcript)


async def _is_failover_ready(sites: Sites) -> bool:
    statuses = [await site.array.status(SHARED.lun) for site in sites.both]
    return all(status.protection is Protection.PROTECTED for status in statuses)
