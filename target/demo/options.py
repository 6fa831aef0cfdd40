"""The options of ``pairvol demo``."""

from dataclasses import dataclass

SITE_NAMES = ("berlin", "paris")


@dataclass(frozen=True, slots=True)
class Options:
    first_site: str | None
    """The site whose host sends the first RESERVE, or None if both hosts send it at once."""
    has_shims: bool
    is_verbose: bool
    is_watched: bool
    should_keep: bool
