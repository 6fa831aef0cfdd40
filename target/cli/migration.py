"""The option ``--identity`` of ``volume add``, which takes a disk's names and geometry from a device profile. [IO]"""

import os

from storage_model.disk_identity import DiskIdentity
from storage_model.errors import UserError
from storage_model.standards.scsi_pages import DesignatorType, VpdPage
from target.emulator.device_profiles.files import load_device_profile


def read_identity_options(path: str, file: str | None) -> dict[str, object]:
    """Return the fields of ``VolumeAddRequest`` that follow from the profile in ``path``.

    Raises UserError, also if ``file`` does not have the size of the captured disk.
    """
    profile = load_device_profile(os.path.abspath(path), "--identity")
    if not (profile.keep_identifiers and profile.inquiry):
        raise UserError(
            f"--identity {path} lacks the disk's real identifiers",
            fix="write it with pairvol capture --keep-identifiers",
        )

    # A logical unit group belongs to the old target's ALUA configuration, and is the same for all of its disks.
    designators = (each for each in profile.designators if each.designator_type != DesignatorType.LOGICAL_UNIT_GROUP)
    serial = profile.vpd.get(VpdPage.UNIT_SERIAL_NUMBER, b"")
    vendor_and_product = profile.inquiry[8:32]
    identity = DiskIdentity(vendor_and_product, serial, tuple(designators))
    options: dict[str, object] = {"identity": identity.encode()}

    if profile.capacity:
        block = profile.volume_fields["block_length"]
        physical = profile.volume_fields["physical_block_length"]
        options |= {"block": block, "physical": physical if physical > block else None}
        if file is not None:
            last_lba = int.from_bytes(profile.capacity[:8])
            _check_size(file, block * (last_lba + 1), path)
    return options


def _check_size(file: str, captured_bytes: int, profile: str) -> None:
    try:
        with open(os.open(file, os.O_RDONLY | os.O_NONBLOCK), "rb") as store:
            size_bytes = store.seek(0, os.SEEK_END)
    except OSError:  # the array reports that, unless only this user lacks access
        return

    if size_bytes != captured_bytes:
        raise UserError(
            f"{file} has {size_bytes} bytes, but the disk in {profile} had {captured_bytes}",
            fix="give that disk's file; if this is the right one, add its size after the volume's name",
        )
