"""The parameters with which a pair was created, and the checks that the configuration still matches them.

The parameters are persisted because the peer and its hosts keep relying on them after a local configuration edit. For
example, if one site drops ``quorum``, two hosts can win the RESERVE; and a substituted file would pass for the replica.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from target.configuration.config import ArrayConfig
from target.configuration.pairs import PairConfig
from target.configuration.volumes import VolumeConfig

MAX_PAIRED_BYTES = 4 << 40
"""The maximum size of a paired volume, limited because its dirty bitmap must fit in one link frame."""
MAX_GROUP_BYTES = 12 << 40
"""The maximum total size of a consistency group, limited because its dirty bitmaps must fit in one link frame."""


@dataclass(frozen=True, slots=True)
class PairParameters:
    """The parameters with which the local replica was created.

    ``volume`` is the persistent volume ID of the backing store; ``volume_name`` is the volume's configured name.
    """

    volume: str
    volume_name: str
    size_bytes: int
    block_length: int
    quorum: bool
    group: str
    peer_serial: str

    def encode(self) -> str:
        """Return the parameters as one line of JSON, for the metadata store."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> "PairParameters":
        """Parse the output of :meth:`encode`. Raises ValueError if ``text`` is malformed."""
        try:
            fields: dict[str, Any] = json.loads(text)
            return cls(**{name: kind(fields[name]) for name, kind in _FIELD_TYPES.items()})
        except (KeyError, TypeError, ValueError, RecursionError) as error:
            raise ValueError(f"invalid stored pair parameters: {text[:80]!r}: {error!r}") from None


_FIELD_TYPES = {
    "volume": str,
    "volume_name": str,
    "size_bytes": int,
    "block_length": int,
    "quorum": bool,
    "group": str,
    "peer_serial": str,
}


@dataclass(frozen=True, slots=True)
class StoredPair:
    """The persisted state and creation parameters of a pair that is not SMPL."""

    state: PairState
    parameters: PairParameters


def check_stored_pairs(config: ArrayConfig, stored_pairs: Mapping[str, StoredPair]) -> None:
    """Raise UserError if ``config`` omits or contradicts a persisted pair, or has pairs but no state directory.

    ``stored_pairs`` is keyed by pair name. Call this before opening any volume, so that no file is modified.
    """
    if config.pairs and config.state_dir is None:
        raise UserError(f"{config.source}: array.state_dir is missing; pairs need it to persist their state")
    pairs = {pair.name: (number, pair) for number, pair in enumerate(config.pairs)}
    volumes = {volume.name: (number, volume) for number, volume in enumerate(config.volumes)}
    for name, stored in stored_pairs.items():
        if name not in pairs:
            raise _missing_pair_error(config.source, name, stored)
        number, pair = pairs[name]
        _check_pair(config, number, pair, *volumes[pair.volume], stored)


def _missing_pair_error(source: str, name: str, stored: StoredPair) -> UserError:
    return UserError(
        f"{source}: [[pairs]] has no {name}, but this array holds a replica of that pair in state {stored.state.name};"
        f' restore the section (name = "{name}", volume = "{stored.parameters.volume_name}"). To remove the pair, run'
        f" pairctl delete {name} before removing the section"
    )


def _check_pair(
    config: ArrayConfig, number: int, pair: PairConfig, volume_number: int, volume: VolumeConfig, stored: StoredPair
) -> None:
    parameters, size = stored.parameters, volume.size_bytes or stored.parameters.size_bytes
    peer = config.remote_copy.peer_serial if config.remote_copy is not None else ""
    comparisons = (
        (f"volumes[{volume_number}].quorum", volume.quorum, parameters.quorum),
        (f"volumes[{volume_number}].block", volume.block_length, parameters.block_length),
        (f"volumes[{volume_number}].size", min(size, parameters.size_bytes), parameters.size_bytes),  # may grow
        (f"pairs[{number}].group", pair.group, parameters.group),
        ("remote_copy.peer_serial", peer, parameters.peer_serial),
    )
    for key, current, original in comparisons:
        if current != original:
            raise UserError(
                f"{config.source}: {key} = {_format_toml(current)}, but pair {pair.name} ({stored.state.name}) was"
                f" created with {_format_toml(original)}; restore that value, or run pairctl delete {pair.name} before"
                " changing it and then create the pair again"
            )


def _format_toml(value: object) -> str:
    return json.dumps(value)


def is_volume_replaced(
    config: ArrayConfig, pair: PairConfig, current: PairParameters, stored_pairs: Mapping[str, StoredPair]
) -> bool:
    """Return True if the pair's backing store is not the one that the pair was created with, judging by volume ID.

    Raises UserError if the backing store belongs to another pair. Also raises UserError if the size has changed, unless
    this is the original backing store and it has grown.
    """
    stored = stored_pairs.get(pair.name)
    if stored is None:
        return False
    number, volume = next((n, each) for n, each in enumerate(config.volumes) if each.name == pair.volume)
    where = f"{config.source}: " + (volume.remote_url or f"volumes[{number}].file = {_format_toml(volume.file)}")
    grown = current.size_bytes > stored.parameters.size_bytes and current.volume == stored.parameters.volume
    if current.size_bytes != stored.parameters.size_bytes and not grown:
        raise UserError(
            f"{where} has {current.size_bytes} bytes, but pair {pair.name} was created with"
            f" {stored.parameters.size_bytes}; restore the complete original file"
        )
    if stored.parameters.volume in ("", current.volume):
        return False
    for name, other in stored_pairs.items():
        if other.parameters.volume == current.volume:
            raise UserError(
                f"{where} is the replica of pair {name}, not of {pair.name}; check whether two files were swapped, and"
                " give each volume its original file"
            )
    return True


def check_sizes(config: ArrayConfig, sizes: Mapping[str, int]) -> None:
    """Raise UserError if a paired volume or a consistency group is too large. ``sizes`` maps volume names to bytes."""
    for group in sorted({pair.group for pair in config.pairs}):
        volumes = [pair.volume for pair in config.pairs if pair.group == group]
        for volume in volumes:
            if sizes[volume] > MAX_PAIRED_BYTES:
                raise UserError(
                    f"{config.source}: volume {volume} has {sizes[volume]} bytes; the limit for a paired volume is"
                    f" {MAX_PAIRED_BYTES}"
                )
        size = sum(sizes[volume] for volume in volumes)
        if size > MAX_GROUP_BYTES:
            raise UserError(
                f"{config.source}: the volumes of group {group} have {size} bytes together; the limit is"
                f" {MAX_GROUP_BYTES}"
            )


def first_new_region(stored: StoredPair | None, current: PairParameters, *, p_vol: bool) -> int | None:
    """Return the first bitmap region to mark dirty because the volume has grown, or None if it has not grown.

    On the P-VOL, all added regions become dirty. On an S-VOL none must, because dirty bits there mean that it has
    writes that the P-VOL lacks. For an S-VOL the result is therefore a region past the end of the volume.
    """
    if stored is None or current.size_bytes <= stored.parameters.size_bytes:
        return None
    return (stored.parameters.size_bytes if p_vol else current.size_bytes + REGION_BYTES) // REGION_BYTES
