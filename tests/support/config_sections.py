"""The builder of array configuration files (TOML)."""

import json
from collections.abc import Mapping
from dataclasses import dataclass


def section(header: str, **keys: object) -> str:
    """Return one TOML table, such as ``section("[[volumes]]", name="data", lun=0)``.

    Values are strings, paths, numbers, booleans or lists of them. A key whose value is None is omitted.
    """
    lines = (f"{key} = {json.dumps(value, default=str)}\n" for key, value in keys.items() if value is not None)
    return f"{header}\n{''.join(lines)}"


@dataclass(frozen=True)
class PairSpec:
    """A volume at each of two sites and the pair between them. The volumes and the pair are all called ``name``."""

    name: str
    size: str = "4MiB"
    fence: str = "never"
    quorum: bool = False
    copy_rate: str = "unlimited"
    group: str = ""
    active_active: bool = False
    leased: bool = False
    """Whether an active/active pair serves reads under a lease instead of confirming them with the peer."""
    backends: Mapping[str, Mapping[str, object]] | None = None
    """By site: the keys that replace ``size`` and ``file`` in the volume's section, such as ``rbd``."""
    is_paired: bool = True
    """False for a volume that has no pair."""

    @property
    def file_name(self) -> str:
        """The name of the backing file in the state directory."""
        return f"{self.name}.vol"

    def sections(self, site: str, lun: int) -> str:
        """Return the ``[[volumes]]`` and ``[[pairs]]`` sections for the array at ``site``."""
        backend = (self.backends or {}).get(site, {"size": self.size, "file": self.file_name})
        volume = section("[[volumes]]", name=self.name, lun=lun, **backend, quorum=self.quorum)
        pair = section(
            "[[pairs]]",
            name=self.name,
            volume=self.name,
            fence=self.fence,
            copy_rate=self.copy_rate,
            active_active=self.active_active or None,
            reads="lease" if self.active_active and self.leased else None,
            group=self.group or None,
        )
        return volume + pair if self.is_paired else volume
