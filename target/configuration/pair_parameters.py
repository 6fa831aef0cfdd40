"""The parameters with which a pair was created, and the checks that the configuration still matches them.

The parameters are persisted because the peer and its hosts keep relying on them after a local configuration edit. For
example, if one site drops ``quorum``, two hosts can win the RESERVE; and a substituted file would pass for the replica.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter

from storage_model.errors import UserError
from storage_model.formats import Stored, required
from storage_model.pair.record import MAX_PAIRED_BYTES
from storage_model.pair.states import PairState
from storage_model.shell import format_command
from target.configuration.config import ArrayConfig, list_sections
from target.configuration.pairs import PairConfig
from target.configuration.schema import RecordedAs, list_keys
from target.configuration.volumes import VolumeConfig


class PairParameters(Stored, frozen=True):
    """The parameters with which the local replica was created.

    ``volume`` is the persistent volume ID of the backing store; ``volume_name`` is the volume's configured name.
    """

    label = "set of pair parameters"

    volume: str
    volume_name: str
    size_bytes: int
    block_length: int
    quorum: bool
    group: str
    peer_serial: str
    active_active: bool = required(False)
    provisioning: str = required("thin")
    physical: int = required(512)


PAIR_KEYS = {
    f"{name}.{key.name}": recorded.parameter
    for name, section in list_sections().items()
    for key in list_keys(section.section).values()
    if (recorded := key.find(RecordedAs))
}
"""The configuration keys that cannot change while a pair exists, each with its field of ``PairParameters``."""


def configured_parameters(
    config: ArrayConfig, pair: PairConfig, volume: VolumeConfig, volume_id: str, size_bytes: int
) -> PairParameters:
    """Return the parameters that ``config`` gives the pair on a backing store with this ID and size."""
    return PairParameters(
        volume_id,
        volume.name,
        size_bytes,
        volume.block_length,
        volume.quorum,
        pair.group,
        "" if config.remote_copy is None else config.remote_copy.peer_serial,
        pair.is_active_active,
        "thin" if volume.is_thin else "full",
        volume.physical_block_length or volume.block_length,
    )


@dataclass(frozen=True, slots=True)
class StoredPair:
    """The persisted state and creation parameters of a pair that is not SMPL."""

    state: PairState
    parameters: PairParameters


def check_state_directory(config: ArrayConfig) -> None:
    """Raise UserError if ``config`` has pairs but no state directory."""
    if config.pairs and config.state_dir is None:
        raise UserError(f"{config.source}: array.state_dir is missing", fix="pairs need it to persist their state")


def find_conflicts(config: ArrayConfig, stored_pairs: Mapping[str, StoredPair]) -> dict[str, UserError]:
    """Return an error for each stored pair that ``config`` omits or contradicts, by pair name."""
    pairs = {pair.name: number for number, pair in enumerate(config.pairs)}
    volumes = {volume.name: number for number, volume in enumerate(config.volumes)}
    conflicts = {}
    for name, stored in stored_pairs.items():
        if name not in pairs:
            conflicts[name] = _describe_missing_pair(config.source, name, stored)
        elif conflict := _find_conflict(config, pairs[name], volumes[config.pairs[pairs[name]].volume], stored):
            conflicts[name] = conflict
    return conflicts


def _describe_missing_pair(source: str, name: str, stored: StoredPair) -> UserError:
    command = format_command("pairvol cci pairsplit -S -d {}", name)
    return UserError(
        f"{source}: [[pairs]] has no {name}, but this array holds a replica of that pair in state {stored.state.name}",
        fix=f'restore the section (name = "{name}", volume = "{stored.parameters.volume_name}"). To remove the pair,'
        f" run {command} before removing the section",
    )


def _find_conflict(config: ArrayConfig, pair_number: int, volume_number: int, stored: StoredPair) -> UserError | None:
    """Return an error for the first key that differs from the value with which the pair was created, if any."""
    pair = config.pairs[pair_number]
    volume = config.volumes[volume_number]
    original = stored.parameters
    size_bytes = min(volume.size_bytes or original.size_bytes, original.size_bytes)  # a volume may grow
    current = configured_parameters(config, pair, volume, original.volume, size_bytes)

    for key, field in PAIR_KEYS.items():
        value = getattr(current, field)
        expected = getattr(original, field)
        if value != expected:
            location = key.replace("volumes", f"volumes[{volume_number}]").replace("pairs", f"pairs[{pair_number}]")
            command = format_command("pairvol cci pairsplit -S -d {}", pair.name)
            return UserError(
                f"{config.source}: {location} = {_format_toml(value)}, but pair {pair.name} ({stored.state.name}) was"
                f" created with {_format_toml(expected)}",
                fix=f"restore that value. To change it, run {command} first, and create the pair again afterwards",
            )
    return None


def _format_toml(value: object) -> str:
    return json.dumps(value)


def format_move(config: ArrayConfig, volume: str) -> str:
    """Return the command line that rebuilds this array's replica of ``volume`` on a new store."""
    return format_command("pairvol volume move {} --site {}", volume, config.site or config.serial)


def check_backing_store(
    config: ArrayConfig, volume: VolumeConfig, volume_id: str, size_bytes: int, stored_pairs: Mapping[str, StoredPair]
) -> None:
    """Raise UserError if a backing store with this ID and size contradicts a stored pair.

    It does if it is the replica of a pair that ``volume`` is not configured for. It also does if it is smaller than
    its pair.
    """
    name = pair.name if (pair := config.find_pair(volume)) else ""
    where = f"{volume.origin.label('file')} = {_format_toml(volume.file)}"
    if volume.remote_url is not None:
        where = f"{config.source}: {volume.remote_url}"

    stored = stored_pairs.get(name)
    if stored is not None and size_bytes < stored.parameters.size_bytes:
        raise UserError(
            f"{where} has {size_bytes} bytes, but pair {name} was created with {stored.parameters.size_bytes}",
            fix=f"restore the complete original file, or run {format_move(config, volume.name)}",
        )

    for other_name, other in stored_pairs.items():
        if volume_id and other.parameters.volume == volume_id and other_name != name:
            raise UserError(
                f"{where} is the replica of pair {other_name}, not of {name or 'an unpaired volume'}",
                fix="check whether two files were swapped, and give each volume its original file and [[pairs]]"
                " section",
            )


def check_sizes(config: ArrayConfig, sizes: Mapping[str, int]) -> None:
    """Raise UserError if a paired volume or a consistency group is too large. ``sizes`` maps volume names to bytes."""
    for group, pairs in groupby(sorted(config.pairs, key=attrgetter("group")), attrgetter("group")):
        volumes = [pair.volume for pair in pairs]
        for volume in volumes:
            if sizes[volume] > MAX_PAIRED_BYTES:
                raise UserError(
                    f"{config.source}: volume {volume} has {sizes[volume]} bytes; the limit for a paired volume is"
                    f" {MAX_PAIRED_BYTES}",
                    fix="give a smaller size",
                )

        size = sum(sizes[volume] for volume in volumes)
        if size > MAX_PAIRED_BYTES:
            raise UserError(
                f"{config.source}: the volumes of group {group} have {size} bytes together; the limit is"
                f" {MAX_PAIRED_BYTES}",
                fix="use smaller volumes, or several groups",
            )
