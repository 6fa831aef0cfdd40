"""The identity and the features of an unpaired volume's logical unit: its own, or those of its device profile."""

from target.configuration.volumes import VolumeConfig
from target.scsi.unit.features import UnitFeatures
from target.scsi.unit.logical_unit import UnitIdentity


def make_identity(config: VolumeConfig, wwid: str, volume_id: str) -> UnitIdentity:
    """Return the identity, whose identifiers follow from ``wwid``. ``volume_id`` is the volume's first WWID."""
    if config.device_profile is not None:
        return config.device_profile.make_identity(config, wwid, volume_id)
    return UnitIdentity(wwid, designators=(), **config.inquiry_fields)


def make_features(config: VolumeConfig) -> UnitFeatures:
    if config.device_profile is not None:
        return config.device_profile.make_features(config)
    return UnitFeatures(max_transfer_bytes=config.max_transfer_bytes)
