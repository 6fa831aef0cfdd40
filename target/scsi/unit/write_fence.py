"""The fence of a logical unit whose consistency group has an active/passive quorum disk. [C]

Only the host that has last won that disk may change the LU. ``ReplicaGroup.update_fence`` names it.
"""

import logging
from asyncio import Event
from collections.abc import Callable

from storage_model.event_marks import STEP, EventMarks
from storage_model.nexus import ITNexus, shorten_name
from storage_model.protocol.pair_status import PairStatus
from storage_model.shell import format_command

log = logging.getLogger("pairvol.scsi")

MAX_LOGGED_HOSTS = 256
"""The maximum number of hosts that are logged per LU and winner, so that refused writes cannot flood the log."""


class WriteFence:
    """The host that may change one LU, through any of its sessions."""

    def __init__(self) -> None:
        self.winner = ""
        """The initiator name of that host, or "" if all hosts may."""
        self.former = ""
        """The previous winner, until it or the present one tries to change the LU; otherwise ""."""
        self.is_sealed = False
        """True while the arrays decide whether the fence returns to ``former``. Neither host may change the LU."""
        self.drained = Event()
        """Set once the writes that other hosts had in flight at the last win have ended."""
        self.drained.set()
        self._logged: set[str] = set()

    def set_winner(self, winner: str) -> None:
        self.former = self.winner if winner else ""
        self.winner = winner
        self._logged.clear()

    def note_change(self, nexus: ITNexus) -> bool:
        """Note that ``nexus`` tries to change the LU, while there is a ``former`` winner. Return False to refuse it."""
        if nexus.initiator_name == self.winner and self.is_sealed:
            return False
        if nexus.initiator_name in (self.former, self.winner):
            self.former = ""
        return True

    def excludes(self, nexus: ITNexus) -> bool:
        """Return True if the host of ``nexus`` is fenced."""
        return self.winner not in ("", nexus.initiator_name)

    def log_refusal(
        self, get_status: Callable[[], PairStatus], nexus: ITNexus, command: str, *, is_event: bool
    ) -> None:
        """Log the first refused command of each host since the last win, and perhaps list it in ``pairvol events``."""
        name = nexus.initiator_name
        if name in self._logged or len(self._logged) >= MAX_LOGGED_HOSTS:
            return
        self._logged.add(name)

        status = get_status()
        brief = (
            f"volume {status.volume_name}: {command} by {shorten_name(name)}: refused: that host is fenced, because"
            f" {shorten_name(self.winner)} has last won the quorum disk of group {status.group_name}"
        )
        log.log(
            logging.WARNING if is_event else logging.INFO,
            "volume %s: RESERVATION CONFLICT for %s from %s: the host is fenced, because %s has last won the quorum"
            " disk of group %s; it can write after its own win, or after %s",
            status.volume_name,
            command,
            name,
            self.winner,
            status.group_name,
            format_command("pairvol pair unfence {}", status.group_name),
            extra=EventMarks(brief=brief) if is_event else STEP,
        )
