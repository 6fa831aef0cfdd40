"""The options of ``pairvol demo``."""

from dataclasses import dataclass
from enum import StrEnum

SITE_NAMES = ("berlin", "paris")


class FailedComponent(StrEnum):
    """The component that fails in part 1. The owner is the host that has won the quorum disk at the start."""

    HEARTBEAT = "heartbeat"
    OWNER = "owner"
    STANDBY = "standby"
    LINK = "link"
    OWNER_ARRAY = "owner-array"
    STANDBY_ARRAY = "standby-array"


@dataclass(frozen=True, slots=True)
class Options:
    failure: FailedComponent
    first_site: str | None
    """The site whose host sends the first RESERVE, or None if both hosts send it at once."""
    has_shims: bool
    has_site_loss: bool
    is_verbose: bool
    is_watched: bool
    should_keep: bool
