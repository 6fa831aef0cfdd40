"""An SVG diagram of a pair's states, with one column for each state and one arrow for each transition."""

from dataclasses import dataclass
from html import escape

_STATES = ("SMPL", "COPY", "PAIR", "PSUS", "PSUE")
_COLUMN_PIXELS = 150
_ROW_PIXELS = 30
_INK = "#1f2328"


@dataclass(frozen=True)
class Transition:
    """A change of state. ``label`` names the commands, or the event if it ``is_automatic``."""

    before: str
    after: str
    label: str
    is_automatic: bool


def draw_states(transitions: list[Transition]) -> str:
    """Return the image. It has its own background, so that it is legible on a dark page."""
    columns = {state: 50 + index * _COLUMN_PIXELS for index, state in enumerate(_STATES)}
    width = max(columns.values()) + 50
    height = 60 + len(transitions) * _ROW_PIXELS
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
        f' font-family="sans-serif" font-size="13" fill="{_INK}">',
        '<marker id="head" markerWidth="8" markerHeight="8" refX="8" refY="4" orient="auto">'
        '<path d="M0 0L8 4L0 8z"/></marker>',
        '<rect width="100%" height="100%" rx="6" fill="white"/>',
    ]
    for state, x in columns.items():
        lines.append(f'<path d="M{x} 36V{height - 10}" stroke="#d0d7de" stroke-width="2"/>')
        lines.append(f'<text x="{x}" y="26" text-anchor="middle" font-size="15" font-weight="bold">{state}</text>')
    for row, each in enumerate(sorted(transitions, key=lambda each: _STATES.index(each.before))):
        start = columns[each.before]
        end = columns[each.after]
        y = 66 + row * _ROW_PIXELS
        dashes = ' stroke-dasharray="2 3"' if each.is_automatic else ""
        label_x, anchor = (start + 10, "start") if start < end else (start - 10, "end")
        lines.append(f'<circle cx="{start}" cy="{y}" r="4"/>')
        lines.append(f'<path d="M{start} {y}H{end}" stroke="{_INK}"{dashes} marker-end="url(#head)"/>')
        lines.append(f'<text x="{label_x}" y="{y - 6}" text-anchor="{anchor}">{escape(each.label)}</text>')
    return "\n".join([*lines, "</svg>\n"])
