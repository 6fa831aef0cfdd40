"""The checks and the losses of a volume that joins or leaves a group, or changes its mode. [IO]"""

from collections.abc import Sequence
from dataclasses import replace

from storage_model.errors import UserError
from target.management.commands.volume.facts import InspectedSite
from target.management.execution.context import Context
from target.model.management.catalog import Creation, Mode, VolumeEntry, VolumeSettings
from target.model.management.groups import Groups, Member
from target.model.management.plan import Loss, LossKind
from target.model.management.rules import check_change


def check_rules(context: Context, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings) -> None:
    """Raise UserError unless the volume ``name`` can have ``settings``, including their LUN, at all ``sites``."""
    before = context.catalog.version.catalog
    volumes = {key: entry for key, entry in before.volumes.items() if key != name}
    if settings.mode is not Mode.LOCAL:
        volumes[name] = VolumeEntry(settings, Creation(""))
    after = replace(before, volumes=volumes)
    inventories = [site.facts.inventory for site in sites]
    member = Member.of(name, settings)
    if not any(each.volume == name and each.group == member.group for site in inventories for each in site.members):
        for inventory in inventories:
            _check_can_join(Groups(inventory.members), member)
    for inventory in inventories:
        check_change(before, inventory, after, inventory.with_member(member))


def _check_can_join(groups: Groups, member: Member) -> None:
    """Raise UserError if the group has another mode. Only a volume that is a member already may differ for a while."""
    group = groups.by_name.get(member.group)
    if group is not None and member.mode not in group.modes:
        mode = min(group.modes)
        raise UserError(f"group {group.name} consists of {mode} volumes", fix=f"use {mode.option}, or another --group")


def choose_local_group(groups: Groups, name: str, settings: VolumeSettings) -> str:
    """Return the group of the volume ``name`` once it is local, if the command names none.

    It leaves a group that stays replicated, unless that has its name, which would then be ambiguous.
    """
    others = groups.list_others(settings.group, name)
    if settings.mode is Mode.LOCAL:
        return settings.group
    if settings.group == name:
        return name if others else ""
    return "" if any(each.pair for each in others) else settings.group


def list_schedule_losses(context: Context, name: str, old_group: str, new_group: str) -> list[Loss]:
    """Return the schedules that a volume leaves. It keeps those of its own name, unless a group keeps that name."""
    catalog = context.catalog.version.catalog
    remains = bool(context.array.volumes.groups.list_others(old_group, name))
    return [
        Loss(LossKind.REDUNDANCY, f"the {noun} of {old_group} no longer include volume {name}")
        for noun, table in (("scheduled snapshots", catalog.schedules), ("backups", catalog.backups))
        if old_group in table and old_group != new_group and (remains or old_group != name)
    ]
