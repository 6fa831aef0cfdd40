"""The data of the bar chart of IOPS, and its text alternative. ``plots.py`` draws it."""

from collections.abc import Mapping
from enum import StrEnum


class Contender(StrEnum):
    """The label of a bar."""

    PAIRVOL = "pairvol"
    QEMU = "QEMU, replicated"
    TGT = "tgt, unreplicated"


type Groups = Mapping[str, Mapping[Contender, float]]
"""The IOPS of each contender, by the title of the load."""


def format_figure(figure: float) -> str:
    """Return ``figure`` as a whole number with at most three significant digits."""
    return f"{float(f'{figure:.3g}'):,.0f}"


def describe(groups: Groups) -> str:
    """Return the chart's figures as its text alternative, with one line for each group."""
    lines = (
        f"{title}: {'; '.join(f'{name} {format_figure(iops)}' for name, iops in bars.items())}."
        for title, bars in groups.items()
    )
    return "\n".join(("Bar chart of IOPS.", *lines))
