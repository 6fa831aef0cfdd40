"""The paths of the hosts to each volume with automatic failover, which a stopping array gets from its peer."""

from collections.abc import Collection

from storage_model.formats import Message
from storage_model.nexus import ITNexus
from target.scsi.unit.path_checks import PathChecks

REPORT_HOST_PATHS = "report_host_paths"
"""The call that returns a :class:`HostPathsReport`. It has no arguments."""


class HostPaths(Message, frozen=True, omit_defaults=True):
    """The hosts of one volume at one site, by initiator name."""

    logged_in: frozenset[str] = frozenset()
    checked: frozenset[str] = frozenset()
    """The hosts whose multipath software checks each of their paths to this site."""
    usable: frozenset[str] = frozenset()
    """The hosts that have a path to this site whose latest check has passed."""


class HostPathsReport(Message, frozen=True):
    """The hosts at one site, by pair name."""

    pairs: dict[str, HostPaths]


def summarise_paths(nexuses: Collection[ITNexus], checks: PathChecks, now: float) -> HostPaths:
    """Return the hosts of the ``nexuses`` that use one LU. ``now`` is monotonic."""
    logged_in = frozenset(each.initiator_name for each in nexuses)
    unchecked = {each.initiator_name for each in nexuses if not checks.is_checked(each, now)}
    usable = frozenset(each.initiator_name for each in nexuses if checks.is_usable(each, now))
    return HostPaths(logged_in, logged_in - unchecked, usable)
