"""The observations of one array that its health is computed from. The arrays send them to each other.

All times are in Unix seconds, on the clock of the array that made the observation.
"""

from collections.abc import Collection
from dataclasses import replace
from enum import StrEnum

from storage_model.formats import Message
from storage_model.release import Release
from storage_model.site_names import name_site
from target.api.advice import Advice, Fix
from target.api.schedule_status import ScheduleStatus
from target.api.verification import Verification

SLOW_WRITE_SECONDS = 10.0
"""The age from which a pending write is slow, and the time for which a host must have such writes to be reported."""


class Service(StrEnum):
    """The treatment of hosts' I/O to a volume at one site."""

    READ_WRITE = "read-write"
    READ_ONLY = "read-only"
    """Writes are rejected, although this replica should accept them."""
    STANDBY = "standby"
    """Hosts are expected to use another array: this is the S-VOL of an active/passive pair, or a standby gateway."""
    HELD = "held"
    REFUSED = "refused"
    OFFLINE = "offline"
    UNKNOWN = "unknown"
    """The site is not connected."""


class CauseKind(StrEnum):
    """The kind of cause for which a volume is not served, as far as the repair depends on it."""

    OTHER = "other"
    GROUP = "group"
    """The volume is intact, and is offline only because another member of its consistency group is."""
    FOREIGN_STORE = "foreign_store"
    """The path leads to a store that is not the recorded one."""
    SIDE_FILES = "side_files"
    """Serving the volume would destroy snapshots whose side files are unavailable."""
    RESTORE = "restore"
    """The restore of a snapshot or a recovery point has not finished."""


class DiskState(StrEnum):
    """The condition of a volume's backing store."""

    OK = "ok"
    SLOW = "slow"
    STALLED = "stalled"
    FAILED = "failed"
    """The disk has lost acknowledged writes."""


class ReadFailure(Message, frozen=True):
    """Reads of a backing store that keep failing. ``offset_bytes`` is the place of one of them."""

    offset_bytes: int
    is_whole_disk: bool = False
    """True if most other parts of the store are unreadable too."""
    since: float | None = None


class VolumeVerb(StrEnum):
    """The ``pairvol volume`` commands that hide a volume until they have finished."""

    ADD = "add"
    SET = "set"
    REMOVE = "remove"


def _is_pattern(initiator: str) -> bool:
    return "*" in initiator or "?" in initiator or "[" in initiator


class QuorumHost(Message, frozen=True):
    """An initiator that may write an active/passive quorum disk at one site. ``name`` may be a shell pattern."""

    name: str
    is_near: bool | None = None
    """Whether the host is at this site, or None if that is not configured."""
    needs_shim: bool = False
    """True if the host can reserve the disk only through its own shim, which uses the array of the host's site."""
    is_shim_connected: bool = False
    is_logged_in: bool = False
    is_relayed: bool = False
    """True if its own shim relays one of its sessions."""
    luns: tuple[int, ...] | None = None
    """The LUNs that the host may use at this site, or None for all."""
    unused_luns: tuple[int, ...] = ()
    """The LUNs of the group's data volumes to which none of the host's sessions at this site has sent a command."""
    has_old_secret: bool = False
    """True if a session of the host or of its shim has logged in here with a CHAP secret that has changed since."""

    @property
    def is_pattern(self) -> bool:
        return _is_pattern(self.name)

    @property
    def can_own(self) -> bool:
        """True if the host's RESERVE can be arbitrated at this site."""
        return bool(self.is_near) or not self.needs_shim


def list_candidates(hosts: Collection[QuorumHost]) -> list[str]:
    """Return the names of the hosts that a takeover can make the owner, starting with those that are running."""
    candidates = [host for host in hosts if host.can_own and not host.is_pattern]
    candidates.sort(key=lambda host: (not host.is_logged_in, not host.is_shim_connected))
    return [host.name for host in candidates]


class WriteState(StrEnum):
    """The recent results of one host's writes to a volume at one site."""

    ADMITTED = "admitted"
    RETRYING = "retrying"
    """The replica is not the primary, and has rejected them for no longer than a failover can take."""
    REJECTED = "rejected"
    """The same, but for longer."""
    STALLED = "stalled"
    """The host keeps having writes that are pending for ``SLOW_WRITE_SECONDS``."""


class HostWrites(Message, frozen=True):
    """The ``state`` of the writes of the initiator ``host``."""

    host: str
    state: WriteState


class HostFailure(Message, frozen=True):
    """The reads or the writes of the initiator ``host`` keep failing, most recently with this sense code."""

    host: str
    is_write: bool
    sense_key: int
    asc_ascq: int
    is_partial: bool
    """True if others of them succeed."""
    since: float


class UnfinishedPoint(Message, frozen=True):
    """The ``problem`` that keeps the store of a new volume from getting all data of its recovery ``point``."""

    point: str
    problem: str
    is_hidden: bool


class VolumeFacts(Message, frozen=True, omit_defaults=True):
    """One volume. ``pair`` is the name of its pair, or "" if none is configured."""

    name: str
    lun: int
    size_bytes: int
    pair: str = ""
    service: Service = Service.READ_WRITE
    service_since: float | None = None
    cause: str = ""
    """The reason for ``service``, if the pair's status does not show it."""
    cause_kind: CauseKind = CauseKind.OTHER
    disk: DiskState = DiskState.OK
    disk_since: float | None = None
    is_current: bool = True
    """False if the replica lacks writes, or may lack them."""
    mismatch: str = ""
    """The setting in which the peer's volume differs, with both values."""
    verification: Verification = Verification()
    peer_size_bytes: int | None = None
    """The size that the connected peer advertises for its volume."""
    growth_problem: str = ""
    """The reason why the pair cannot grow, although both of its volumes have."""
    stale_hosts: tuple[str, ...] = ()
    """The hosts that have tried to use the LUN, and are rejected because they are attached to an earlier disk."""
    unfinished_command: VolumeVerb | None = None
    """The command that hides the volume from hosts."""
    is_half_copied: bool = False
    """True if the data of an unfinished copy was forced into use, and has not been restored or accepted since."""
    image_problem: str = ""
    """The reason why the replica, which a resync has made inconsistent, has no resync image."""
    is_resync_held: bool = False
    """True while the automatic resync waits, because the peer has no room for its resync image."""
    restore: Advice | None = None
    """The request that continues the volume's unfinished restore or, with ``--abort``, ends it."""
    can_continue_restore: bool = True
    """False if the snapshot of that restore has become invalid."""
    has_snapshots: bool = False
    """True if an operator's snapshot of the volume is valid at this site."""
    hosts: tuple[str, ...] = ()
    """With automatic failover, the logged-in initiators that have identified or used the LU at this site."""
    single_site_hosts: tuple[str, ...] = ()
    """Those ``hosts`` that the connected peer has lacked for longer than a login or a reconnection takes."""
    has_taken_over: bool = False
    """True from a takeover without the peer until the next resync."""
    missing_backup: str = ""
    """The volume's group or else its name, if it ``needs_backup`` and has none."""
    quorum_hosts: tuple[QuorumHost, ...] = ()
    has_registrations: bool = False
    """True for an active/passive quorum disk that has persistent registrations."""
    should_arm: bool = False
    """True if the quorum disk arms itself as soon as it is in sync."""
    is_managed: bool = True
    """False if the volume is hand-written, so that no command changes its settings."""
    group: str = ""
    unfinished_point: UnfinishedPoint | None = None
    can_arbitrate_alone: bool = False
    """True if this array decides the claims of the quorum disk without the peer's vote."""
    has_lost_tiebreak: bool = False
    """True if the witness has named the peer as the survivor of the current link loss."""
    wwid: str = ""
    """The WWID that hosts see, or "" if they see none or another array may rightly show it too."""
    epoch: int = 0
    has_lost_power: bool = False
    """True if a power loss may have removed unflushed writes from the replica, and no resync has followed."""
    has_stopped_uncleanly: bool = False
    """True after an unclean stop of the primary without a reboot, until the resync source is chosen."""
    is_file_deleted: bool = False
    """True if the array serves a file that has no name left, so that its data is lost when the array stops."""
    writes: tuple[HostWrites, ...] = ()
    """The hosts that cannot write here.

    Others appear only if they have a key or have won the quorum disk, or if the peer rejects their writes.
    """
    has_failing_writes: bool = False
    """True if the disk of a local volume has failed the latest write, without a loss of acknowledged ones."""
    read_failure: ReadFailure | None = None
    store_problem: str = ""
    """The reason why the store has not been reopened since its handle died, or "" if that handle works."""
    foreign_write_at: float | None = None
    """The time at which another program was found to have changed a local volume, until its data is accepted."""
    changed_site: str = ""
    """The only site whose replica has had a foreign write, while the pair has mismatches; otherwise ""."""
    host_failures: tuple[HostFailure, ...] = ()
    erase_problem: str = ""
    """The failed FORMAT UNIT or SANITIZE for which the volume rejects all reads and writes, or ""."""

    def list_writers(self, *states: WriteState) -> list[str]:
        """Return the hosts whose writes are in one of ``states``."""
        return [each.host for each in self.writes if each.state in states]


class AccessFacts(Message, frozen=True):
    """One access rule. ``initiator`` is a normalised name or a shell pattern, and ``luns`` None allows all LUNs."""

    initiator: str
    luns: tuple[int, ...] | None = None
    has_addresses: bool = False
    is_admin: bool = False

    @property
    def is_pattern(self) -> bool:
        return _is_pattern(self.initiator)


class GreetingFacts(Message, frozen=True):
    """The reason why a running peer does not connect. Without a fingerprint, no exchange of certificates can help."""

    is_outdated: bool
    """True if the peer has seen a later state of this array, or has retired it."""
    unknown_fingerprint: str = ""
    """That of the peer's certificate, if this array does not accept it."""
    refused_fingerprint: str = ""
    """That of this array's certificate, if the peer does not accept it."""


class LinkFacts(Message, frozen=True):
    """The replication link. ``since`` is the time at which it went up or down, or the array started."""

    peer_site: str
    """The configured name of the peer's site, or ""."""
    peer_serial: str
    is_up: bool
    since: float | None = None
    down_reason: str = ""
    pairs_only_here: tuple[str, ...] = ()
    pairs_only_at_peer: tuple[str, ...] = ()
    rebuilds: tuple[Advice, ...] = ()
    """The requests that accept a peer that has lost its state, while such a peer tries to connect."""
    retirement: str = ""
    """A message for the operator if the peer has replaced this array with a new one."""
    is_replacement_awaited: bool = False
    """True from the join of a replacement for the peer until its array has connected."""
    settings_problem: str = ""
    """A message for the operator if the link is up, but a new connection with the current settings would fail."""
    greeting: GreetingFacts | None = None
    peer_release: Release | None = None
    """The release that the peer last announced."""
    is_rekey_overdue: bool = False
    """True if ``site rekey link`` has begun at this array, and has not finished in the usual time."""
    is_target_shared: bool = False
    """True if both sites have one target name, and so one LUN space."""
    has_peer_stopped: bool = False
    """True if the last connection has ended with a clean stop of the peer."""
    peer_volumes: tuple[str, ...] = ()
    """The unreplicated volumes in the peer's latest report, which can be from before the loss of the link."""

    @property
    def peer_name(self) -> str:
        """The name of the peer's site, or else "array SERIAL"."""
        return name_site(self.peer_site, self.peer_serial)

    @property
    def peer_argument(self) -> str:
        """The peer's site as a command line takes it."""
        return self.peer_site or self.peer_serial


class EndpointFacts(Message, frozen=True):
    """One etcd member. ``error`` is "" if the latest request succeeded, and None before the first request."""

    url: str
    error: str | None = None
    since: float | None = None


class WitnessFacts(Message, frozen=True):
    """The witness as one array sees it.

    ``is_needed`` is True if the array has active/active pairs, or has a witness and any pair with automatic failover.
    """

    is_needed: bool = False
    is_usable: bool = False
    reason: str = ""
    """The reason why the witness is unusable; "" if it is usable, or if the first polls have not ended."""
    since: float | None = None
    endpoints: tuple[EndpointFacts, ...] = ()
    false_key: str = ""
    """The key of a false record that the witness has returned since it was last set; otherwise ""."""
    is_configured: bool = False


class FileSystemFacts(Message, frozen=True):
    """A file system that holds volume files or the state directory. ``path`` is one of those directories."""

    path: str
    total_bytes: int
    free_bytes: int
    unallocated_bytes: int = 0
    """The space that hosts' writes can still take: holes and, if those fit on a full disk, blocks copied on write."""
    has_state_directory: bool = False
    snapshot_volumes: tuple[str, ...] = ()
    """The volumes whose snapshots have their side files here."""
    volumes: tuple[str, ...] = ()
    """The volumes whose files are here."""


class CertificateFacts(Message, frozen=True):
    """The end of validity of a certificate. ``name`` is its label, such as "link certificate of berlin"."""

    name: str
    expires_at: float


class SnapshotFacts(Message, frozen=True):
    """A snapshot or resync image of ``scope``, which is a volume, pair or group."""

    scope: str
    name: str
    created_at: float
    used_bytes: int = 0
    """The space of its side files, and of the writes to its export."""
    is_resync_image: bool = False
    problem: str = ""
    """The reason why it is invalid."""
    lost: str = ""
    """The ranges that it has lost to bad blocks."""
    exported_to: str = ""
    export_problem: str = ""
    """The reason why its export is not served."""
    has_export_writes: bool = False
    is_restore_failed: bool = False
    """True if it became invalid during its restore. Its volumes are not ready until it is deleted."""
    volumes: tuple[str, ...] = ()


class DamagedBackup(Message, frozen=True):
    """The damaged ``points`` of a backup, oldest first, or none if it is unreadable. ``problem`` is the latest one."""

    name: str
    points: tuple[str, ...]
    problem: str
    source_site: str = ""
    """The site that has sent the newest readable point, or "" if it is unknown."""
    is_repairable: bool = True
    """False if the newest point is intact, because the source then no longer has the lost data."""


class AbandonedRestore(Message, frozen=True):
    """A restore of ``point`` of the backup ``name``, which ``site`` last tried at the Unix time ``since``."""

    name: str
    point: str
    site: str
    since: float


class VaultFacts(Message, frozen=True):
    damaged: tuple[DamagedBackup, ...] = ()
    unreadable_policies: tuple[str, ...] = ()
    """The backups whose record of holds is unreadable."""
    abandoned_restores: tuple[AbandonedRestore, ...] = ()
    """The oldest of each backup, if it is older than the hold on a manual point."""


def name_volume(name: str) -> str:
    """Return the subject under which the reconciler reports the volume ``name``."""
    return f"volume {name}"


class CatalogProblem(Message, frozen=True):
    """A change of the catalog that an array has failed to apply. ``subject`` is, for example, "hosts"."""

    subject: str
    text: str
    peer_command: str = ""
    """The command line that resolves the problem at the other site, if retries cannot."""
    decisions: tuple[Fix, ...] = ()
    """The ways to resolve a problem that waits for the operator's decision."""


class InstallationRule(StrEnum):
    """The rules of ``target.configuration.rules``."""

    NAME = "name"
    LUN = "lun"
    GROUP_MODE = "group_mode"
    PARTLY_REPLICATED = "partly_replicated"
    SCHEDULE_OVERLAP = "schedule_overlap"
    SCHEDULE_SUBJECT = "schedule_subject"
    CHAP = "chap"
    LIMIT = "limit"
    OVERRIDDEN = "overridden"
    """A merge has discarded the values in the conflict's ``text``, because the other site had changed them too."""


class Conflict(Message, frozen=True):
    """A broken ``rule``. ``alternative`` is the advice for a command that is refused because it would break it."""

    rule: InstallationRule
    subject: str
    text: str
    alternative: str
    choices: tuple[tuple[str, str], ...]
    """The condition and the command line of each way to resolve the conflict."""
    held: tuple[str, ...] = ()
    """The snapshot schedules that delete nothing meanwhile, and the backups that pause, by ``name_entry``."""
    excess: int = 0
    """The amount by which a limit is exceeded."""


class UnavailableAddress(Message, frozen=True):
    """An address on which the array cannot listen. Each of ``choices`` is a condition and its command."""

    name: str
    problem: str
    choices: tuple[tuple[str, str], ...] = ()
    blocks_logins: bool = False
    """True for a portal if the array has no other that works."""


def _hide_hosts_and_paths(volume: VolumeFacts) -> VolumeFacts:
    """Return ``volume`` without its lists of hosts, and without error texts, which can contain paths and addresses."""
    point = volume.unfinished_point and replace(volume.unfinished_point, problem="see pairvol health at the array")
    volume = replace(volume, hosts=(), single_site_hosts=(), quorum_hosts=(), writes=(), unfinished_point=point)
    volume = replace(volume, host_failures=tuple(replace(each, host="a host") for each in volume.host_failures))
    return replace(volume, cause="", cause_kind=CauseKind.OTHER, growth_problem="", image_problem="")


class SiteFacts(Message, frozen=True):
    """One array. ``site`` is its configured name, or "". ``link`` is None if the array has no peer."""

    site: str
    serial: str
    volumes: tuple[VolumeFacts, ...] = ()
    link: LinkFacts | None = None
    witness: WitnessFacts = WitnessFacts()
    file_systems: tuple[FileSystemFacts, ...] = ()
    link_certificates: tuple[CertificateFacts, ...] = ()
    witness_certificates: tuple[CertificateFacts, ...] = ()
    refusing_endpoints: tuple[str, ...] = ()
    """The URLs of the witness's endpoints whose latest error is a refused connection."""
    isolation: str = ""
    """The failure of the state directory for which the array has dropped the link."""
    isolation_since: float | None = None
    orphans: tuple[str, ...] = ()
    """A message for each stored pair whose volume is not configured."""
    join_problem: str = ""
    """The reason why the array has not completed the join that ``pairvol join`` has left to it."""
    snapshots: tuple[SnapshotFacts, ...] = ()
    access: tuple[AccessFacts, ...] | None = None
    """The access rules. None just after a change, which the peer may not have applied or reported yet."""
    catalog_problems: tuple[CatalogProblem, ...] = ()
    conflicts: tuple[Conflict, ...] = ()
    release: Release | None = None
    schedules: tuple[ScheduleStatus, ...] = ()
    vault: VaultFacts | None = None
    unavailable_addresses: tuple[UnavailableAddress, ...] = ()
    unstable_hosts: tuple[str, ...] = ()
    """The initiators that keep losing their sessions with this array."""
    refused_hosts: tuple[str, ...] = ()
    """The known hosts whose logins keep failing their authentication."""
    outdated_chap_hosts: tuple[str, ...] = ()
    """The initiators that are logged in with a CHAP secret that has been replaced since."""

    @property
    def name(self) -> str:
        """The name of the site, or else "array SERIAL"."""
        return name_site(self.site, self.serial)

    @property
    def argument(self) -> str:
        """The site as a command line takes it."""
        return self.site or self.serial

    @property
    def certificates(self) -> tuple[CertificateFacts, ...]:
        """All certificates on which the site depends."""
        return self.link_certificates + self.witness_certificates

    def restrict_to(self, volumes: Collection[VolumeFacts]) -> SiteFacts:
        """Return the facts that an initiator may see if LUN masking limits it to ``volumes``.

        They contain no path, no address and no name of another volume. The only hosts that they name are the stale
        hosts of ``volumes``, because the initiator may be one of those, and needs the fix.
        """
        pairs = {volume.pair for volume in volumes}
        link = self.link
        if link is not None:
            only_here = tuple(name for name in link.pairs_only_here if name in pairs)
            link = LinkFacts(link.peer_site, link.peer_serial, link.is_up, link.since, pairs_only_here=only_here)

        visible = tuple(map(_hide_hosts_and_paths, volumes))
        witness = replace(self.witness, reason="", endpoints=(), false_key="")
        isolation = self.isolation and "its state directory has failed"
        return SiteFacts(
            self.site, self.serial, visible, link, witness, isolation=isolation, isolation_since=self.isolation_since
        )
