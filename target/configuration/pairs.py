"""The ``[[pairs]]`` sections, which list the volumes that are replicated to the peer."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Annotated

from msgspec import field

from storage_model.errors import UserError
from storage_model.pair.agreement import MAX_GROUP_PAIRS
from storage_model.pair.record import PairSettings
from storage_model.pair.states import FenceLevel
from target.catalog.groups import Member
from target.catalog.settings import Mode, VolumeSettings
from target.configuration.schema import (
    ALWAYS_SHOWN,
    COPY_RATE,
    Converted,
    Document,
    RecordedAs,
    Table,
    check_unique,
    one_of,
)
from target.configuration.volumes import NAME, VolumeConfig


def _parse_fence(text: str, where: str) -> FenceLevel:
    if text.upper() not in FenceLevel.__members__:
        raise UserError(f"{where} = {text!r} must be never, data or status")
    return FenceLevel[text.upper()]


_READS = one_of({"confirmed": False, "lease": True})


class PairConfig(Table, frozen=True, kw_only=True):
    """One pair. A reload changes all keys but ``name``, ``volume`` and ``active_active`` while it is mirroring."""

    name: Annotated[str, NAME]
    """The pair's name, the same at both arrays."""
    volume: str
    """The name of the local volume."""
    group: Annotated[str, NAME]
    """The [consistency group](replication.md#consistency-groups). Default: same as `name`."""
    fence: Annotated[FenceLevel, Converted(_parse_fence, lambda level: level.name.lower())] = FenceLevel.NEVER
    """The [fence level](replication.md#fence-levels), which decides whether a write fails if it cannot be replicated:
    `"never"`, `"status"` or `"data"`. It does not fence hosts."""
    copy_rate: Annotated[int | None, COPY_RATE] = None
    """The limit for this pair's copies, as a size per second, or `"unlimited"`. Default: the array's limit."""
    is_active_active: Annotated[bool, ALWAYS_SHOWN, RecordedAs("active_active")] = field(
        name="active_active", default=False
    )
    """Whether the pair is [active/active](replication.md#activeactive-volumes). It must be the same for all pairs of a
    group, and requires fence level `"never"`."""
    uses_read_lease: Annotated[bool, _READS] = field(name="reads", default=False)
    """The [read mode](replication.md#read-modes) of a pair with automatic failover: `"confirmed"` or `"lease"`."""
    has_auto_failover: bool = field(name="auto_failover", default=False)
    """Whether an active/passive pair fails over automatically, as an active/active pair always does. It requires fence
    level `"never"`, and takes effect once all pairs of the group have it."""

    @property
    def needs_arbiter(self) -> bool:
        """True if the pair has automatic failover, in either mode."""
        return self.is_active_active or self.has_auto_failover

    @property
    def settings(self) -> PairSettings:
        return PairSettings(
            self.group, self.fence, self.uses_read_lease, self.has_auto_failover and not self.is_active_active
        )

    @classmethod
    def implicit_values(cls, values: Document, position: int) -> Document:
        return {"group": values.get("name")}

    def check(self) -> None:
        if self.uses_read_lease and not self.needs_arbiter:
            raise UserError(
                f"{self.origin.label('reads')} = 'lease' requires active_active = true or auto_failover = true"
            )
        if self.needs_arbiter and self.fence is not FenceLevel.NEVER:
            key = "active_active" if self.is_active_active else "auto_failover"
            fence = self.fence.name.lower()
            raise UserError(f"{self.origin.label(key)} = true is not possible with fence = {fence!r}", fix="omit fence")


def _get_mode(pair: PairConfig | None) -> Mode:
    if pair is None:
        return Mode.LOCAL
    return Mode.ACTIVE_ACTIVE if pair.is_active_active else Mode.ACTIVE_PASSIVE


def describe_settings(volume: VolumeConfig, pair: PairConfig | None, size_bytes: int) -> VolumeSettings:
    """Return the settings of a configured volume, which may be hand-written. ``derivation.py`` has the inverse."""
    settings = VolumeSettings(
        lun=volume.lun,
        size_bytes=size_bytes,
        block=volume.block_length,
        physical=volume.physical_block_length,
        is_thin=volume.is_thin,
        is_quorum=volume.quorum,
        mode=_get_mode(pair),
        group=volume.group or "",
        tuning=volume.tuning,
    )
    return settings if pair is None else settings.with_pair(pair.settings)


def describe_member(volume: VolumeConfig, pair: PairConfig | None) -> Member:
    """Return the mode and the group of a volume, which has ``pair``."""
    group = (volume.group or "") if pair is None else pair.group
    pair_name = "" if pair is None else pair.name
    return Member(volume.name, volume.lun, _get_mode(pair), group, pair_name, volume.quorum, volume.size_bytes or 0)


def check_pairs(pairs: Sequence[PairConfig], volumes: Sequence[VolumeConfig]) -> None:
    """Raise UserError if the pairs contradict each other or their volumes."""
    check_unique(pairs, "name")
    by_name = {volume.name: volume for volume in volumes}
    paired: set[str] = set()
    groups: dict[str, list[PairConfig]] = defaultdict(list)

    for pair in pairs:
        where = f"{pair.origin.label('volume')} = {pair.volume!r}"
        if pair.volume not in by_name:
            raise UserError(f"{where} is not one of the volumes", fix="give the name of one of the [[volumes]]")
        if pair.volume in paired:
            raise UserError(f"{where} is in two pairs", fix="remove one of them")
        paired.add(pair.volume)

        if obstacle := by_name[pair.volume].pairing_obstacle:
            raise UserError(f"{where} {obstacle}", fix="remove that setting from the volume, or remove the pair")
        if by_name[pair.volume].group is not None:
            problem = f"{by_name[pair.volume].origin.label('group')} is set, but the volume has a pair"
            raise UserError(problem, fix="move the key to its [[pairs]] section")

        members = groups[pair.group]
        members.append(pair)
        if pair.is_active_active is not members[0].is_active_active:
            raise UserError(
                f"{pair.origin.label('active_active')} must be the same for all pairs of group {pair.group}"
            )
        if len(members) > MAX_GROUP_PAIRS:
            raise UserError(
                f"{pair.origin.label('group')} = {pair.group!r} has more than {MAX_GROUP_PAIRS} pairs",
                fix="move some of them to another group",
            )
