"""Mutants of the automatic failover of a quorum disk. Each omits one safeguard, and the simulator must catch it."""

import target.replication.control.quorum_owner
from target.replication.replica import quorum_state
from target.replication.replica.replica import Replica
from tests.simulation.active_active_mutants import ACTIVE_ACTIVE_MUTANTS, Method, Patch


def _not_confirmed(original: Method) -> Method:
    async def skip(replica: Replica) -> None:
        """Do not ask the peer."""

    return skip


QUORUM_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "renewal-answered-locally": ((target.replication.control.quorum_owner, "check_up_to_date", _not_confirmed),),
    "survivor-does-not-arbitrate": ((quorum_state, "can_arbitrate_alone", lambda original: lambda replica: False),),
    "both-sites-win": ACTIVE_ACTIVE_MUTANTS["goes-on-without-asking"],
}
"""Patches by mutant name: (owner, attribute, function that turns the original into the faulty version)."""
