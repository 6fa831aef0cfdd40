"""Attachments: the disk that each host may have cached at each LUN.

An initiator identifies a disk once and then keeps using its LUN. Linux does not compare the identity after a unit
attention, a reset or an automatic re-login. If another disk appears at the LUN, as after a restore, the host's cache
would corrupt it.

1. The first command of a session at a LUN *attaches* its host to the WWID there. The peer of a replica is notified.
2. A logout ends that attachment, if the LUN still has the same disk. A connection loss or a restart does not.
3. If the record may be incomplete, after a forced takeover or a rollback, every known host with access is presumed
   attached.
4. A host with an attachment to another WWID is *stale* at that LUN, in all of its present and future sessions.
5. Only an operator's :meth:`Attachments.reattach` ends that state. So does the return of the host's own disk to the
   LUN, unless the host has read the other WWID meanwhile.
6. A test that reuses a LUN does so in :meth:`Attachments.forgetting`, so that its hosts get no such protection.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

from msgspec import field

from storage_model.formats import Stored
from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import is_host_name
from target.scsi.unit.logical_unit import LogicalUnit

MAX_HOSTS_PER_LUN = 4096
"""Beyond this number, a host that is not logged in is forgotten: if possible one without a disk."""
MAX_SESSIONS_PER_HOST = 32
"""Beyond this number at one LUN, the oldest lost session moves to ``Attachment.of_lost_sessions``."""


class Attachment(Stored, frozen=True):
    """The WWIDs that one host may have cached at one LUN. A WWID is in hexadecimal, and "" if there is none."""

    sessions: dict[str, str] = field(default_factory=dict)
    """The WWID of each nexus that has not logged out, oldest first. The keys are from ``ITNexus.encode``."""
    of_lost_sessions: str = ""
    """The WWID of the lost sessions that are no longer listed."""
    at_peer: str = ""
    """The WWID that the peer has reported. It stays if the peer is lost, or misses the logout."""
    read_while_stale: str = ""
    """The first WWID that the host has read while it was stale. Multipath may use the LUN as a path to that disk."""
    admitted: str = ""
    """The WWID for which this array has last admitted the host. A later report of the peer does not revoke that."""
    omits_flushes: bool = False
    """True if the host has read WCE = 0 since it attached. A dm-multipath map then never sends a flush."""
    refused: str = ""
    """The WWID of the disk at which the host was stale when it last logged in."""

    def validate(self) -> None:
        for key in self.sessions:
            ITNexus.decode(key)

    @property
    def wwids_here(self) -> set[str]:
        return {*self.sessions.values(), self.of_lost_sessions} - {""}

    @property
    def has_disk(self) -> bool:
        return bool(self.wwids_here or self.at_peer)

    def without(self, key: str) -> Attachment:
        """Return the attachment without the session ``key``."""
        return replace(self, sessions={each: wwid for each, wwid in self.sessions.items() if each != key})

    def find_other(self, wwid: str) -> str:
        """Return the WWID that makes the host stale at the disk ``wwid``, or ""."""
        others = self.wwids_here if self.admitted == wwid else {*self.wwids_here, self.at_peer}
        return min({*others, self.read_while_stale} - {wwid, ""}, default="")


class Attachments:
    """The attachments of all hosts. Shims and ``pairvol`` itself have none, because they cache no data.

    ``on_change`` is called with the LUN and the host of each attachment that has changed. ``on_attached`` is called
    with them when a session has sent its first command to a LUN since its login.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[int, str], None] = lambda lun, host: None
        self.on_attached: Callable[[int, str], None] = lambda lun, host: None
        self._luns: dict[int, dict[str, Attachment]] = {}
        self._sessions: dict[ITNexus, set[int]] = {}
        """The logged-in nexuses, each with the LUNs to which it has attached without reading their WWIDs."""
        self._confirmed: dict[ITNexus, set[int]] = {}
        """The LUNs to which each nexus has sent a command since this array last saw its session end."""

    def restore(self, stored: Iterable[tuple[int, str, Attachment]]) -> None:
        """Load the attachments that were persisted before the array restarted, each with its LUN and host."""
        for lun, host, attachment in stored:
            self._luns.setdefault(lun, {})[host] = attachment
            for key in attachment.sessions:  # an idle host keeps its disks while the array restarts
                self._confirmed.setdefault(ITNexus.decode(key), set()).add(lun)

    def get(self, lun: int, host: str) -> Attachment | None:
        return self._luns.get(lun, {}).get(host)

    def is_attached(self, nexus: ITNexus, lun: int) -> bool:
        """Return True if the nexus has used the LUN, and has not logged out since."""
        attachment = self.get(lun, nexus.initiator_name)
        return attachment is not None and nexus.encode() in attachment.sessions

    def is_stale(self, host: str, unit: LogicalUnit) -> bool:
        attachment = self.get(unit.lun, host)
        return attachment is not None and bool(attachment.find_other(_get_wwid(unit)))

    def list_hosts(self, lun: int | None = None) -> set[str]:
        """Return the hosts that may have a disk at ``lun``, or at any LUN."""
        tables = self._luns.values() if lun is None else [self._luns.get(lun, {})]
        return {host for hosts in tables for host, attachment in hosts.items() if attachment.has_disk}

    def list_known_hosts(self) -> set[str]:
        """Return the hosts that are logged in, or have ever used a LUN here or at the peer."""
        return {nexus.initiator_name for nexus in self._sessions}.union(*self._luns.values())

    def list_stale_hosts(self, unit: LogicalUnit) -> list[str]:
        return sorted(host for host in self._luns.get(unit.lun, ()) if self.is_stale(host, unit))

    def list_refused_hosts(self, unit: LogicalUnit) -> list[str]:
        """Return the stale hosts that are logged in, or have logged in since the LU got its WWID."""
        hosts = self._luns.get(unit.lun, {})
        refused = {host for host, each in hosts.items() if each.refused and each.refused == _get_wwid(unit)}
        logged_in = {nexus.initiator_name for nexus in unit.stale_nexuses}
        return sorted(logged_in.union(host for host in refused if self.is_stale(host, unit)))

    def record_refusal(self, host: str, unit: LogicalUnit) -> None:
        """Note the login of a stale host. Many initiators disconnect at once, and health must still name them."""
        self._store(unit.lun, host, replace(self._luns[unit.lun][host], refused=_get_wwid(unit)))

    def list_known_luns(self, host: str | None = None) -> set[int]:
        """Return the LUNs at which a host, or any, may still have a disk."""
        return {
            lun
            for lun, hosts in self._luns.items()
            if any(host in (None, name) and each.has_disk for name, each in hosts.items())
        }

    def list_users(self, unit: LogicalUnit) -> list[ITNexus]:
        """Return the logged-in nexuses that are attached to the LU under its current WWID."""
        return [nexus for nexus in self._list_nexuses(unit) if nexus in self._sessions]

    def list_confirmed_hosts(self, unit: LogicalUnit) -> set[str]:
        """Return the hosts of :meth:`list_users`, except those that have sent no command since a lost session.

        Linux logs in with the same ISID after a power cut, so the attachment does not prove that it has the disk again.
        """
        return {each.initiator_name for each in self.list_users(unit) if unit.lun in self._confirmed.get(each, ())}

    def list_lost_users(self, unit: LogicalUnit) -> list[ITNexus]:
        """Like :meth:`list_users`, but return the nexuses that were lost without a logout, and may reconnect."""
        return [nexus for nexus in self._list_nexuses(unit) if nexus not in self._sessions]

    def _list_nexuses(self, unit: LogicalUnit) -> Iterator[ITNexus]:
        if hosts := self._luns.get(unit.lun):
            wwid = _get_wwid(unit)
            for attachment in hosts.values():
                yield from (ITNexus.decode(key) for key, known in attachment.sessions.items() if known == wwid)

    def on_nexus_established(self, nexus: ITNexus) -> None:
        if is_host_name(nexus.initiator_name):
            self._sessions[nexus] = set()

    def on_nexus_lost(self, nexus: ITNexus, units: Mapping[int, LogicalUnit], *, logged_out: bool) -> None:
        """End the session. A logout also ends its attachments, except at the ``units`` at which the host is stale.

        An attachment records the WWID that a host may have cached at a LUN. The host is stale if the LUN now has
        another WWID.
        """
        host = nexus.initiator_name
        self._confirmed.pop(nexus, None)
        was_tracked = self._sessions.pop(nexus, None) is not None
        if not was_tracked or not logged_out:  # after a connection loss, the host keeps its disks
            return

        key = nexus.encode()
        for lun, hosts in self._luns.items():
            unit = units.get(lun)
            if host not in hosts or key not in hosts[host].sessions or (unit and self.is_stale(host, unit)):
                continue

            attachment = hosts[host].without(key)
            if not attachment.wwids_here:  # that was the host's last session at this array
                attachment = replace(attachment, omits_flushes=False)
                if unit is not None and unit.pair is not None and unit.pair.is_paired:
                    unit.pair.share_attachments({host: ""})  # "" ends the attachment
                elif unit is not None and attachment.at_peer == _get_wwid(unit):
                    # The volume is no longer paired, so its former peer cannot report a logout. Assume one there too.
                    attachment = replace(attachment, at_peer="")
            self._store(lun, host, attachment)

    def on_lun_hidden(self, nexus: ITNexus, lun: int) -> None:
        """End the confirmation, because the host may delete the disk. The attachment stays, because it may not."""
        self._confirmed.get(nexus, set()).discard(lun)

    def record_use(self, nexus: ITNexus, unit: LogicalUnit, *, reads_wwid: bool = False) -> None:
        """Attach the nexus to the LU, unless its host is stale there."""
        unread = self._sessions.get(nexus)
        if unread is None:
            return
        if nexus in unit.stale_nexuses:
            if reads_wwid:
                self._record_stale_read(nexus.initiator_name, unit)
            return

        if not self.is_attached(nexus, unit.lun):
            self._attach(nexus, unit)
            unread.add(unit.lun)
        if reads_wwid:
            unread.discard(unit.lun)

        confirmed = self._confirmed.setdefault(nexus, set())
        if unit.lun not in confirmed:
            confirmed.add(unit.lun)
            self.on_attached(unit.lun, nexus.initiator_name)

    def _record_stale_read(self, host: str, unit: LogicalUnit) -> None:
        attachment = self.get(unit.lun, host)
        if attachment is not None and not attachment.read_while_stale:
            self._store(unit.lun, host, replace(attachment, read_while_stale=_get_wwid(unit)))

    def record_disabled_cache(self, nexus: ITNexus, unit: LogicalUnit) -> None:
        """Record that a nexus has read WCE = 0, so that the LU writes through until its host logs out."""
        host = nexus.initiator_name
        self.record_use(nexus, unit)
        if self.is_attached(nexus, unit.lun):
            self._store(unit.lun, host, replace(self._luns[unit.lun][host], omits_flushes=True))
            self.apply_write_through(unit)

    def apply_write_through(self, unit: LogicalUnit) -> None:
        """Make the LU write through if, and only if, an attached host omits flushes or WCE is 0."""
        omits_flushes = any(each.omits_flushes for each in self._luns.get(unit.lun, {}).values())
        if omits_flushes != unit.has_host_without_flushes:
            unit.has_host_without_flushes = omits_flushes
            unit.apply_mode_pages()

    def _attach(self, nexus: ITNexus, unit: LogicalUnit) -> None:
        host = nexus.initiator_name
        wwid = _get_wwid(unit)
        attachment = self.get(unit.lun, host) or Attachment()
        is_first = not attachment.wwids_here
        if len(attachment.sessions) >= MAX_SESSIONS_PER_HOST:
            lost = (key for key in attachment.sessions if ITNexus.decode(key) not in self._sessions)
            if oldest := next(lost, None):
                attachment = replace(attachment.without(oldest), of_lost_sessions=attachment.sessions[oldest])

        sessions = attachment.sessions | {nexus.encode(): wwid}
        self._store(unit.lun, host, replace(attachment, sessions=sessions, admitted=wwid, read_while_stale=""))
        if is_first and unit.pair is not None:
            unit.pair.share_attachments({host: wwid})

    def _store(self, lun: int, host: str, attachment: Attachment) -> None:
        hosts = self._luns.setdefault(lun, {})
        if host not in hosts and len(hosts) >= MAX_HOSTS_PER_LUN:
            logged_in = {nexus.initiator_name for nexus in self._sessions}
            if absent := [name for name in hosts if name not in logged_in]:
                oldest = min(absent, key=lambda name: hosts[name].has_disk)
                del hosts[oldest]
                self.on_change(lun, oldest)

        if hosts.get(host) != attachment:
            hosts[host] = attachment
            self.on_change(lun, host)

    def presume_attached(self, host: str, unit: LogicalUnit) -> None:
        """Attach a host to the LU until it is reattached, because the records of its sessions may have been lost."""
        if not is_host_name(host):
            return
        attachment = self.get(unit.lun, host) or Attachment()
        wwid = attachment.of_lost_sessions or _get_wwid(unit)
        self._store(unit.lun, host, replace(attachment, of_lost_sessions=wwid))

    def reattach(self, host: str, unit: LogicalUnit) -> None:
        """Admit a stale host to the LU, because an operator has confirmed that it has detached the earlier disk."""
        if not self.is_stale(host, unit):
            return
        wwid = _get_wwid(unit)
        has_disk_at_peer = self._luns[unit.lun][host].at_peer == wwid  # the peer has admitted it first
        self._store(unit.lun, host, Attachment(at_peer=wwid if has_disk_at_peer else "", admitted=wwid))
        if unit.pair is not None:
            unit.pair.share_attachments({host: ""})

    @contextmanager
    def forgetting(self, lun: int) -> Iterator[None]:
        """End all attachments at a LUN without an LU, so that every host is admitted to the LU that the block adds.

        If the block raises, the attachments return.
        """
        earlier = dict(self._luns.get(lun, {}))
        for host in earlier:
            self._store(lun, host, Attachment())
        try:
            yield
        except BaseException:
            for host, attachment in earlier.items():
                self._store(lun, host, attachment)
            raise

    def rebind(self, unit: LogicalUnit) -> None:
        """Move the sessions that never read the LU's old WWID to its new one, unless the peer reports another.

        Call this when the LU of a rebuilt array regains its WWID. Those hosts know the disk from the lost array.
        """
        nexuses = [nexus for nexus, unread in self._sessions.items() if unit.lun in unread]
        for nexus in nexuses:
            host = nexus.initiator_name
            self._store(unit.lun, host, self._luns[unit.lun][host].without(nexus.encode()))
        for nexus in nexuses:
            if not self.is_stale(nexus.initiator_name, unit):
                self._attach(nexus, unit)

    def list_for_peer(self, unit: LogicalUnit) -> dict[str, str]:
        """Return the WWID of each host that is attached here or stale, by name.

        A host that is stale by the peer's own report is included, because the peer may have lost its state since.
        """
        wwid = _get_wwid(unit)
        hosts = self._luns.get(unit.lun, {})
        known = {host: each.find_other(wwid) or min(each.wwids_here, default="") for host, each in hosts.items()}
        return {host: each for host, each in known.items() if each}

    def record_peer_report(self, unit: LogicalUnit, wwids: Mapping[str, str]) -> None:
        """Store the WWIDs to which hosts are attached at the peer, by name. A host with "" has logged out there."""
        for host, wwid in wwids.items():
            attachment = self.get(unit.lun, host) or Attachment()
            self._store(unit.lun, host, replace(attachment, at_peer=wwid))


def _get_wwid(unit: LogicalUnit) -> str:
    return unit.identity.attachment_wwid
