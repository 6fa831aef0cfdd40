"""One volume as both sites see it: the input of the checks on volumes and pairs."""

from collections.abc import Sequence
from dataclasses import dataclass

from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.states import PairRole
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from target.api.advice import Fix
from target.api.health_report import Finding, Kind, Level
from target.api.site_facts import LinkFacts, Service, SiteFacts, VolumeFacts, list_candidates

_NO_LINK = LinkFacts("", "", is_up=False)
_MAX_TIEBREAK_SECONDS = 10.0
"""The time after which a tiebreak counts as stuck."""


@dataclass(frozen=True, slots=True)
class VolumeView:
    """A volume of ``local``. ``status`` is None without a pair, and ``remote`` is None unless the peer reports it.

    The peer's report can be a second old, so the status of a pair that is replicating takes precedence over it.
    """

    local: SiteFacts
    volume: VolumeFacts
    status: PairStatus | None = None
    link: LinkFacts = _NO_LINK
    remote: VolumeFacts | None = None
    quorum_disk: VolumeView | None = None
    """The active/passive quorum disk of the volume's group."""
    group: Sequence[PairStatus] = ()
    """The status of each pair of the volume's group."""
    now: float = 0.0
    """The Unix time of the evaluation."""

    @property
    def site(self) -> str:
        """The name of the volume's site."""
        return self.local.name

    @property
    def peer(self) -> str:
        """The name of the other site."""
        return self.link.peer_name

    def has(self, flags: StatusFlag) -> bool:
        """Return True if the pair's status has any of ``flags``."""
        return self.status is not None and bool(self.status.flags & flags)

    def get_replica(self, site: str) -> VolumeFacts | None:
        """Return the volume as ``site`` reports it."""
        return self.volume if site == self.site else self.remote

    def find_candidate(self) -> str:
        """Return the best host that a takeover at this site can make the owner of this quorum disk, or ""."""
        candidates = list_candidates(self.volume.quorum_hosts)
        return candidates[0] if candidates and not self.volume.has_registrations else ""

    @property
    def has_passive_failover(self) -> bool:
        """True for an active/passive pair with automatic failover."""
        return self.status is not None and self.status.has_auto_failover and not self.status.is_active_active

    @property
    def is_failing_over(self) -> bool:
        """True while such a pair holds host I/O for a tiebreak that is expected to end by itself."""
        is_held = self.status is not None and self.status.host_service is HostService.HELD
        held_seconds = self.now - (self.volume.service_since or 0.0)
        return self.has_passive_failover and is_held and held_seconds < _MAX_TIEBREAK_SECONDS

    @property
    def is_only_renewed(self) -> bool:
        """True for a quorum disk whose fence level blocks writes, while its owner renews it and writes to its group."""
        status = self.status
        if status is None or not (status.is_won_by_claim and status.local_owner):
            return False
        others = {each.host_service for each in self.group if not each.is_won_by_claim}
        return self.volume.service is Service.READ_ONLY and others == {HostService.READ_WRITE}

    @property
    def is_peer_missing(self) -> bool:
        """True if the link is down, or the peer does not have the pair, for example because it is offline."""
        return not self.link.is_up or self.volume.pair in self.link.pairs_only_here

    @property
    def is_replicating(self) -> bool:
        """True if the pair is connected, and in COPY or PAIR."""
        status = self.status
        return status is not None and self.has(StatusFlag.LINK_UP) and status.replication_state in MIRRORED_STATES

    @property
    def have_both_taken_over(self) -> bool:
        """True in a split brain that no resync can resolve. It is known even while the pair's group cannot connect."""
        has_peer_taken_over = self.remote is not None and self.remote.has_taken_over
        return has_peer_taken_over and self.has(StatusFlag.PEER_SUPERSEDED) and not self.has(StatusFlag.LINK_UP)

    @property
    def is_split_brain(self) -> bool:
        """True if each replica may have data that the other lacks."""
        return self.has(StatusFlag.SPLIT_BRAIN) or self.have_both_taken_over

    @property
    def is_armed(self) -> bool:
        """True for an active/passive quorum disk that the next claim wins, which is a normal state."""
        return self.status is not None and self.status.is_armed

    @property
    def peer_service(self) -> Service:
        """The service at the peer's replica."""
        if (status := self.status) is not None and self.is_replicating:
            return Service.READ_WRITE if status.is_active_active or status.role is PairRole.S_VOL else Service.STANDBY
        if self.remote is None or (self.has(StatusFlag.LINK_UP) and self.remote.service is Service.OFFLINE):
            return Service.UNKNOWN
        return self.remote.service

    def report(
        self,
        kind: Kind,
        text: str,
        detail: str = "",
        *fixes: Fix,
        site: str = "",
        since: float | None = None,
        level: Level = Level.AT_RISK,
    ) -> Finding:
        """Return a finding about this volume."""
        return Finding(kind, self.volume.name, text, detail, since, level, site, (self.volume.name,), fixes)
