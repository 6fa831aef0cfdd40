"""The resident memory of the idle processes of a cluster, and its growth with the number of volumes."""

from contextlib import closing
from pathlib import Path

from scripts.benchmark.figures import Figure, Figures
from scripts.benchmark.measured_sites import ACTIVE_ACTIVE, HOST, MeasuredSites, Setup, wait_for_state
from scripts.benchmark.rows import GIB, KIB

_VOLUMES = 100
_VOLUME_BYTES = 10 * GIB


async def memory(setup: Setup) -> Figures:
    """Measure a cluster with one data volume, and then add active/active volumes."""
    count = setup.count(_VOLUMES)
    async with MeasuredSites.run(setup) as sites:
        await sites.add_cluster(_VOLUME_BYTES)
        shim = await sites.add_node(HOST, "berlin")
        with closing(await shim.connect(HOST)):
            shim_kib = _read_resident_kib(shim.process.pid)
            array_kib = _read_resident_kib(sites.berlin.process.pid)

        for number in range(count):
            await sites.berlin.manage("volume add", name=f"v{number}", size=str(_VOLUME_BYTES), mode=ACTIVE_ACTIVE)
        await wait_for_state(sites.berlin, f"v{count - 1}", "protected")
        growth_kib = _read_resident_kib(sites.berlin.process.pid) - array_kib

        return {
            "array, with a quorum disk and one volume": Figure(round(array_kib / KIB), "MiB"),
            "array, each further active/active volume of 10 GiB": Figure(round(growth_kib / count), "KiB"),
            "shim, with one session": Figure(round(shim_kib / KIB), "MiB"),
            f"witness, after {count} such volumes": Figure(round(_read_resident_kib(sites.witness.pid) / KIB), "MiB"),
        }


def _read_resident_kib(pid: int) -> int:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(status["VmRSS"].split()[0])
