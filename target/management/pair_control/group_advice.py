"""The resyncs and takeovers that keep the volumes of a consistency group at the data of one site.

A group is *torn* if some of its volumes have the data of one site, and the others that of the other. A database whose
log is from another site than its tables is corrupt. Health therefore advises commands for a whole group, and the plan
of a command that tears a group lists that as a loss.

``group`` is always the status of each pair of one group, as one array reports them.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from storage_model.errors import list_names
from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_json import advise_resync
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from target.api.advice import RESYNC, Advice, advise
from target.api.plan import Loss, LossKind

_DAMAGE = StatusFlag.DISK_FAILED | StatusFlag.PEER_DISK_FAILED | StatusFlag.QUARANTINED | StatusFlag.PEER_QUARANTINED
_DIVERGENCE = StatusFlag.STALE | StatusFlag.PEER_STALE | StatusFlag.SPLIT_BRAIN | StatusFlag.S_VOL_WRITABLE


@dataclass(frozen=True, slots=True)
class ResyncChoice:
    """The ``requests`` that keep the data of ``site``. ``tear`` is the loss of the group's consistency, if any."""

    site: str
    requests: tuple[Advice, ...]
    tear: Loss | None


def awaits_choice(status: PairStatus) -> bool:
    """Return True if the pair is suspended until an operator names the source of its resync."""
    return status.state is PairState.PSUE and bool(status.flags & (_DAMAGE | StatusFlag.SPLIT_BRAIN))


def list_resync_choices(status: PairStatus, group: Sequence[PairStatus]) -> list[ResyncChoice]:
    """Return the ways to resync the pair of ``status`` together with the members that were suspended with it.

    A site is a choice only if it is a valid source for all of them. If neither is, the pair is resynced alone.
    """
    members = _list_suspended_with(status, group)
    sides = [side for side in advise_resync(status) if all(_accepts(each, status.site_of(side)) for each in members)]
    if not sides:
        members = [status]
        sides = list(advise_resync(status))
    sites = map(status.site_of, sides)
    return [
        ResyncChoice(site, _list_resyncs(members, group, site), find_resync_tear(members, group, site))
        for site in sites
    ]


def find_resync_tear(resynced: Sequence[PairStatus], group: Sequence[PairStatus], source: str) -> Loss | None:
    """Return the loss if a resync from the site ``source`` reverts some members, while others keep their data."""
    names = {each.pair_name for each in resynced}
    data_members = [each for each in _list_paired(group) if not each.is_won_by_claim]
    led_by_target = [each for each in data_members if each.site_of("p") != source]
    reverted = [each for each in led_by_target if each.pair_name in names]
    left = [each for each in led_by_target if each.pair_name not in names]
    if not (reverted and left and any(each.flags & _DIVERGENCE for each in data_members)):
        return None
    return _describe_tear(reverted, source, left, left[0].site_of("p"))


def find_takeover_tear(taken: Sequence[PairStatus], group: Sequence[PairStatus]) -> Loss | None:
    """Return the loss if a forced takeover at the reporting array leaves other members at the peer."""
    names = {each.pair_name for each in taken}
    secondaries = [each for each in group if each.role is PairRole.S_VOL]
    moved = [each for each in secondaries if each.pair_name in names]
    left = [each for each in secondaries if each.pair_name not in names]
    return _describe_tear(moved, moved[0].site_of("s"), left, left[0].site_of("p")) if moved and left else None


def _describe_tear(some: Sequence[PairStatus], site: str, others: Sequence[PairStatus], other_site: str) -> Loss:
    names = list_names([each.volume_name for each in some])
    other_names = list_names([each.volume_name for each in others])
    text = (
        f"group {some[0].group_name} is no longer consistent, with the data of {site} in {names} and that of"
        f" {other_site} in {other_names}"
    )
    return Loss(LossKind.DATA, some[0].group_name, text)


def _list_paired(group: Sequence[PairStatus]) -> list[PairStatus]:
    return [each for each in group if each.role is not PairRole.SMPL]


def _list_suspended_with(status: PairStatus, group: Sequence[PairStatus]) -> list[PairStatus]:
    """Return ``status`` and the other members that a fault has suspended. An operator's split stays in effect.

    Members whose primary is at the other site are independent, unless the hosts of both sites have used the group.
    """
    is_split_brain = any(StatusFlag.SPLIT_BRAIN in each.flags for each in group)
    suspended = (each for each in group if each.state is PairState.PSUE or each.pair_name == status.pair_name)
    return [each for each in suspended if each.role is status.role or is_split_brain]


def _find_side(status: PairStatus, site: str) -> str:
    return "p" if status.site_of("p") == site else "s"


def _accepts(status: PairStatus, source: str) -> bool:
    return _find_side(status, source) in advise_resync(status)


def _list_resyncs(members: Sequence[PairStatus], group: Sequence[PairStatus], source: str) -> tuple[Advice, ...]:
    """Return one request for the group or, if that would be refused or would end a split, one for each member."""
    first = members[0]
    argument = first.argument_of(_find_side(first, source))
    needs_incomplete = {each.pair_name: advise_resync(each)[_find_side(each, source)] for each in members}

    paired = _list_paired(group)
    is_uniform = all(
        each.role is first.role and (each.pair_name in needs_incomplete or each.replication_state in MIRRORED_STATES)
        for each in paired
    )
    if is_uniform and (paired[1:] or first.is_active_active):
        return (advise(RESYNC, first.group_name, from_=argument, incomplete=any(needs_incomplete.values())),)

    # The members that await the choice come last, because the automatic resync of the others waits for them.
    return tuple(
        advise_for_pair(RESYNC, each).with_options(from_=argument, incomplete=needs_incomplete[each.pair_name])
        for each in sorted(members, key=awaits_choice)
    )


def advise_for_pair(command: str, status: PairStatus) -> Advice:
    """Return the request of a ``pair`` command for this pair, and not for a group that is named after it."""
    return advise(command, status.pair_name, single=status.is_name_shared)


def advise_repair(name: str, site: str, *, is_single: bool = False) -> tuple[Advice, ...]:
    """Return the requests that repair the mismatches of a replicating pair or group with the data of ``site``.

    That site first becomes the primary, because a resync from the secondary would discard the writes since the split.
    """
    return (
        advise("pair swap", name, single=is_single, to=site),
        advise("pair wait", name, single=is_single),
        advise("pair split", name, single=is_single),
        advise(RESYNC, name, single=is_single).accepting(LossKind.DATA, name),
    )


def advise_recreation(group: str) -> tuple[Advice, ...]:
    """Return the requests that join a group again after both sites have taken over, with the data of their site."""
    return advise("cci pairsplit -S", group, force=True), advise("cci paircreate", group, overwrite=True)
