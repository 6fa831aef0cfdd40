"""The replacement of the serial numbers, WWIDs, names and addresses in a device profile.

A new identifier has the length, punctuation and vendor prefix of the old one, because host software depends on them. If
the old one contains the serial number, the new one contains the new serial number. The new digits come from a seed
alone. A hash of the old value would reveal a short serial number to a search.
"""

import re
from dataclasses import replace
from difflib import SequenceMatcher
from hashlib import shake_128

from storage_model.standards.scsi_pages import DesignatorType, VpdPage, name_string
from target.emulator.device_profiles.profile import (
    DeviceProfile,
    ModeData,
    is_bare_identifier,
    split_identification,
    split_ports,
)

ATA_INFORMATION = 0x89
_ADDRESS_LISTS = (0x84, 0x85)  # Software Interface Identification, Management Network Addresses
_KNOWN_VPD_PAGES = {*VpdPage, *_ADDRESS_LISTS, ATA_INFORMATION, 0x87, 0x8A, 0x8D, 0x90, 0x91, 0x92, *range(0xB3, 0xBA)}
"""The pages that have no identifiers, or have them in places that this module knows."""
_KNOWN_MODE_PAGES = {*range(0x01, 0x0D), 0x18, 0x19, 0x1A, 0x1C, 0x011A, 0x011C, 0x021C, *range(0x010A, 0x090A, 0x100)}
_LOGICAL_UNIT_GROUP = 6
_UUID = 10
_NUMBERS = (DesignatorType.RELATIVE_TARGET_PORT, DesignatorType.TARGET_PORT_GROUP, _LOGICAL_UNIT_GROUP)
_PUNCTUATION = b"\0 -:._,"
_IDENTIFY = slice(56, 568)
"""The ATA IDENTIFY DEVICE data in the body of page 89h."""
_MIN_DISTINCTIVE_SERIAL = 6
_MIN_SHARED_DIGITS = 8
"""The length from which a part of the serial number does not occur in a WWID by chance."""
_MAX_SEARCHED_SERIAL = 128
_NAA_6_PREFIX = re.compile(".{8}0{0,8}")
"""The digits by which drivers and udev rules know a vendor: the NAA, the company ID, one more digit, and zeros."""


def replace_identifiers(profile: DeviceProfile, seed: str) -> DeviceProfile:
    """Return ``profile`` with identifiers that follow from ``seed``, in all standard places."""
    serial = profile.vpd.get(VpdPage.UNIT_SERIAL_NUMBER, b"").strip(_PUNCTUATION)
    identification = profile.vpd.get(VpdPage.DEVICE_IDENTIFICATION, b"")
    new = _Replacer(seed, serial, profile.inquiry[16:32].strip(), identification)
    inquiry = profile.inquiry
    if len(serial) >= _MIN_DISTINCTIVE_SERIAL:
        inquiry = inquiry.replace(serial, new.text(serial))
    return replace(profile, inquiry=inquiry, vpd={code: new.page(code, body) for code, body in profile.vpd.items()})


def anonymize(profile: DeviceProfile) -> DeviceProfile:
    """Replace the identifiers, and remove addresses and all data of unknown meaning, which may contain more."""
    profile = replace_identifiers(profile, "")
    vpd = {code: b"" if code in _ADDRESS_LISTS else profile.vpd[code] for code in profile.vpd.keys() & _KNOWN_VPD_PAGES}
    vpd[VpdPage.SUPPORTED_PAGES] = bytes(sorted(profile.vpd_codes & _KNOWN_VPD_PAGES))
    data = profile.inquiry
    # Bytes 36 to 55, and those after the version descriptors, are vendor specific or reserved.
    inquiry = (data[:36] + bytes(len(data[36:56])) + data[56:74]).ljust(len(data), b"\0")
    return replace(
        profile, inquiry=inquiry, vpd=vpd, mode=_keep_known(profile.mode), changeable=_keep_known(profile.changeable)
    )


def _keep_known(data: ModeData | None) -> ModeData | None:
    if data is None:
        return None
    pages = {code: page for code, page in data.pages.items() if code in _KNOWN_MODE_PAGES or not page[2:]}
    return replace(data, pages=pages)


def _get_prefix_mask(kind: int, value: bytes) -> str:
    """Return the hexadecimal mask of the bits that name the vendor in a binary designator."""
    if kind == DesignatorType.EUI_64:
        return "0000000000000000ffffff" if len(value) == 16 else "ffffff"
    if kind != DesignatorType.NAA or not value:
        return ""
    if value[0] >> 4 == 6 and (prefix := _NAA_6_PREFIX.match(value.hex())):
        return ("f" * prefix.end()).ljust(16, "0")
    return {2: "f000ffffff", 5: "fffffff0"}.get(value[0] >> 4, "f0")


def _locate_digits(serial: bytes, value: bytes) -> dict[int, int]:
    """Map the position of each hexadecimal digit of ``value`` that comes from ``serial`` to its position there."""
    positions = [each.start() for each in re.finditer(rb"[0-9A-Fa-f]", serial[:_MAX_SEARCHED_SERIAL])]
    digits = bytes(serial[at] for at in positions).decode().lower()
    start, serial_start, size = SequenceMatcher(None, value.hex(), digits, autojunk=False).find_longest_match()
    is_whole = size == len(digits) >= _MIN_DISTINCTIVE_SERIAL
    if not is_whole and (size < _MIN_SHARED_DIGITS or len(set(digits[serial_start:][:size])) < 3):
        return {}
    return {start + each: positions[serial_start + each] for each in range(size)}


class _Replacer:
    """A source of new identifiers. Equal identifiers get equal replacements, so that the pages stay consistent."""

    def __init__(self, seed: str, serial: bytes, product: bytes, identification: bytes) -> None:
        self._seed = seed
        self._serial = serial
        self._product = product
        self._numbers: dict[bytes, int] = {}
        self._new_serial = self._make_serial(identification)

    def page(self, code: int, body: bytes) -> bytes:
        """Return the ``body`` of the VPD page ``code`` with new identifiers, if it is known to have any."""
        if code == VpdPage.UNIT_SERIAL_NUMBER:
            return body.replace(self._serial, self.text(self._serial))

        if code == VpdPage.DEVICE_IDENTIFICATION:
            descriptors, rest = split_identification(body)
            if is_bare_identifier(body):
                return self._designator(DesignatorType.NAA, body)
            if len(rest) > 4:  # the last descriptor is cut off; replace its value, but keep its header and size
                rest = rest[:4] + self._descriptors([rest])[4:].ljust(len(rest), b"\0")[: len(rest) - 4]
            return self._descriptors(descriptors) + rest

        if code == VpdPage.SCSI_PORTS:
            # Each port keeps its first 4 bytes. The 6 zero bytes after them state that it has no initiator TransportID.
            ports = ((start, self._descriptors(designators)) for start, designators in split_ports(body))
            return b"".join(start + bytes(6) + len(names).to_bytes(2) + names for start, names in ports)

        if code == VpdPage.LOGICAL_BLOCK_PROVISIONING and any(body[8:]):
            # The designation descriptor of the provisioning group starts at byte 4, and has its length in byte 7.
            return body[:4] + self._descriptors([body[4 : 8 + body[7]]]).ljust(len(body) - 4, b"\0")
        if code == ATA_INFORMATION:
            return (body[: _IDENTIFY.start] + self._identify_data(body[_IDENTIFY]))[: len(body)]
        return body

    def text(self, old: bytes) -> bytes:
        return self._new_serial if old == self._serial else self._random_text(old)

    def _make_serial(self, identification: bytes) -> bytes:
        """Return a new serial number, with the digits that the old one shares with the vendor prefix of a WWID."""
        if not self._serial:
            return b""

        serial = bytearray(self._random_text(self._serial))
        values = [(each[1] & 0x0F, each[4:]) for each in split_identification(identification)[0]]
        for kind, value in [(DesignatorType.NAA, identification)] if is_bare_identifier(identification) else values:
            is_embedded_as_text = self._serial in value  # then its digits match the prefix only by chance
            mask = "" if is_embedded_as_text else _get_prefix_mask(kind, value)
            for position, serial_position in _locate_digits(self._serial, value).items() if mask else ():
                if mask[position : position + 1] == "f":
                    serial[serial_position] = self._serial[serial_position]
        return bytes(serial)

    def _embed_serial(self, old: bytes, new: bytes) -> bytes:
        """Put the new serial number into the designator ``new``, in the place and form that ``old`` has the old one."""
        if len(self._serial) >= _MIN_DISTINCTIVE_SERIAL and (start := old.rfind(self._serial)) >= 0:
            return new[:start] + self._new_serial + new[start + len(self._serial) :]
        digits = list(new.hex())
        for position, serial_position in _locate_digits(self._serial, old).items():
            digits[position] = chr(self._new_serial[serial_position])
        return bytes.fromhex("".join(digits))

    def _random_text(self, old: bytes) -> bytes:
        digits = b"0123456789" if old.isdigit() else b"0123456789ABCDEF" if old.isupper() else b"0123456789abcdef"
        pairs = zip(old, self._random(old), strict=True)
        return bytes(byte if byte in _PUNCTUATION else digits[random % len(digits)] for byte, random in pairs)

    def _random(self, old: bytes) -> bytes:
        return shake_128(f"{self._seed} {self._numbers.setdefault(old, len(self._numbers))}".encode()).digest(len(old))

    def _binary(self, old: bytes, kept: str) -> bytes:
        """Replace the bits of ``old`` that are not in the hexadecimal mask ``kept``."""
        triples = zip(old, self._random(old), bytes.fromhex(kept).ljust(len(old), b"\0"), strict=False)
        return bytes(byte & mask | random & ~mask for byte, random, mask in triples)

    def _descriptors(self, descriptors: list[bytes]) -> bytes:
        values = [self._designator(each[1] & 0x0F, each[4:], is_binary=each[0] & 0x0F == 1) for each in descriptors]
        return b"".join(old[:3] + bytes((len(new),)) + new for old, new in zip(descriptors, values, strict=True))

    def _designator(self, kind: int, old: bytes, *, is_binary: bool = True) -> bytes:
        """Return a new value for one designator of type ``kind``, in the format of the ``old`` one (SPC-4 7.8.6).

        Port and group numbers and all-zero values identify no disk, so they are kept.
        """
        if kind in _NUMBERS or not any(old):
            return old
        if kind in (DesignatorType.NAA, DesignatorType.EUI_64) and is_binary:
            return self._embed_serial(old, self._binary(old, _get_prefix_mask(kind, old)))
        if kind == DesignatorType.SCSI_NAME_STRING:
            return self._name(old)
        if kind == DesignatorType.T10_VENDOR_ID:
            return self._t10_vendor_id(old)
        if kind == _UUID:
            return self._binary(old, "ffff 000000000000 f000 c0")  # the type, version and variant

        # The other types have no structure, but may contain the serial number.
        if is_binary:
            return self._embed_serial(old, self._random(old))
        if len(self._serial) >= _MIN_DISTINCTIVE_SERIAL and self._serial in old:
            return b"".join(map(self.text, old.partition(self._serial)))
        return self.text(old)

    def _t10_vendor_id(self, old: bytes) -> bytes:
        """Replace all but the 8 bytes of the vendor, and a product name after them that lacks the serial number."""
        # [:-1] requires text after the product name, so that some part of the designator is always replaced.
        has_product = old[8:].rstrip(_PUNCTUATION)[:-1].startswith(self._product)
        is_serial_in_product = self._serial and self._serial in self._product
        start = 8 + len(self._product) if has_product and not is_serial_in_product else 8
        parts = old[start:].partition(self._serial) if self._serial else (old[start:],)
        return old[:start] + b"".join(map(self.text, parts))

    def _name(self, old: bytes) -> bytes:
        if name := re.match(rb"(naa\.|eui\.)((?:[0-9A-Fa-f]{16})+)(,[tL],0x)?", old):
            new = self._designator(
                DesignatorType.NAA if name[1] == b"naa." else DesignatorType.EUI_64, bytes.fromhex(name[2].decode())
            )
            return name[1] + new.hex().upper().encode() + (name[3] or b"") + self.text(old[name.end() :])
        if old.startswith(b"iqn."):
            suffix = b""
            if found := re.search(rb"(,[tL],0x)([0-9A-Fa-f]{1,16})", old):  # a portal group tag, or an LU's identifier
                suffix = found[0] if found[1] == b",t,0x" else found[1] + self.text(found[2])
            return name_string(f"iqn.2026-11.com.example:{self._random(old)[:8].hex()}{suffix.decode()}")
        return self.text(old)

    def _identify_data(self, old: bytes) -> bytes:
        """Replace the identifiers in ATA IDENTIFY DEVICE data, which consists of little-endian words (ACS-3 7.12.7)."""
        data = bytearray(old.ljust(512, b"\0"))
        data[20:40] = self.text(bytes(data[20:40]))  # the serial number
        if any(data[216:224]):
            data[216:224] = self._binary(bytes(data[216:224]), "fffff0ff")  # the world wide name

        # Clear the extension of that name, the vendor-specific words and the medium's serial number.
        data[224:232] = bytes(8)
        data[258:320] = bytes(62)
        data[352:412] = bytes(60)
        data[511] = -sum(data[:511]) & 0xFF  # the checksum
        return bytes(data)
