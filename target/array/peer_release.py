"""Checks of settings against the release that the peer last announced."""

from collections.abc import Iterable

from storage_model.disk_identity import MIGRATED_PREFIX
from storage_model.errors import UserError
from storage_model.protocol.hello_frames import AUTO_FAILOVER_VERSION, DISK_IDENTITY_VERSION
from storage_model.release import Release
from target.catalog.tuning import DEFAULT, Tuning
from target.configuration.pairs import PairConfig


def check_supports_auto_failover(peer: str, release: Release | None, subject: str, alternative: str) -> None:
    """Raise UserError if the site ``peer`` last ran a ``release`` with which ``subject`` cannot have that setting."""
    if release is not None and release.newest_protocol < AUTO_FAILOVER_VERSION:
        raise UserError(
            f"{subject} cannot have automatic failover yet, because {peer} last ran {release}",
            fix=f"upgrade {peer} first, or {alternative}",
        )


def check_supports_wwid(peer: str, protocol: int, volume: str, wwid: str) -> None:
    """Raise UserError if the site ``peer``, with its newest link ``protocol``, would misread a stored ``wwid``."""
    if wwid.startswith(MIGRATED_PREFIX) and protocol < DISK_IDENTITY_VERSION:
        raise UserError(
            f"volume {volume} has the identity of a migrated disk, which the version at {peer} does not support",
            fix=f"upgrade {peer} first",
        )


def check_supports_tuning(peer: str, protocol: int, volume: str, tuning: Tuning) -> None:
    """Raise UserError if the site ``peer``, with its newest link ``protocol``, lacks a setting of ``tuning``."""
    if option := tuning.find_unsupported(protocol):
        raise UserError(
            f"the version at {peer} does not support the {option} of volume {volume}",
            fix=f"upgrade {peer} first, or give the volume {option} {DEFAULT}",
        )


def check_supports_pairs(peer: str, release: Release | None, pairs: Iterable[PairConfig]) -> None:
    """Raise UserError if the site ``peer`` last ran a ``release`` that lacks a setting of ``pairs``."""
    for pair in pairs:
        if pair.settings.has_auto_failover:
            check_supports_auto_failover(peer, release, f"pair {pair.name}", "omit the key auto_failover")
