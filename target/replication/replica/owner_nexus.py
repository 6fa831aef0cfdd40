"""Tracks the I_T nexus through which a host owns a quorum volume at this array. [C]

The epoch records the nexus that won, but the host may log in again as a different nexus: open-iscsi increments its ISID
with each login, and libiscsi picks a random one. Only the array that the host logs in to knows whether the old nexus is
gone.
"""

import logging
from typing import Protocol

from storage_model.nexus import ITNexus
from storage_model.pair.record import MIRRORED_STATES, Owner, PairRecord
from storage_model.standards.scsi_task import ScsiStatus

log = logging.getLogger("pairvol.pair")


class UnitNexuses(Protocol):
    """The I_T nexuses of the replica's logical unit."""

    def is_active(self, nexus: ITNexus) -> bool:
        """Return True until the session of ``nexus`` has closed and its last command has completed."""
        ...

    def is_draining(self, nexus: ITNexus) -> bool:
        """Return True if the session of ``nexus`` has closed but commands from it are still in flight."""
        ...

    def bypasses_shim(self, nexus: ITNexus) -> bool:
        """Return True if the host of ``nexus`` has its own shim, which does not relay this session."""
        ...

    def reserve_for(self, nexus: ITNexus) -> None:
        """Reserve the logical unit for ``nexus`` as a RESERVE would, unless it is already reserved."""
        ...

    def drop_reservation(self, nexus: ITNexus) -> None:
        """Release the SCSI-2 reservation of the logical unit if ``nexus`` holds it."""
        ...

    def set_quorum_owner(self, initiator_name: str | None) -> None:
        """Name the host that another host's SCSI-2 reservation does not exclude."""
        ...

    def ping(self, nexus: ITNexus) -> None:
        """Check that the initiator of ``nexus`` is alive. Its session is closed if it does not respond."""
        ...


class OwnerNexus:
    """The owner's nexus as ``recorded`` in the epoch, and the ``current`` nexus that acts for it.

    Both are None unless the owner is at this array. Only one nexus acts for the owner at a time, because two machines
    may share an initiator name by mistake, and a rebooted host may have left commands in flight. A new nexus with the
    same initiator name inherits ownership only after the previous nexus and all of its commands are gone.
    """

    def __init__(self, pair: str, nexuses: UnitNexuses) -> None:
        self.recorded: ITNexus | None = None
        self.current: ITNexus | None = None
        self.reserve_holder: Owner | None = None
        """The owner of an active/active quorum volume, at either array. Its ownership ends with its session."""
        self._nexuses = nexuses
        self._pair_name = pair
        self._returned: dict[tuple[int, bool], str] = {}

    def return_fence(self, former: str, record: PairRecord) -> None:
        """Let ``former`` write instead of the owner, until the pair leaves the epoch of ``record`` or is suspended."""
        self._returned = {(record.committed.epoch, record.state in MIRRORED_STATES): former}

    def cancel_return(self) -> bool:
        """Undo :meth:`return_fence`, and return True if it was called."""
        returned, self._returned = self._returned, {}
        return bool(returned)

    def find_returned(self, record: PairRecord) -> str:
        """Return the host of :meth:`return_fence` if that applies to ``record``, or else ""."""
        return self._returned.get((record.committed.epoch, record.state in MIRRORED_STATES), "")

    def continue_from(self, before: OwnerNexus) -> None:
        """Keep the nexus that acted for the owner in ``before``, which this object replaces."""
        self.current = before.current

    def set_owner(self, owner: ITNexus | None) -> None:
        """Set the owner's nexus from the committed epoch; None if no host at this array is the owner.

        If the owner is unchanged, a newer session that has inherited the ownership keeps it.
        """
        if owner != self.recorded:
            self.recorded = self.current = owner
            self._nexuses.set_quorum_owner(None if owner is None else owner.initiator_name)

    def set_reserve_holder(self, holder: Owner | None) -> None:
        self.reserve_holder = holder

    @property
    def is_logged_out(self) -> bool:
        """True if the owner is at this array, and no session acts for it."""
        return self.current is not None and not self._nexuses.is_active(self.current)

    def drop_reservation(self) -> None:
        """Release the owner's SCSI-2 reservation, as a reset does. The ownership stays."""
        if self.current is not None:
            self._nexuses.drop_reservation(self.current)

    def resolve(self, nexus: ITNexus) -> ITNexus | None:
        """Return the nexus under which the host of ``nexus`` appears in the pair's epochs.

        A new session of the owner inherits the ownership here if its old session is gone, and maps to the recorded
        owner's nexus. Any other nexus maps to itself. Return None if ``nexus`` is the recorded owner but a newer
        session has replaced it.
        """
        if nexus == self.current or self._try_inherit(nexus):
            return self.recorded
        return None if nexus == self.recorded else nexus

    def write_status(self, nexus: ITNexus) -> ScsiStatus:
        """Return GOOD if ``nexus`` may write as the owner, and otherwise BUSY or RESERVATION CONFLICT.

        A nexus that inherits ownership through a write also gets the reservation that its predecessor held. A session
        that bypasses the shim never acts for the owner, because it could not renew, and would exclude one that can.
        """
        if self._nexuses.bypasses_shim(nexus):
            return ScsiStatus.RESERVATION_CONFLICT

        current = self.current
        if nexus == current:
            return ScsiStatus.GOOD
        if self._try_inherit(nexus):
            self._nexuses.reserve_for(nexus)
            return ScsiStatus.GOOD

        if current is not None and _is_same_host(current, nexus) and self._nexuses.is_draining(current):
            return ScsiStatus.BUSY  # retryable; a file system treats a conflict as the loss of its disk
        return ScsiStatus.RESERVATION_CONFLICT

    def _try_inherit(self, nexus: ITNexus) -> bool:
        """Let ``nexus`` act for the owner, and return True, if it is that host's and the previous session is gone."""
        current = self.current
        if current is None or not _is_same_host(current, nexus):
            return False

        # Two machines may share an initiator name, so a live session keeps the ownership. The ping closes a dead one.
        if self._nexuses.is_active(current):
            self._nexuses.ping(current)
            return False
        if not self._nexuses.is_active(nexus):
            return False  # a late command of a closed session must not displace the next session

        log.info(
            "pair %s: the host that owns the quorum volume has logged in again; ownership passes to its new I_T nexus"
            " %s",
            self._pair_name,
            nexus,
        )
        self.current = nexus
        return True


def _is_same_host(one: ITNexus, other: ITNexus) -> bool:
    return one.initiator_name == other.initiator_name
