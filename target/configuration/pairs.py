"""Parsing of ``[[pairs]]``, which lists the volumes that are replicated to the peer."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from msgspec import Struct

from storage_model.errors import UserError
from storage_model.options.sizes import parse_copy_rate
from storage_model.pair.agreement import MAX_GROUP_PAIRS
from storage_model.pair.states import FenceLevel
from target.configuration.table import ConfigTable
from target.configuration.volumes import VolumeConfig, check_name


class PairConfig(Struct, frozen=True, kw_only=True):
    """The configuration of one pair. ``volume`` is the name of the volume that holds the local replica."""

    name: str
    group: str
    volume: str
    fence: FenceLevel
    copy_rate: int | None = None
    """The copy rate limit in bytes per second; 0 for no limit, or None to share the array's limit."""
    is_stretched: bool = False
    """Whether the pair is active/active: hosts read and write at both arrays, and one takes over after a link loss."""
    uses_read_lease: bool = False
    """Whether reads of a stretched pair rely on a lease instead of a confirmation round trip to the peer."""


def parse_pairs(source: str, entries: list[Any], volumes: Mapping[str, VolumeConfig]) -> tuple[PairConfig, ...]:
    """Parse the ``[[pairs]]`` tables of the file ``source``. ``volumes`` is keyed by name. Raises UserError."""
    pairs: dict[str, PairConfig] = {}
    paired: set[str] = set()
    members = Counter[str]()
    for number, entry in enumerate(entries):
        table = ConfigTable(source, f"pairs[{number}]", entry)
        name = check_name(table.take("name", str, required=True), table.key_location("name"))
        group = check_name(table.take("group", str, name), table.key_location("group"))
        volume = table.take("volume", str, required=True)
        fence = table.take("fence", str, "never")
        rate = table.take("copy_rate", str)
        copy_rate = None if rate is None else parse_copy_rate(rate, table.key_location("copy_rate"))
        stretched = table.take("stretched", bool, False)
        reads = table.take("reads", str, "confirmed")
        table.reject_unknown_keys()
        if name in pairs:
            raise UserError(f"{table.key_location('name')} = {name!r} is used twice")
        if volume not in volumes or volume in paired:
            reason = "is in two pairs" if volume in paired else "is not one of the volumes"
            raise UserError(f"{table.key_location('volume')} = {volume!r} {reason}")
        if volumes[volume].memory:
            raise UserError(f"{table.key_location('volume')} = {volume!r} is in memory: a paired volume needs a file")
        if volumes[volume].write_protected or volumes[volume].removable:
            # The peer must be able to write to a replica, and a medium cannot be ejected at only one site.
            kind = "write protected" if volumes[volume].write_protected else "removable"
            raise UserError(f"{table.key_location('volume')} = {volume!r} is {kind}, which a paired volume cannot be")
        if volumes[volume].encrypted:
            raise UserError(
                f"{table.key_location('volume')} = {volume!r} is encrypted, which a paired volume cannot be"
            )
        for key in volumes[volume].inquiry_fields:
            # The arrays do not compare these fields, and multipathd selects the settings of a path by them.
            raise UserError(
                f"{table.key_location('volume')} = {volume!r} sets {key}, but both replicas of a pair must report"
                " pairvol's own",
                fix=f"remove {key} from the volume",
            )
        if fence.upper() not in FenceLevel.__members__:
            raise UserError(f"{table.key_location('fence')} = {fence!r} must be never, data or status")
        if reads not in ("confirmed", "lease"):
            raise UserError(f"{table.key_location('reads')} = {reads!r} must be confirmed or lease")
        if reads == "lease" and not stretched:
            raise UserError(f"{table.key_location('reads')} = 'lease' requires stretched = true")
        if stretched and fence != "never":
            raise UserError(f"{table.key_location('stretched')} = true is not possible with fence = {fence!r}")
        if any(pair.group == group and pair.is_stretched is not stretched for pair in pairs.values()):
            raise UserError(f"{table.key_location('stretched')} must be the same for all pairs of group {group}")
        paired.add(volume)
        pairs[name] = PairConfig(
            name=name,
            group=group,
            volume=volume,
            fence=FenceLevel[fence.upper()],
            copy_rate=copy_rate,
            is_stretched=stretched,
            uses_read_lease=reads == "lease",
        )
        members[group] += 1
        if members[group] > MAX_GROUP_PAIRS:
            raise UserError(f"{table.key_location('group')} = {group!r} has more than {MAX_GROUP_PAIRS} pairs")
    return tuple(pairs.values())
