"""What fails, and what a cluster made of it.

Before each fault the P-VOL is moved to the site of the service. So "the P-VOL's" array, host and site are those that
serve, and "the S-VOL's" the others. Where both hosts serve, the first site has the P-VOL.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from tests.system.clusters.ceph_sites import CephSites
from tests.system.clusters.cluster import Cluster, Kind
from tests.system.clusters.records import Acknowledged, active, missing, silence, twice

_WATCH_SECONDS = 20.0
"""At least so long a fault lasts: cluster software may act late."""
_CALM_SECONDS = 4.0
"""A service is back when it has answered for so long."""

_POLL_SECONDS = 0.5

Strike = Callable[[Cluster, int, int], Awaitable[None]]
"""Of a cluster, the P-VOL's site, and the S-VOL's."""


async def _link_cut(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.cut_link()


async def _parted(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.part()


async def _p_array_killed(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.kill_array(p)


async def _s_array_killed(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.kill_array(s)


async def _p_array_frozen(cluster: Cluster, p: int, s: int) -> None:
    cluster.sites.freeze_array(p)


async def _s_array_frozen(cluster: Cluster, p: int, s: int) -> None:
    cluster.sites.freeze_array(s)


async def _p_host_killed(cluster: Cluster, p: int, s: int) -> None:
    await cluster.hosts[p].kill()


async def _s_host_killed(cluster: Cluster, p: int, s: int) -> None:
    await cluster.hosts[s].kill()


async def _p_site_killed(cluster: Cluster, p: int, s: int) -> None:
    await asyncio.gather(cluster.sites.kill_array(p), cluster.hosts[p].kill())


async def _s_site_killed(cluster: Cluster, p: int, s: int) -> None:
    await asyncio.gather(cluster.sites.kill_array(s), cluster.hosts[s].kill())


async def _p_site_silent(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.silence(p)
    await _p_site_killed(cluster, p, s)


async def _p_site_cut_off(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.silence(p)


async def _witness_lost(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.kill_witness()


async def _witness_then_s_site(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.kill_witness()
    await cluster.sites.until_without_witness()
    await _s_site_killed(cluster, p, s)


async def _p_site_then_witness(cluster: Cluster, p: int, s: int) -> None:
    await _p_site_killed(cluster, p, s)
    await cluster.sites.until_alone(s)
    await cluster.sites.kill_witness()


async def _osd_killed(cluster: Cluster, p: int, s: int) -> None:
    assert isinstance(cluster.sites, CephSites)
    cluster.sites.kill_osd()


async def _moved(cluster: Cluster, p: int, s: int) -> None:
    await cluster.sites.move_p_vol(s)


_KEEP_RESERVATIONS: dict[str, Strike] = {
    "active gateway killed": _p_array_killed,
    "active gateway frozen": _p_array_frozen,
    "OSD killed": _osd_killed,
    "moved by hand": _moved,
}
_OF_GATEWAYS = _KEEP_RESERVATIONS | {"active gateway's site lost": _p_site_killed}
_OF_PAIRS: dict[str, Strike] = {
    "link cut": _link_cut,
    "P-VOL's array killed": _p_array_killed,
    "S-VOL's array killed": _s_array_killed,
    "P-VOL's array frozen": _p_array_frozen,
    "S-VOL's array frozen": _s_array_frozen,
    "P-VOL's host killed": _p_host_killed,
    "S-VOL's host killed": _s_host_killed,
    "P-VOL's site lost": _p_site_killed,
    "P-VOL's site silent": _p_site_silent,
    "P-VOL's site cut off": _p_site_cut_off,
    "S-VOL's site lost": _s_site_killed,
    "sites parted": _parted,
    "witness lost": _witness_lost,
    "witness lost, then the S-VOL's site": _witness_then_s_site,
    "P-VOL's site lost, then the witness": _p_site_then_witness,
}
FAULTS = _OF_PAIRS | _OF_GATEWAYS


def can_suffer(kind: Kind, fault: str) -> bool:
    """False where such a cluster does not have what the fault is about."""
    return fault in (_OF_GATEWAYS if kind.sites is CephSites else _OF_PAIRS)


@dataclass
class Outcome:
    """What a fault did to a cluster.

    ``seconds`` is the longest time without one of the services that were there before everything was back, None when
    there was none. ``seconds_mending`` is the same of the time until everything was back. ``restarted`` are the hosts
    that an operator had to restart then, though their power had not failed.
    """

    before: set[int]
    after: set[int]
    restarted: set[int]
    seconds: float | None
    seconds_mending: float | None = None
    acknowledged: int = 0
    lost: int = 0
    written_twice: int = 0

    @property
    def sound(self) -> bool:
        """Nothing that was acknowledged is lost, and there were never two writers."""
        return not self.lost and not self.written_twice


async def suffer(cluster: Cluster, fault: str) -> Outcome:
    """One fault, until everything is back. Raises WaitTimeout when the cluster does not become whole again."""
    before = cluster.active()
    p_vol = min(before)
    await cluster.move_p_vol(p_vol)
    reservations = await cluster.hosts[p_vol].reservations() if fault in _KEEP_RESERVATIONS else None
    began = time.time()
    await FAULTS[fault](cluster, p_vol, 1 - p_vol)
    await _until_settled(cluster, began)
    ended, after = time.time(), cluster.active()
    restarted = await cluster.mend()
    if reservations is not None:
        found = await cluster.hosts[p_vol].reservations()
        assert "Reservation holder" in found and found == reservations, f"reservations were {reservations}, are {found}"
    records, served = cluster.acknowledged(), [service for service in cluster.kind.services if service & after]
    outcome = Outcome(before, after, restarted, _longest(records, served, began, ended))
    outcome.seconds_mending = _longest(records, served, ended, time.time())
    await _check_records(cluster, outcome, began)
    return outcome


async def _until_settled(cluster: Cluster, began: float) -> None:
    """Wait until a service is there and stays, or was away for too long."""
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        now, records = time.time(), cluster.acknowledged()
        calm = active(records, now) and active(records, now - _CALM_SECONDS)
        if now > began + (_WATCH_SECONDS if calm else cluster.kind.patience):
            return


def _longest(records: list[Acknowledged], services: list[set[int]], begin: float, end: float) -> float | None:
    """The longest silence of one of the services."""
    silences = [silence([record for record in records if record.host in hosts], begin, end) for hosts in services]
    return max(silences, default=None)


async def _check_records(cluster: Cluster, outcome: Outcome, began: float) -> None:
    """All that was ever acknowledged must be on the disk, each number once; what was since ``began`` is counted."""
    for hosts in cluster.kind.files:
        records = [record for record in cluster.acknowledged() if record.host in hosts]
        reader = next(host for host in cluster.hosts if host.site in hosts & cluster.active())
        outcome.acknowledged += sum(record.time >= began for record in records)
        outcome.lost += len(missing(records, await reader.records()))
        outcome.written_twice += len(twice(records))
