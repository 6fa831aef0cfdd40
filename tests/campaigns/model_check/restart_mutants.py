"""Mutants of the choice of the resync source after an unclean stop. The module ``mutants`` describes the mechanism."""

from storage_model.pair.record import Restart
from storage_model.protocol.link_frames import Answer
from target.replication.control import unclean_stop
from target.replication.control.restart import fence_after_restart
from target.replication.replica import peer_requests
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from tests.campaigns.model_check import array_machine
from tests.campaigns.model_check.mutant import Mutant, Patches
from tests.campaigns.model_check.scope import SCOPES


def _only_the_boot_id_counts() -> Patches:
    async def fence(replicas: ReplicaGroup, restart: Restart) -> None:
        await fence_after_restart(replicas, Restart.RESTARTED if restart is Restart.UNCLEAN_STOP else restart)

    return [(array_machine, "fence_after_restart", fence)]


def _restarted_peer_is_trusted() -> Patches:
    async def flush(p_vol: Replica) -> int:
        return Answer.DONE if await peer_requests.flush_peer(p_vol) else Answer.REFUSED

    return [(unclean_stop, "_flush_intact_s_vol", flush)]


def _fence_is_never_lifted() -> Patches:
    def init(self, pairs, replicas, sleep, on_lifted):
        original(self, pairs, replicas, sleep, lambda: None)

    original = unclean_stop.SourceChoice.__init__
    return [(unclean_stop, "save_restart", _does_nothing), (unclean_stop.SourceChoice, "__init__", init)]


async def _does_nothing(*arguments: object) -> None:
    pass


RESTART = (
    Mutant("remount-overlooked", "a primary that has lost its cache without a reboot stays the source",
           SCOPES["remount"], _only_the_boot_id_counts, "I4"),
    Mutant("remount-overlooked-in-tiebreak", "such a primary stays the source if its peer reconnects in the tiebreak",
           SCOPES["failover-remount"], _only_the_boot_id_counts, "F1"),
    Mutant("restarted-peer-is-source", "a killed primary is resynced from a peer that has stopped too",
           SCOPES["remount-secondary"], _restarted_peer_is_trusted, "I4"),
    Mutant("killed-arrays-wait", "a killed primary stays fenced if its peer has stopped too",
           SCOPES["remount-secondary"], _fence_is_never_lifted, "R1"),
)  # fmt: skip
