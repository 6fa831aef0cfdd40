"""Deliberate bugs in the control layer, each of which the sweep must catch."""

from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple
from unittest.mock import AsyncMock

from target.management.commands import link, link_address, restore
from target.management.reconcile import intents
from target.management.reconcile.reconciler import Reconciler
from target.volumes.opening import file_opening
from tests.support.mutation import mutated


class Mutant(NamedTuple):
    """The replacement of an attribute, and a regular expression for the ``problem`` that it must cause.

    ``cells`` is a command and a fault, which are tried at each step. Without them, a scenario catches the mutant.
    """

    owner: object
    attribute: str
    replacement: object
    problem: str
    cells: str = ""

    def applied(self) -> AbstractContextManager[None]:
        return mutated(self.owner, self.attribute, self.replacement)


MUTANTS = {
    "intent-forgotten": Mutant(
        intents, "_load", lambda reloader: {}, "half done.*intents.json", "remove-local/kill-berlin"
    ),
    "new-file-not-synced": Mutant(
        file_opening,
        "persist_new_file",
        lambda descriptor, path: None,
        r"half done.*offline\(new\)",
        "add-local/power-berlin",
    ),
    "rekey-not-resumed": Mutant(
        link, "_is_rotating", lambda context: False, "half done.*next_key_pair", "rekey-link/cut-link"
    ),
    "link-move-not-undone": Mutant(
        link_address, "_undo", AsyncMock(), "half done.*peer.address", "link-address-peer/power-berlin"
    ),
    "swap-after-failover": Mutant(
        restore, "MAX_OUTAGE_SECONDS", float("inf"), "AssertionError.*paris must stay the primary"
    ),
    "served-replica-overwritten": Mutant(
        Reconciler, "_check_overwritable", lambda *arguments: None, "AssertionError.*the replica must be kept"
    ),
    "successor-forgotten": Mutant(
        Reconciler, "_make_successor", lambda *arguments: None, "without a fault: exit status 2", "set-mode/cut-link"
    ),
}


def apply_mutant(name: str | None) -> AbstractContextManager[None]:
    """Apply the named mutant for the duration of the block. None applies none."""
    return nullcontext() if name is None else MUTANTS[name].applied()
