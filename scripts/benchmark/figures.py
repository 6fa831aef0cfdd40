"""The results of an experiment."""

from collections.abc import Sequence
from typing import NamedTuple


class Figure(NamedTuple):
    """A measured value. ``remark`` qualifies it, for example if the operation was cut short."""

    value: float
    unit: str = ""
    remark: str = ""

    def __str__(self) -> str:
        value, unit = (self.value / 3600, "h") if self.unit == "s" and self.value >= 3600 else (self.value, self.unit)
        number = f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
        return f"{number} {unit}".strip() + (f" ({self.remark})" if self.remark else "")


type Figures = dict[str, Figure]
"""Figures by description."""


def select_medians(rounds: Sequence[Figures]) -> Figures:
    """Return the figure with the median value for each description. All rounds must have the same descriptions."""
    return {name: sorted(each[name] for each in rounds)[len(rounds) // 2] for name in rounds[0]}
