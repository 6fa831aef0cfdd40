"""Write the sample of a release without ``init``: ``python -m tests.upgrade.writers.hand_written_sites RELEASE``.

The release's own programs build the installation of ``tests.upgrade.frozen_hand_written``. ``ap`` is split, with
different data at its sites, and its CREATE has overridden the configured fence level. paris was killed.
"""

import argparse
import asyncio
import sys
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from target.testing.harness.waiting import wait_until
from tests.support.hosts import GOOD, REGION_BYTES
from tests.upgrade.freeze import TAR_OPTIONS
from tests.upgrade.frozen import ACTIVE_ACTIVE, ACTIVE_PASSIVE, LOCAL, Expected, FrozenVersion, installation_in, run_tar
from tests.upgrade.frozen_hand_written import HAS_ACTIVE_ACTIVE, SPLIT_PARIS, write_configurations
from tests.upgrade.history import export_release


async def _control(site, line):
    """Run a command of the release's ``pairctl``, and return True if it succeeds."""
    command = sys.executable, "-m", "initiator_shim.pairctl", "-a", f"iscsi://127.0.0.1:{site.port}", *line.split()
    process = await asyncio.create_subprocess_exec(*command, cwd=site.root)
    return await process.wait() == 0


async def _populate(release, sites):
    berlin, paris = sites.both

    async def write(site, lun, regions, label):
        async def is_written():
            return await sites.node.write(site, lun, regions, label) == GOOD

        await wait_until(is_written, within=60, what=label)

    for pair, options in ("aa", "-vl"), ("ap", "-vl -f status"), ("quorum", "-vl"):
        await wait_until(lambda line=f"create {pair} {options}": _control(berlin, line), what=f"pair {pair}")
        assert await _control(berlin, f"wait {pair} PAIR")

    for lun in (ACTIVE_ACTIVE, LOCAL):
        assert await sites.node.reserve(berlin, lun) == GOOD
    await sites.node.reserve(paris, ACTIVE_ACTIVE)  # only registers the second path
    await write(berlin, LOCAL, range(2), "local")
    await write(berlin, ACTIVE_ACTIVE, range(5), "aa at both sites")
    await write(berlin, ACTIVE_PASSIVE, range(3), "ap before the split")

    assert await _control(berlin, "split ap -rw")
    await write(berlin, ACTIVE_PASSIVE, range(2, 5), "ap only at berlin")
    await write(paris, ACTIVE_PASSIVE, range(4, 7), "ap only at paris")
    split = await sites.observe(paris, ACTIVE_PASSIVE)
    reservation = (await sites.observe(paris, ACTIVE_ACTIVE)).reservation

    await paris.kill()
    await write(berlin, ACTIVE_ACTIVE, range(4, 7), "aa only at berlin")
    views = {lun: await sites.observe(berlin, lun) for lun in (ACTIVE_ACTIVE, ACTIVE_PASSIVE)}
    volumes = {
        "berlin": views | {LOCAL: await sites.observe(berlin, LOCAL)},
        "paris": views | {ACTIVE_ACTIVE: replace(views[ACTIVE_ACTIVE], reservation=reservation)},
        SPLIT_PARIS: {ACTIVE_PASSIVE: split},
    }
    return Expected(release, {site.site: site.iqn for site in sites.both}, volumes, [], 3 * REGION_BYTES)


async def _write_sample(version, scratch):
    release = str(version)
    (code := scratch / "code").mkdir()
    export_release(release, code)
    async with installation_in(scratch) as sites:
        write_configurations(sites, **{"stretched": True} if HAS_ACTIVE_ACTIVE[release] else {})
        for site in sites.both:
            site.root = code
            site.installed_command = sys.executable, "-m", "target"
            await site.start()
        expected = await _populate(release, sites)

    version.path.mkdir(exist_ok=True)
    run_tar(scratch, *TAR_OPTIONS, "--file", version.state, "berlin", "paris")
    version.expectations.write_text(msgspec.json.format(expected.encode(), indent=0) + "\n")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade.writers.hand_written_sites", description=__doc__)
    parser.add_argument("release", choices=HAS_ACTIVE_ACTIVE)
    version = FrozenVersion.of(parser.parse_args().release)
    with TemporaryDirectory() as scratch:
        asyncio.run(_write_sample(version, Path(scratch)))


if __name__ == "__main__":
    main()
