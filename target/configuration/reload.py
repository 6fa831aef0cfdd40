"""What a new configuration changes of an array that runs, and what it must not change."""

from collections.abc import Collection
from dataclasses import dataclass, fields, replace

from storage_model.errors import UserError
from storage_model.standards.scsi_target_port_groups import AccessState
from target.configuration.config import ArrayConfig
from target.configuration.pairs import PairConfig
from target.configuration.portals import PortalGroupConfig, all_portal_groups
from target.configuration.volumes import VolumeConfig

# Or looked at more closely.
_RELOADABLE_ARRAY_FIELDS = (
    "volumes",
    "pairs",
    "portals",
    "portal_groups",
    "access",
    "discovery",
    "copy_rate",
    "source",
)
_RELOADABLE_VOLUME_FIELDS = ("size_bytes",)
# Any other field is the key array.NAME.
_CONFIG_KEY_BY_FIELD = {
    "remote_copy": "[remote_copy]",
    "witness": "[witness]",
    "broker": "events.broker",
    "web": "[http]",
}


@dataclass(frozen=True, slots=True)
class VolumeChanges:
    """Volumes as the new configuration has them, but for ``removed``, which it has not."""

    retained: tuple[VolumeConfig, ...]
    added: tuple[VolumeConfig, ...]
    removed: tuple[VolumeConfig, ...]


def volume_changes(old: ArrayConfig, new: ArrayConfig) -> VolumeChanges:
    """Raises UserError, one line about the first thing that cannot change while the array runs."""
    before = {volume.name: volume for volume in old.volumes}
    after = {volume.name: volume for volume in new.volumes}
    removed = tuple(volume for volume in old.volumes if volume.name not in after)
    _check_array_unchanged(old, new)
    for volume in new.volumes:
        if volume.name in before:
            _check_volume_unchanged(before[volume.name], volume, new.source)
            if volume.rbd is not None and old.is_paired(volume) != new.is_paired(volume):
                raise _not_reloadable_error(new.source, f"whether {volume.remote_url} has a pair")
    freed = {volume.file: volume.name for volume in removed if volume.file is not None}
    added = tuple(volume for volume in new.volumes if volume.name not in before)
    for volume in added:
        if volume.file in freed:
            raise UserError(
                f"{new.source}: volume {volume.name} has the file of {freed[volume.file]}, which is still served:"
                " remove one and add the other in two steps"
            )
    return VolumeChanges(tuple(volume for volume in new.volumes if volume.name in before), added, removed)


@dataclass(frozen=True, slots=True)
class PairChanges:
    """A pair that is another one now is in both, and so are all of its group: a group is decided as one."""

    added: tuple[PairConfig, ...]
    removed: tuple[PairConfig, ...]
    growing: frozenset[str]
    """Names those in both of which nothing changes but the sizes of volumes."""


def pair_changes(old: ArrayConfig, new: ArrayConfig, growing: Collection[str]) -> PairChanges:
    """``growing`` are the names of volumes."""
    before, after = ({pair.name: replace(pair, copy_rate=None) for pair in config.pairs} for config in (old, new))
    pairs = {*before.values(), *after.values()}
    others = {pair.group for pair in pairs if before.get(pair.name) != after.get(pair.name)}
    groups = others | {pair.group for pair in pairs if pair.volume in growing}
    added, removed = (tuple(pair for pair in config.pairs if pair.group in groups) for config in (new, old))
    return PairChanges(added, removed, frozenset(pair.name for pair in removed if pair.group not in others))


def changed_copy_rates(old: ArrayConfig, new: ArrayConfig) -> dict[str, int | None]:
    """By pair: the rate in its configuration, if that is another one. One that an operator has set stays otherwise."""
    before = {pair.name: pair.copy_rate for pair in old.pairs}
    return {pair.name: pair.copy_rate for pair in new.pairs if pair.copy_rate != before.get(pair.name, pair.copy_rate)}


def _check_array_unchanged(old: ArrayConfig, new: ArrayConfig) -> None:
    for field in fields(ArrayConfig):
        if field.name not in _RELOADABLE_ARRAY_FIELDS and getattr(old, field.name) != getattr(new, field.name):
            raise _not_reloadable_error(new.source, _CONFIG_KEY_BY_FIELD.get(field.name, f"array.{field.name}"))
    before, after = ({group.tag: group.portals for group in _portal_groups(config)} for config in (old, new))
    for tag in sorted(before.keys() | after.keys()):
        if before.get(tag) != after.get(tag):
            raise _not_reloadable_error(new.source, f"the portals of group {tag}")


def _check_volume_unchanged(before: VolumeConfig, after: VolumeConfig, source: str) -> None:
    for field in fields(VolumeConfig):
        if field.name not in _RELOADABLE_VOLUME_FIELDS and getattr(before, field.name) != getattr(after, field.name):
            # Without numbers of its own a volume has its place's, which a volume removed before it changes.
            kept = f" (lun = {before.lun} and ldev = {before.ldev} keep its numbers)"
            hint = kept if field.name in ("lun", "ldev") else ""
            raise _not_reloadable_error(source, f"{field.name} of volume {after.name}", hint)


def _not_reloadable_error(source: str, what: str, hint: str = "") -> UserError:
    return UserError(f"{source}: {what} cannot change while the array runs{hint}")


def _portal_groups(config: ArrayConfig) -> tuple[PortalGroupConfig, ...]:
    return all_portal_groups(config.portals, config.portal_groups)


def access_state_changes(old: ArrayConfig, new: ArrayConfig) -> dict[int, AccessState]:
    """The groups whose configured access state is another one. One that a host has set stays, if the file did."""
    before = {group.tag: group.access_state for group in _portal_groups(old)}
    return {
        group.tag: group.access_state
        for group in _portal_groups(new)
        if before.get(group.tag) is not group.access_state
    }


def check_new_size(config: VolumeConfig, size_bytes: int, file_bytes: int, source: str) -> int:
    """The size that a volume of ``size_bytes`` shall have; ``file_bytes``: what its file has.

    Raises UserError for what is no growth.
    """
    wanted = file_bytes if config.size_bytes is None else config.size_bytes
    where = f"{source}: volume {config.name}"
    if wanted == size_bytes and file_bytes == size_bytes:
        return size_bytes
    if wanted < size_bytes:
        raise UserError(f"{where} has {size_bytes} bytes, not {wanted}: a volume cannot shrink")
    if wanted < file_bytes:
        raise UserError(f"{where} shall have {wanted} bytes, but its file has {file_bytes}")
    if wanted % config.block_length:
        raise UserError(f"{where}: {wanted} bytes are not a whole number of {config.block_length}-byte blocks")
    return wanted
