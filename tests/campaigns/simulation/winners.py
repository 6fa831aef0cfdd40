"""Model of the fence of a quorum disk: the winners that each array may enforce, and their effect on reservations.

It states the rules of ``target/docs/quorum-disk.md`` without the array's code. A winner is an initiator name, or "" if
no host is fenced.
"""

from dataclasses import dataclass
from itertools import pairwise
from math import inf

from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PrOutAction
from tests.campaigns.simulation.journal import Journal


@dataclass
class _Term:
    """The period in which an array may enforce ``winner``."""

    winner: str
    until: float = inf


class Winners:
    """The winners that each array has saved, for the ``pairs`` in the group of the quorum disk.

    An array applies a record some time after it is durable, and may return the fence in memory after a failed RESERVE.
    The previous winner therefore counts until the new one has got GOOD, or has itself been replaced.
    """

    def __init__(self, journal: Journal, serials: tuple[str, str], pairs: tuple[str, ...]) -> None:
        self._journal = journal
        self._pairs = pairs
        self._terms = {serial: [_Term("")] for serial in serials}

    def on_saved(self, serial: str, winner: str) -> None:
        """Register the winner in a record of the quorum disk that has become durable."""
        terms = self._terms[serial]
        if winner != terms[-1].winner:
            self._end_previous(terms)
            terms.append(_Term(winner))

    def on_reserved(self, winner: str) -> None:
        """Register that the RESERVE of ``winner`` has got GOOD."""
        for terms in self._terms.values():
            if terms[-1].winner == winner:
                self._end_previous(terms)

    def _end_previous(self, terms: list[_Term]) -> None:
        if len(terms) > 1:
            terms[-2].until = min(terms[-2].until, self._journal.clock())

    def find(self, pair: str, serial: str, begin: float) -> list[str]:
        """Return the winners that the array may have enforced for ``pair`` since ``begin``, in their order."""
        return [term.winner for term in self._terms[serial] if term.until >= begin] if pair in self._pairs else [""]

    def may_be_sealed(self, pair: str, serial: str, nexus: ITNexus, begin: float) -> bool:
        """Return True if the array may have been deciding whether to take the fence back from the host of ``nexus``."""
        winners = self.find(pair, serial, begin)
        return any(former and winner == nexus.initiator_name for former, winner in pairwise(winners))


def is_fenced(winner: str, nexus: ITNexus) -> bool:
    return winner not in ("", nexus.initiator_name)


def is_void(winner: str, state: PersistentReservation, nexus: ITNexus) -> bool:
    """Return True if the reservation does not apply to ``nexus``. The winner's own still excludes fenced hosts."""
    hosts = _find_holding_hosts(state)
    if not winner or not hosts:
        return False
    return winner not in hosts if is_fenced(winner, nexus) else hosts != {winner}


def is_refused(winner: str, state: PersistentReservation, request: PrOutRequest) -> bool:
    """Return True if the sender is fenced, and does more than change its key or give up its own reservation."""
    if not is_fenced(winner, request.nexus):
        return False
    if request.service_action is PrOutAction.RELEASE:
        hosts = _find_holding_hosts(state)
        return request.nexus.initiator_name in hosts and len(hosts) > 1
    return request.service_action not in (PrOutAction.REGISTER, PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY)


def _find_holding_hosts(state: PersistentReservation) -> set[str]:
    return {nexus.initiator_name for nexus in state.registrations if state.is_holder(nexus)}
