"""Comparison of two configurations for a reload: finds the changes, and rejects those that require a restart."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace

from storage_model.errors import UserError
from storage_model.options.sizes import check_whole_blocks
from storage_model.standards.scsi_target_port_groups import AccessState
from target.configuration.config import ArrayConfig, config_document
from target.configuration.derivation import is_closed
from target.configuration.pairs import PairConfig
from target.configuration.portals import PortalGroupConfig, all_portal_groups
from target.configuration.schema import Document, list_fixed_changes
from target.configuration.volumes import VolumeConfig

_ENTRY_LABELS = {
    "volumes": ("volume", "name"),
    "pairs": ("pair", "name"),
    "portal_groups": ("portal group", "tag"),
    "access": ("access rule for", "initiator"),
}
_LABEL_BY_SECTION = {"events": "events.broker", "login": "[login]"}


@dataclass(frozen=True, slots=True)
class VolumeChanges:
    """The volumes that a reload retains, adds and removes. ``retained`` holds their new configuration."""

    retained: tuple[VolumeConfig, ...]
    added: tuple[VolumeConfig, ...]
    removed: tuple[VolumeConfig, ...]


def volume_changes(old: ArrayConfig, new: ArrayConfig) -> VolumeChanges:
    """Compare the volumes of two configurations. Raises UserError for the first change that cannot be reloaded."""
    before = {volume.name: volume for volume in old.volumes}
    after = {volume.name: volume for volume in new.volumes}
    removed = tuple(volume for volume in old.volumes if volume.name not in after)

    _check_array_unchanged(old, new)
    for volume in new.volumes:
        if volume.name in before:
            if before[volume.name] != volume:
                _check_volume_unchanged(before[volume.name], volume, new.source)
            if old.is_shared_image(before[volume.name]) != new.is_shared_image(volume):
                raise _not_reloadable_error(new.source, f"pair membership of {volume.remote_url}")

    # A reload opens the added volumes before it closes the removed ones.
    freed = {volume.file: volume.name for volume in removed if volume.file is not None}
    added = tuple(volume for volume in new.volumes if volume.name not in before)
    for volume in added:
        if volume.file in freed:
            raise UserError(
                f"{new.source}: volume {volume.name} has the file of {freed[volume.file]}, which is still served",
                fix="remove the old volume in one reload and add the new one in a second",
            )

    return VolumeChanges(tuple(volume for volume in new.volumes if volume.name in before), added, removed)


def omit_moved_volumes(old: ArrayConfig, new: ArrayConfig) -> ArrayConfig:
    """Return ``new`` without the unpaired volumes whose LUN or store has changed, or ``new`` itself if there are none.

    A volume cannot change these while it is served. A reload of the result closes it, and one of ``new`` reopens it.
    """
    before = {volume.name: _locate(volume) for volume in old.volumes}
    moved = {each.name for each in new.volumes if before.get(each.name, _locate(each)) != _locate(each)}
    if not (moved := moved.difference(pair.volume for pair in old.pairs)):
        return new
    volumes = tuple(volume for volume in new.volumes if volume.name not in moved)
    return replace(new, volumes=volumes, pairs=tuple(pair for pair in new.pairs if pair.volume not in moved))


def _locate(volume: VolumeConfig) -> tuple[int, str | None]:
    return volume.lun, (volume.file or volume.remote_url) if volume.is_managed else None


@dataclass(frozen=True, slots=True)
class PairChanges:
    """The pairs that a reload attaches (``added``) and detaches (``removed``).

    A pair whose volume or mode has changed is in both ``added`` and ``removed``. The other pairs of its consistency
    group keep running.
    """

    added: tuple[PairConfig, ...]
    removed: tuple[PairConfig, ...]


def pair_changes(old: ArrayConfig, new: ArrayConfig) -> PairChanges:
    """Compare the pairs of two configurations, ignoring the keys that change without detaching a pair."""
    before = {(pair.name, pair.volume, pair.is_active_active) for pair in old.pairs}
    after = {(pair.name, pair.volume, pair.is_active_active) for pair in new.pairs}
    names = {name for name, _, _ in before ^ after}
    added, removed = (tuple(pair for pair in config.pairs if pair.name in names) for config in (new, old))
    return PairChanges(added, removed)


def changed_copy_rates(old: ArrayConfig, new: ArrayConfig) -> dict[str, int | None]:
    """Return the new copy rate, by pair name, of each existing pair whose configured rate has changed.

    The other pairs are omitted, so that a rate set with ``pairvol pair throttle`` survives the reload.
    """
    before = {pair.name: pair.copy_rate for pair in old.pairs}
    return {pair.name: pair.copy_rate for pair in new.pairs if pair.copy_rate != before.get(pair.name, pair.copy_rate)}


def _check_array_unchanged(old: ArrayConfig, new: ArrayConfig) -> None:
    """Raise UserError for a change outside the volumes that a reload cannot apply."""
    for key in list_fixed_changes(old, new):
        raise _not_reloadable_error(new.source, _LABEL_BY_SECTION.get(key.name, f"array.{key.name}"))

    if old.pairs and new.remote_copy is None:
        raise UserError(
            f"{new.source}: [remote_copy] cannot be removed with its pairs", fix="first remove the pairs and reload"
        )
    if old.remote_copy and new.remote_copy and new.remote_copy.peer_serial != old.remote_copy.peer_serial:
        raise _not_reloadable_error(new.source, "remote_copy.peer_serial")

    before, after = ({group.tag for group in _portal_groups(config)} for config in (old, new))
    for tag in sorted(before ^ after):
        raise UserError(
            f"{new.source}: portal group {tag} cannot be added or removed while the array runs", fix="restart the array"
        )


def _check_volume_unchanged(before: VolumeConfig, after: VolumeConfig, source: str) -> None:
    for key in list_fixed_changes(before, after):
        # The default LUN and LDEV number depend on the volume's position, so removing an earlier one shifts them.
        numbers_hint = f", or set lun = {before.lun} and ldev = {before.ldev} to keep the current numbers"
        hint = numbers_hint if key.name in ("lun", "ldev") else ""
        raise _not_reloadable_error(source, f"{key.name} of volume {after.name}", hint)
    if before.device_profile != after.device_profile:
        raise _not_reloadable_error(source, f"device profile {after.emulate} of volume {after.name}")


def _not_reloadable_error(source: str, setting: str, hint: str = "") -> UserError:
    return UserError(f"{source}: {setting} cannot change while the array runs", fix=f"restart the array{hint}")


def _portal_groups(config: ArrayConfig) -> tuple[PortalGroupConfig, ...]:
    return all_portal_groups(config.portals, config.portal_groups)


def access_state_changes(old: ArrayConfig, new: ArrayConfig) -> dict[int, AccessState]:
    """Return the new ALUA state, by tag, of each portal group whose configured state has changed.

    The other groups are omitted, so that a state set by a host survives the reload.
    """
    before = {group.tag: group.access_state for group in _portal_groups(old)}
    return {
        group.tag: group.access_state
        for group in _portal_groups(new)
        if before.get(group.tag) is not group.access_state
    }


def check_new_size(config: VolumeConfig, size_bytes: int, file_bytes: int, source: str) -> int:
    """Return the size in bytes that a volume will have after the reload.

    ``size_bytes`` is the size now served, and ``file_bytes`` the size of the backing store. Raises UserError if the new
    size is smaller than one of these two sizes, or is not a multiple of the block length.
    """
    wanted = file_bytes if config.size_bytes is None else config.size_bytes
    if config.rbd is not None:  # an image is served in full, also after rbd resize
        wanted = max(wanted, file_bytes)

    where = f"{source}: volume {config.name}"
    if wanted == size_bytes and file_bytes == size_bytes:
        return size_bytes
    if wanted < size_bytes:
        raise UserError(f"{where} cannot shrink from {size_bytes} to {wanted} bytes", fix="restore the previous size")
    if wanted < file_bytes:
        raise UserError(
            f"{where} is configured with {wanted} bytes, but its file has {file_bytes}", fix="increase size"
        )
    check_whole_blocks(wanted, config.block_length, where)
    return wanted


def describe_changes(old: ArrayConfig, new: ArrayConfig) -> list[str]:
    """Return one line for each added or removed section and each changed key, such as ``volume db: added``."""
    before = dict(_label_tables(_make_document(_omit_unchanged(old, new))))
    after = dict(_label_tables(_make_document(_omit_unchanged(new, old))))

    lines = [f"{label}: removed" for label in before if label not in after]
    for label, table in after.items():
        if label not in before:
            lines.append(f"{label}: added")
            continue
        for key in before[label] | table:
            old_text = json.dumps(before[label][key]) if key in before[label] else "unset"
            new_text = json.dumps(table[key]) if key in table else "unset"
            if old_text != new_text:
                lines.append(f"{label}: {key}: {old_text} -> {new_text}")

    # Neither of these changes shows in a key.
    if is_closed(new) and not is_closed(old):
        lines.append("access rules: none is left, so no initiator can log in")
    if not lines and old.access != new.access:
        lines.append("access rules: reordered")
    return lines


def _omit_unchanged(config: ArrayConfig, other: ArrayConfig) -> ArrayConfig:
    """Return ``config`` without the volumes and pairs that are the same in ``other``, which can be thousands."""
    others = {*other.volumes, *other.pairs}
    volumes = tuple(each for each in config.volumes if each not in others)
    return replace(config, volumes=volumes, pairs=tuple(each for each in config.pairs if each not in others))


def _make_document(config: ArrayConfig) -> Document:
    """Return the tables of ``config``, without the rule that only keeps the array closed."""
    return config_document(replace(config, access=()) if is_closed(config) else config)


def _label_tables(document: Document) -> Iterator[tuple[str, Document]]:
    for section, value in document.items():
        if section not in _ENTRY_LABELS:
            yield f"[{section}]", value
            continue
        kind, key = _ENTRY_LABELS[section]
        counts: dict[str, int] = {}
        for entry in value:
            label = f"{kind} {entry[key]}"
            counts[label] = counts.get(label, 0) + 1  # several access rules may have the same pattern
            yield (label if counts[label] == 1 else f"{label} (number {counts[label]})"), entry
