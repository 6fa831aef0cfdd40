"""A bar chart of IOPS as SVG. It has no background, and its colours are readable on white and on black."""

from collections.abc import Iterable, Mapping
from enum import StrEnum

WIDTH = 720
_BARS_LEFT = 160
_LONGEST_BAR = 490
_TITLE_HEIGHT = 22
_BAR_PITCH = 18
_BAR_HEIGHT = 14
_GROUP_GAP = 12
_TEXT_COLOUR = "#737b85"
PAIRVOL_COLOUR = "#2f81f7"


class Contender(StrEnum):
    """The label of a bar."""

    PAIRVOL = "pairvol"
    QEMU = "QEMU, replicated"
    TGT = "tgt, unreplicated"


_COLOURS = {Contender.PAIRVOL: PAIRVOL_COLOUR, Contender.QEMU: "#d4820a", Contender.TGT: "#8c959f"}
Groups = Mapping[str, Mapping[Contender, float]]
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


def draw(groups: Groups) -> str:
    """Return the SVG document. Each group has its own scale, because the loads differ by orders of magnitude."""
    elements = []
    top = 0
    for title, bars in groups.items():
        elements.append(f'<text x="0" y="{top + 15}" font-size="15" font-weight="bold">{title}</text>')
        top += _TITLE_HEIGHT
        for name, iops in bars.items():
            length = max(1, round(_LONGEST_BAR * iops / max(bars.values())))
            baseline = top + _BAR_HEIGHT - 2
            elements += [
                f'<text x="{_BARS_LEFT - 8}" y="{baseline}" text-anchor="end">{name}</text>',
                f'<rect x="{_BARS_LEFT}" y="{top}" width="{length}" height="{_BAR_HEIGHT}" fill="{_COLOURS[name]}"/>',
                f'<text x="{_BARS_LEFT + length + 6}" y="{baseline}">{format_figure(iops)}</text>',
            ]
            top += _BAR_PITCH
        top += _GROUP_GAP
    return wrap_in_document(elements, top - _GROUP_GAP, describe(groups))


def wrap_in_document(elements: Iterable[str], height: int, description: str) -> str:
    """Return an SVG document with ``elements``, and ``description`` as its text alternative."""
    root = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
        f' role="img" font-family="sans-serif" font-size="14" fill="{_TEXT_COLOUR}">'
    )
    return "\n".join((root, f"<title>{description}</title>", *elements, "</svg>\n"))
