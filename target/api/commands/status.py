"""The declarations of ``health`` and ``status``."""

from storage_model.formats import Request
from target.api.array_report import ArrayReport
from target.api.command import CommandSpec
from target.api.health_report import Health
from target.api.progress import Progress


class HealthRequest(Request, frozen=True):
    """``name`` selects a volume or a group, and ``single`` the volume instead of the group of that name."""

    name: str | None = None
    single: bool = False


class StatusRequest(HealthRequest, frozen=True):
    verbose: bool = False
    progress: bool = False
    """True to get the progress without the other details of ``verbose``."""


class Status(Health, frozen=True):
    """The health, and the details that were requested."""

    progress: tuple[Progress, ...] = ()
    """The running copy, verify or restore of each pair that has one."""
    array: ArrayReport | None = None
    pair_details: tuple[str, ...] = ()
    """Lines with the owner, the arbiter, the rate limit and the last verify of each pair."""
    peer_array: ArrayReport | None = None
    """The peer's counterpart of ``array``, without its health. None if the peer does not respond."""


HEALTH = CommandSpec("health", HealthRequest, Health, is_read_only=True)
STATUS = CommandSpec("status", StatusRequest, Status, is_read_only=True)
