"""One volume as both sites see it: the input of the checks on volumes and pairs."""

from collections.abc import Sequence
from dataclasses import dataclass

from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.states import PairRole
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.model.health.facts import LinkFacts, Service, SiteFacts, VolumeFacts, list_candidates
from target.model.health.report import Finding, Fix, Kind, Level

_NO_LINK = LinkFacts("", "", is_up=False)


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
    quorum_disk: "VolumeView | None" = None
    """The active/passive quorum disk of the volume's group."""
    group: Sequence[PairStatus] = ()
    """The status of each pair of the volume's group."""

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

    def list_candidates(self) -> list[str]:
        """Return the hosts that a takeover at this site can make the owner of this quorum disk."""
        return [] if self.volume.has_registrations else list_candidates(self.volume.quorum_hosts)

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
