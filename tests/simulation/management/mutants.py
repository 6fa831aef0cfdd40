"""Deliberate bugs in the control layer, each of which the sweep must catch."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple
from unittest.mock import AsyncMock, patch

from target.management.commands import link, link_address, restore
from target.management.reconcile import intents
from target.management.reconcile.reconciler import Reconciler
from target.volumes import file_volume


class Mutant(NamedTuple):
    """The replacement of an attribute, and a pattern of cells of which at least one catches it.

    Without ``cells``, a scenario of ``tests.simulation.management.scenarios`` catches it.
    """

    owner: object
    attribute: str
    replacement: object
    cells: str = ""


MUTANTS = {
    "intent-forgotten": Mutant(intents, "_load", lambda reloader: {}, "remove-local/kill-berlin/[6-8]"),
    "new-file-not-synced": Mutant(
        file_volume, "persist_new_file", lambda descriptor, path: None, "add-local/power-berlin/[5-7]"
    ),
    "rekey-not-resumed": Mutant(link, "_is_rotating", lambda context: False, "rekey-link/cut-link/12"),
    "link-move-not-undone": Mutant(link_address, "_undo", AsyncMock(), "link-address-peer/power-berlin/6"),
    "swap-after-failover": Mutant(restore, "MAX_OUTAGE_SECONDS", float("inf")),
    "served-replica-overwritten": Mutant(Reconciler, "_check_overwritable", lambda *arguments: None),
    "successor-forgotten": Mutant(Reconciler, "_make_successor", lambda *arguments: None, "set-mode/cut-link/9"),
}


@contextmanager
def apply_mutant(name: str | None) -> Iterator[None]:
    """Apply the named mutant for the duration of the block. None applies none."""
    with ExitStack() as patches:
        if name is not None:
            mutant = MUTANTS[name]
            patches.enter_context(patch.object(mutant.owner, mutant.attribute, mutant.replacement))
        yield
