"""The health report for a single pair, for tests that have a pair's status but no array."""

from initiator_shim.pairctl.health_view import format_health
from storage_model.health.evaluate import evaluate_health
from storage_model.health.facts import LinkFacts, Service, SiteFacts, VolumeFacts
from storage_model.health.report import Health
from storage_model.pair.states import PairRole
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag


def health_of(status: PairStatus) -> Health:
    """Return the health of an array whose only pair has ``status``, and which has no report from its peer."""
    service = Service.REFUSED if status.host_service is HostService.NONE else Service[status.host_service.name]
    if status.role is PairRole.S_VOL and not status.is_stretched and service is not Service.READ_WRITE:
        service = Service.STANDBY
    site = SiteFacts(
        f"array {status.serial}",
        status.serial,
        (VolumeFacts(status.volume_name, 0, status.size_bytes, status.pair_name, service),),
        LinkFacts(f"array {status.peer_serial}", status.peer_serial, StatusFlag.LINK_UP in status.flags),
        isolation="a write to the state directory failed" if status.is_isolated else "",
    )
    return evaluate_health(site, None, {status.pair_name: status}, 0.0)


def health_text(status: PairStatus) -> str:
    """Return the output of ``pairctl health`` for :func:`health_of`."""
    return "\n".join(format_health(health_of(status)))


def suggested_commands(status: PairStatus) -> list[str]:
    """Return the distinct commands that :func:`health_of` suggests, in order."""
    return list(dict.fromkeys(fix.command for finding in health_of(status).findings for fix in finding.fixes))
