"""Checks of settings against the release that the peer last announced."""

from storage_model.errors import UserError
from target.catalog.tuning import DEFAULT, Tuning


def check_supports_tuning(peer: str, protocol: int, volume: str, tuning: Tuning) -> None:
    """Raise UserError if the site ``peer``, with its newest link ``protocol``, lacks a setting of ``tuning``."""
    if option := tuning.find_unsupported(protocol):
        raise UserError(
            f"the version at {peer} does not support the {option} of volume {volume}",
            fix=f"upgrade {peer} first, or give the volume {option} {DEFAULT}",
        )
