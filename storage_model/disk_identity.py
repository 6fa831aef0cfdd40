"""The identity that a disk had at another target: the INQUIRY fields from which hosts build its names.

A volume stores the encoded identity *as* its WWID, in place of the usual random string. The identity therefore needs
no record of its own. It reaches the peer in the pair's epochs, and it ends with the WWID, so that no old name of the
disk ever leads to an export, a former replica or restored data.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
from dataclasses import dataclass

from storage_model.errors import UserError
from storage_model.standards import scsi_pages as pages
from storage_model.standards.scsi_pages import Designator, DesignatorType, VpdPage

MIGRATED_PREFIX = "disk."
MIGRATED_REVISION = "PVOL"
"""The product revision of a disk with that prefix. No device name contains it, and ``multipath.conf`` can match it."""
_NAA_PREFIX = "naa."
"""The start of an identity that is only an NAA designator."""
_MAX_ENCODED_LENGTH = 768
_MAX_WWID_LENGTH = 127  # the limit of multipath-tools
_MODEL_BYTES = 24
_UDEV_CHARACTERS = "A-Za-z0-9#+.:=@_-"
_WWID_ORDER = ("36", "35", "32", "2", "8", "1", "3", "0", "S")
"""The starts of a disk's names, in the order in which the udev rules of sg3_utils prefer them as its WWID."""


@dataclass(frozen=True, slots=True)
class DiskIdentity:
    """The vendor and product (``model``, b"" for pairvol's), the body of VPD page 80h, and the LU's designators."""

    model: bytes
    serial: bytes
    designators: tuple[Designator, ...]

    def encode(self) -> str:
        """Return the text that a volume stores as its WWID."""
        if not self.model:
            return _NAA_PREFIX + self.designators[0].value.hex()
        serial = pages.vpd_page(VpdPage.UNIT_SERIAL_NUMBER, self.serial)
        designators = pages.vpd_page(VpdPage.DEVICE_IDENTIFICATION, b"".join(map(Designator.encode, self.designators)))
        return MIGRATED_PREFIX + urlsafe_b64encode(self.model + serial + designators).decode()

    @classmethod
    def decode(cls, text: str) -> DiskIdentity | None:
        """Return the identity in a stored WWID, or None if it has none."""
        with suppress(ValueError):
            if text.startswith(_NAA_PREFIX):
                naa = bytes.fromhex(text.removeprefix(_NAA_PREFIX))
                return cls(b"", text.encode(), (Designator(DesignatorType.NAA, naa),))
            if text.startswith(MIGRATED_PREFIX):
                data = urlsafe_b64decode(text.removeprefix(MIGRATED_PREFIX))
                serial, designators = pages.split_vpd_pages(data[_MODEL_BYTES:])
                return cls(data[:_MODEL_BYTES], serial[4:], tuple(pages.decode_designators(designators)))
        return None

    @property
    def linux_wwid(self) -> str:
        """The WWID as ``multipath -ll`` shows it, or "" if the disk has no identifier."""
        model = f"{_format_text(self.model[:8])}_{_format_text(self.model[8:])}_"
        names = [f"S{model}{serial}"] if (serial := _format_text(self.serial)) else []
        for designator in self.designators:
            start = model if designator.designator_type == DesignatorType.VENDOR_SPECIFIC else ""
            value = _format_text(designator.value) if designator.is_text else designator.value.hex()
            if value:
                names.append(f"{designator.designator_type:x}{start}{value}")

        return next((name for start in _WWID_ORDER for name in names if name.startswith(start)), "")

    @property
    def is_usable(self) -> bool:
        """True if the disk has a WWID, and is within the limits of multipath and of the stored form."""
        return 0 < len(self.linux_wwid) <= _MAX_WWID_LENGTH and len(self.encode()) <= _MAX_ENCODED_LENGTH


def _format_text(field: bytes) -> str:
    """Return a text field as udev puts it into a name. The result needs no quotes in a shell."""
    words = field.partition(b"\0")[0].decode("ascii", "replace").split()
    return re.sub(f"[^{_UDEV_CHARACTERS}]", "_", "_".join(words))


def parse_wwid(text: str) -> DiskIdentity:
    """Return an identity for which multipath shows the WWID ``text``. Raises UserError."""
    wwid = "_".join(text.split())  # old versions of udev keep the spaces
    identity = _invert_wwid(wwid)
    if identity is None or identity.linux_wwid != wwid or not identity.is_usable:
        raise UserError(
            f"--wwid {text!r} is not the WWID of a SCSI disk",
            fix="copy it from multipath -ll, where it starts with 3, 2, 1, 8, 0 or S, or use --identity",
        )
    return identity


def _invert_wwid(wwid: str) -> DiskIdentity | None:
    """Return the INQUIRY fields from which a Linux host would derive ``wwid``.

    The first character of ``wwid`` selects its form: the type of a designator in VPD page 83h, or S for the serial
    number. Returns None if no form matches.
    """
    rest = wwid[1:]
    model = pages.ascii_field("PAIRVOL VIRTUAL DISK", _MODEL_BYTES)
    serial = rest.encode("ascii", "replace")

    if re.fullmatch("3(6[0-9a-f]{31}|[235][0-9a-f]{15})", wwid):
        return DiskIdentity.decode(_NAA_PREFIX + rest)
    if re.fullmatch("2([0-9a-f]{8}){2,4}", wwid):
        return DiskIdentity(model, serial, (Designator(DesignatorType.EUI_64, bytes.fromhex(rest)),))
    if re.fullmatch(r"8(iqn|eui|naa)\.[!-~]+", wwid):
        return DiskIdentity(model, serial, (Designator(DesignatorType.SCSI_NAME_STRING, pages.name_string(rest)),))

    # A T10 vendor ID starts with a vendor of 8 bytes. udev has replaced the padding of a shorter one by an underscore.
    if parts := re.fullmatch(b"1(?:([^_]{1,7})_|(.{8}))(.+)", wwid.encode("ascii", "replace")):
        t10 = (parts[1] or parts[2]).ljust(8) + parts[3]
        return DiskIdentity(model, serial, (Designator(DesignatorType.T10_VENDOR_ID, t10),))

    # The forms 0 (vendor specific) and S are VENDOR_PRODUCT_ID. The parts may contain underscores themselves, but a
    # wrong split is harmless, because the host joins them into the same WWID.
    if wwid.startswith(("0", "S")) and (parts := re.fullmatch(b"(.{1,8}?)_(.{1,16}?)_(.+)", serial)):
        designators = (Designator(DesignatorType.VENDOR_SPECIFIC, parts[3]),) if wwid[0] == "0" else ()
        return DiskIdentity(parts[1].ljust(8) + parts[2].ljust(16), parts[3], designators)
    return None
