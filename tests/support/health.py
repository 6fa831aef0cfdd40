"""A sample pair status and the health report for a single pair, for tests that have no array."""

import re

from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from target.api.advice_binding import list_fixes
from target.api.health_report import Health
from target.api.site_facts import LinkFacts, Service, SiteFacts, VolumeFacts
from target.health.cli.view import present_health, present_status
from target.health.evaluate import evaluate_health
from target.runtime.output.blocks import (
    format_plain,
)

LINKED = StatusFlag.QUORUM | StatusFlag.LINK_UP | StatusFlag.CONFIGURED
P_VOL = PairStatus(
    role=PairRole.P_VOL, state=PairState.PSUS, fence=FenceLevel.DATA, flags=LINKED, copy_percent=100, epoch=4,
    ldev=10, peer_ldev=11, differing_bytes=0, size_bytes=1 << 24, serial="30095", peer_serial="30096",
    owner_serial="", owner=None, pair_name="quorum0", group_name="qgrp", volume_name="quorum",
)  # fmt: skip


def health_of(status: PairStatus) -> Health:
    """Return the health of an array whose only pair has ``status``, and which has no report from its peer."""
    service = Service.REFUSED if status.host_service is HostService.NONE else Service[status.host_service.name]
    if status.role is PairRole.S_VOL and not status.is_active_active and service is not Service.READ_WRITE:
        service = Service.STANDBY
    site = SiteFacts(
        "",
        status.serial,
        (VolumeFacts(status.volume_name, 0, status.size_bytes, status.pair_name, service),),
        LinkFacts("", status.peer_serial, StatusFlag.LINK_UP in status.flags),
        isolation="a write to the state directory failed" if status.is_isolated else "",
    )
    return evaluate_health(site, None, {status.pair_name: status}, 0.0)


def health_text(status: PairStatus) -> str:
    """Return the output of ``pairvol health`` for :func:`health_of`."""
    return "\n".join(format_health(health_of(status)))


def suggested_commands(status: PairStatus) -> list[str]:
    """Return the distinct commands that :func:`health_of` suggests, in order."""
    return list(map(mask_advice_id, list_commands(health_of(status))))


def mask_advice_id(text: str) -> str:
    """Return ``text`` with ID in place of each digest, which depends on the epochs."""
    return re.sub(r"--advice \w+", "--advice ID", text)


def format_health(health: Health) -> list[str]:
    """Return the lines that ``pairvol health`` prints to a pipe."""
    return format_plain(present_health(health))


def format_status(health: Health) -> list[str]:
    """Return the lines that ``pairvol status`` prints to a pipe."""
    return format_plain(present_status(health))


def list_commands(health: Health) -> list[str]:
    """Return the command lines that ``health`` advises, the most urgent first."""
    return list(dict.fromkeys(fix.command for fix in list_fixes(health)))
