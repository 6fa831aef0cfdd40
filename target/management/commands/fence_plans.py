"""The loss in the plan of every change of groups or pairs that ends the fence of a quorum disk. [IO]

A command only states which pairs it moves or ends. The loss follows from a comparison of each volume's fence before
and after that, so it also covers the volumes that the command does not name.
"""

from collections.abc import Collection, Mapping

from storage_model.pair.record import find_common_winner
from target.api.plan import Plan
from target.management.execution.context import Context
from target.management.pair_control.pair_plans import describe_fence_end


def plan_fences(context: Context, groups: Mapping[str, str | None], removed: Collection[str] = ()) -> Plan:
    """Return the losses of fences if pairs get other ``groups``, and if the volumes of the pairs ``removed`` go.

    ``groups`` is by pair name. None means that the pair ends, and that its volume stays in service.
    """
    replicas = () if context.array.peer is None else context.array.peer.replicas
    remaining = {each.identity.name: each for each in replicas if each.identity.name not in removed}
    after = {name: groups.get(name, each.identity.group) for name, each in remaining.items()}

    disk_winners: dict[str | None, list[str]] = {}
    for name, replica in remaining.items():
        if replica.identity.is_won_by_claim and after[name] is not None:
            disk_winners.setdefault(after[name], []).append(replica.group.find_winner(replica))

    # Another winner is a loss too, because that host is fenced now.
    opened: dict[str, list[str]] = {}
    for name, replica in remaining.items():
        winner = replica.group.find_winner(replica)
        fences_itself = replica.identity.is_won_by_claim and after[name] is not None
        if winner and not fences_itself and winner != find_common_winner(disk_winners.get(after[name], ())):
            opened.setdefault(replica.identity.group, []).append(replica.identity.volume_name)
    return Plan(losses=tuple(describe_fence_end(group, sorted(volumes)) for group, volumes in opened.items()))
