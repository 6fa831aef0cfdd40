"""The addition of a device profile to the configuration of the volume whose ``emulate`` key names it. [IO]"""

import os
from dataclasses import replace
from pathlib import Path

from storage_model.errors import UserError
from target.configuration.schema import list_keys, write_value
from target.configuration.volumes import VolumeConfig
from target.emulator.device_profiles.emulation import ProfiledDisk
from target.emulator.device_profiles.files import SHIPPED, load_device_profile


def attach_device_profile(volume: VolumeConfig) -> VolumeConfig:
    """Return ``volume`` with its device profile, if any, and the settings that follow from it. Raises UserError."""
    if (name := volume.emulate) is None:
        return volume

    # A relative path starts at the working directory for an option, and at the configuration file otherwise.
    origin = volume.origin
    if name not in SHIPPED:
        name = os.path.abspath(name if origin.is_option else Path(origin.source).parent / name)
    profile = load_device_profile(name, origin.label("emulate"))

    # The profile's replies determine these settings, so a different value that the user has given cannot apply.
    fields = profile.volume_fields
    for key in list_keys(VolumeConfig).values():
        given = getattr(volume, key.attribute)
        if key.name in origin.given_keys and given != fields.get(key.attribute, given):
            where = str(origin) or f"volume {volume.name}"
            raise UserError(
                f"{where}: {key.name} is {write_value(key, given)}, but device profile {name} has"
                f" {write_value(key, fields[key.attribute])}",
                fix="omit the setting, or edit a copy of the device profile",
            )

    volume = replace(volume, emulate=name, device_profile=ProfiledDisk(profile), **fields)
    volume.check()
    return volume
