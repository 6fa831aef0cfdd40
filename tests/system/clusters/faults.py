"""Cluster faults, and measurement of their effects.

Before each fault, the P-VOL is moved to the site that runs the service. In fault names, "P-VOL's" therefore means the
active site and "S-VOL's" the other site. If both hosts are active, the first site has the P-VOL.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from tests.system.clusters.ceph_sites import CephSites
from tests.system.clusters.cluster import GuestCluster, Kind
from tests.system.clusters.records import Acknowledged, active, missing, silence, twice

_WATCH_SECONDS = 20.0
"""Minimum duration of a fault, because cluster software may react late."""
_CALM_SECONDS = 4.0
"""A service counts as recovered if it is active now and was active this long ago."""

_POLL_SECONDS = 0.5

type Strike = Callable[[GuestCluster, int, int], Awaitable[None]]
"""A fault injector, called with the cluster, the P-VOL's site and the S-VOL's site."""


async def _link_cut(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.cut_link()


async def _partition(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.part()


async def _path_cut(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.cut_path(host=s, site=p)


async def _p_array_killed(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.kill_array(p)


async def _s_array_killed(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.kill_array(s)


async def _p_array_frozen(cluster: GuestCluster, p: int, s: int) -> None:
    cluster.sites.freeze_array(p)


async def _s_array_frozen(cluster: GuestCluster, p: int, s: int) -> None:
    cluster.sites.freeze_array(s)


async def _p_host_killed(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.hosts[p].kill()


async def _s_host_killed(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.hosts[s].kill()


async def _p_site_killed(cluster: GuestCluster, p: int, s: int) -> None:
    await asyncio.gather(cluster.sites.kill_array(p), cluster.hosts[p].kill())


async def _s_site_killed(cluster: GuestCluster, p: int, s: int) -> None:
    await asyncio.gather(cluster.sites.kill_array(s), cluster.hosts[s].kill())


async def _p_site_silent(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.silence(p)
    await _p_site_killed(cluster, p, s)


async def _p_site_cut_off(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.silence(p)


async def _witness_lost(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.witness.kill()


async def _witness_then_s_site(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.witness.kill()
    await cluster.sites.until_without_witness()
    await _s_site_killed(cluster, p, s)


async def _p_site_then_witness(cluster: GuestCluster, p: int, s: int) -> None:
    await _p_site_killed(cluster, p, s)
    await cluster.sites.until_standalone(s)
    await cluster.sites.witness.kill()


async def _osd_killed(cluster: GuestCluster, p: int, s: int) -> None:
    assert isinstance(cluster.sites, CephSites)
    cluster.sites.kill_osd()


async def _moved(cluster: GuestCluster, p: int, s: int) -> None:
    await cluster.sites.move_p_vol(s)


_KEEP_RESERVATIONS: dict[str, Strike] = {
    "active gateway killed": _p_array_killed,
    "active gateway frozen": _p_array_frozen,
    "OSD killed": _osd_killed,
    "moved by hand": _moved,
}
_CONTESTED = "gateways' sites parted"
"""Each host reaches only one gateway, and its ALUA handler keeps activating that one."""
_OF_GATEWAYS = _KEEP_RESERVATIONS | {
    "active gateway's site lost": _p_site_killed,
    "one path to the active gateway cut": _path_cut,
    _CONTESTED: _partition,
}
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
    "one path to the P-VOL cut": _path_cut,
    "sites parted": _partition,
    "witness lost": _witness_lost,
    "witness lost, then the S-VOL's site": _witness_then_s_site,
    "P-VOL's site lost, then the witness": _p_site_then_witness,
}
FAULTS = _OF_PAIRS | _OF_GATEWAYS


def can_suffer(kind: Kind, fault: str) -> bool:
    """Return True if the fault applies to this cluster's storage (pair or Ceph gateways)."""
    return fault in (_OF_GATEWAYS if kind.sites is CephSites else _OF_PAIRS)


@dataclass
class Outcome:
    """Effects of one fault on a cluster.

    ``seconds`` is the longest outage, during the fault, of a service that was running again before the repair; None if
    there was no such service. ``seconds_mending`` is the same measure during the repair. ``restarted`` holds the hosts
    that were still running but needed a manual restart.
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
        """True if no acknowledged record was lost and there were never two writers."""
        return not self.lost and not self.written_twice


async def suffer(cluster: GuestCluster, fault: str) -> Outcome:
    """Inject a fault, repair it, and return the outcome. Raises WaitTimeout if the cluster does not recover."""
    before = cluster.active()
    p_vol = min(before)
    await cluster.move_p_vol(p_vol)
    must_keep = fault in _KEEP_RESERVATIONS and "FENCING" in cluster.kind.settings
    reservations = await cluster.hosts[p_vol].reservations() if must_keep else None
    began = time.time()
    moves = _count_moves(cluster)
    await FAULTS[fault](cluster, p_vol, 1 - p_vol)
    await _until_settled(cluster, began)
    ended = time.time()
    after = cluster.active()
    restarted = await cluster.repair()
    if reservations is not None:
        found = await cluster.hosts[p_vol].reservations()
        assert "Reservation holder" in found and found == reservations, f"reservations were {reservations}, are {found}"
    moves = _count_moves(cluster) - moves
    assert moves <= 1 or fault == _CONTESTED, f"the LU moved {moves} times between the gateways"
    records = cluster.acknowledged()
    served = [service for service in cluster.kind.services if service & after]
    outcome = Outcome(before, after, restarted, _longest(records, served, began, ended))
    outcome.seconds_mending = _longest(records, served, ended, time.time())
    await _check_records(cluster, outcome, began)
    return outcome


def _count_moves(cluster: GuestCluster) -> int:
    return cluster.sites.count_moves() if isinstance(cluster.sites, CephSites) else 0


async def _until_settled(cluster: GuestCluster, began: float) -> None:
    """Wait until a service runs steadily, or until the cluster's ``timeout_seconds`` have passed."""
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        now = time.time()
        records = cluster.acknowledged()
        calm = active(records, now) and active(records, now - _CALM_SECONDS)
        if now > began + (_WATCH_SECONDS if calm else cluster.kind.timeout_seconds):
            return


def _longest(records: list[Acknowledged], services: list[set[int]], begin: float, end: float) -> float | None:
    """Return the longest outage of any service in seconds, or None if there are no services."""
    silences = [silence([record for record in records if record.host in hosts], begin, end) for hosts in services]
    return max(silences, default=None)


async def _check_records(cluster: GuestCluster, outcome: Outcome, began: float) -> None:
    """Count lost and duplicate records over the cluster's lifetime, and records acknowledged since ``began``."""
    for hosts in cluster.kind.files:
        records = [record for record in cluster.acknowledged() if record.host in hosts]
        reader = next(host for host in cluster.hosts if host.site in hosts & cluster.active())
        outcome.acknowledged += sum(record.time >= began for record in records)
        outcome.lost += len(missing(records, await reader.records()))
        outcome.written_twice += len(twice(records))
