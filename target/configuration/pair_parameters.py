"""What a pair was made with. Its record keeps it, so that an edited configuration cannot turn it into another pair.

At the other array, and in its hosts, the pair goes on as it was: a quorum volume that is none any more at one site has
two winners, and a volume that is another one passes for the copy.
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
"""A volume with a pair has at most so many bytes: its differential bitmap travels in one frame."""
MAX_GROUP_BYTES = 12 << 40
"""All volumes of a consistency group have at most so many bytes: their bitmaps travel in one frame."""


@dataclass(frozen=True, slots=True)
class PairParameters:
    """What the local half was made with.

    ``volume`` is the lasting identity of its medium, ``volume_name`` its name in the configuration.
    """

    volume: str
    volume_name: str
    size_bytes: int
    block_length: int
    quorum: bool
    group: str
    peer_serial: str

    def encode(self) -> str:
        """One line of JSON: the form in the metadata store."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> "PairParameters":
        """From :meth:`encode`'s form; raises ValueError on anything else."""
        try:
            fields: dict[str, Any] = json.loads(text)
            return cls(**{name: kind(fields[name]) for name, kind in _FIELD_TYPES.items()})
        except (KeyError, TypeError, ValueError, RecursionError) as error:
            raise ValueError(f"not what a pair was made with: {text[:80]!r}: {error!r}") from None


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
    """A pair in the metadata that is not SMPL."""

    state: PairState
    parameters: PairParameters


def check_stored_pairs(config: ArrayConfig, known: Mapping[str, StoredPair]) -> None:
    """Before any file is touched. Raises UserError, one line about the first thing that no longer fits its pair."""
    if config.pairs and config.state_dir is None:
        raise UserError(f"{config.source}: array.state_dir is missing: pairs must survive a restart")
    pairs = {pair.name: (number, pair) for number, pair in enumerate(config.pairs)}
    volumes = {volume.name: (number, volume) for number, volume in enumerate(config.volumes)}
    for name, was in known.items():
        if name not in pairs:
            raise _missing_pair_error(config.source, name, was)
        number, pair = pairs[name]
        _check_pair(config, number, pair, *volumes[pair.volume], was)


def _missing_pair_error(source: str, name: str, was: StoredPair) -> UserError:
    return UserError(
        f"{source}: [[pairs]] has no {name}, but this array has half of it, in {was.state.name}: put the section back"
        f' (name = "{name}", volume = "{was.parameters.volume_name}"); to be rid of the pair: pairctl delete {name}, and'
        " then the section"
    )


def _check_pair(
    config: ArrayConfig, number: int, pair: PairConfig, volume_number: int, volume: VolumeConfig, was: StoredPair
) -> None:
    terms, size = was.parameters, volume.size_bytes or was.parameters.size_bytes
    peer = config.remote_copy.peer_serial if config.remote_copy is not None else ""
    facts = (
        (f"volumes[{volume_number}].quorum", volume.quorum, terms.quorum),
        (f"volumes[{volume_number}].block", volume.block_length, terms.block_length),
        (f"volumes[{volume_number}].size", min(size, terms.size_bytes), terms.size_bytes),  # it may grow
        (f"pairs[{number}].group", pair.group, terms.group),
        ("remote_copy.peer_serial", peer, terms.peer_serial),
    )
    for key, now, then in facts:
        if now != then:
            raise UserError(
                f"{config.source}: {key} = {_format_toml(now)}, but pair {pair.name}, in {was.state.name}, was made with"
                f" {_format_toml(then)}: put that back; to change it: pairctl delete {pair.name}, and create it anew"
            )


def _format_toml(value: object) -> str:
    return json.dumps(value)


def is_volume_replaced(
    config: ArrayConfig, pair: PairConfig, now: PairParameters, known: Mapping[str, StoredPair]
) -> bool:
    """True if the volume's file is another one than the pair was made with, and nobody knows which.

    Raises UserError where it is that of another pair, or has another size, unless it is the same one and has grown.
    """
    was = known.get(pair.name)
    if was is None:
        return False
    number, volume = next((n, each) for n, each in enumerate(config.volumes) if each.name == pair.volume)
    where = f"{config.source}: " + (volume.remote_url or f"volumes[{number}].file = {_format_toml(volume.file)}")
    grown = now.size_bytes > was.parameters.size_bytes and now.volume == was.parameters.volume
    if now.size_bytes != was.parameters.size_bytes and not grown:
        raise UserError(
            f"{where} has {now.size_bytes} bytes, but pair {pair.name} was made with {was.parameters.size_bytes}: put the"
            " whole file back"
        )
    if was.parameters.volume in ("", now.volume):
        return False
    for name, other in known.items():
        if other.parameters.volume == now.volume:
            raise UserError(
                f"{where} is the half of pair {name}, not of {pair.name}: give each its own file back (were two"
                " exchanged?)"
            )
    return True


def check_sizes(config: ArrayConfig, sizes: Mapping[str, int]) -> None:
    """``sizes`` of the volumes by their names, in bytes. Raises UserError where a pair or a group has too much."""
    for group in sorted({pair.group for pair in config.pairs}):
        volumes = [pair.volume for pair in config.pairs if pair.group == group]
        for volume in volumes:
            if sizes[volume] > MAX_PAIRED_BYTES:
                raise UserError(
                    f"{config.source}: volume {volume} has {sizes[volume]} bytes, {MAX_PAIRED_BYTES} are the limit for"
                    " a volume with a pair"
                )
        size = sum(sizes[volume] for volume in volumes)
        if size > MAX_GROUP_BYTES:
            raise UserError(
                f"{config.source}: the volumes of group {group} have {size} bytes together, {MAX_GROUP_BYTES} are the"
                " limit"
            )


def first_new_region(was: StoredPair | None, now: PairParameters, *, p_vol: bool) -> int | None:
    """From where on the halves may differ because the volume has grown; None: it has not.

    Only the P-VOL's array marks what is new, and so for the other one that is nothing: marks at the S-VOL tell of
    writes that the P-VOL lacks.
    """
    if was is None or now.size_bytes <= was.parameters.size_bytes:
        return None
    return (was.parameters.size_bytes if p_vol else now.size_bytes + REGION_BYTES) // REGION_BYTES
