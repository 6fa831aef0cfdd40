"""Mutants for replicas whose stores were missing. The module ``mutants`` describes the mechanism."""

from target.replication.control import pair, votes
from target.replication.data_path import host_access
from target.replication.resync.suspect_check import SuspectCheck
from tests.model_check.mutant import Mutant
from tests.model_check.scope import SCOPES


async def _find_nothing(*_: object) -> list[int]:
    return []


SUSPECT = (
    Mutant("suspect-serves", "a suspect P-VOL accepts writes", SCOPES["suspect"],
           lambda: [(host_access, "_serves_own_store", lambda _: False)]),
    Mutant("suspect-is-source", "an automatic resync copies from a suspect replica", SCOPES["suspect"],
           lambda: [(pair, "is_suspect", lambda *_, **__: False), (votes, "stays_suspect", lambda *_, **__: False)]),
    Mutant("suspect-not-compared", "the comparison of a suspect replica finds no difference", SCOPES["suspect"],
           lambda: [(SuspectCheck, "_find_differences", _find_nothing)]),
)  # fmt: skip
