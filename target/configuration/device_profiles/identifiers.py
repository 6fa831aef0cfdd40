"""The replacement of the serial numbers, WWIDs, names and addresses in a device profile.

A new identifier has the length, punctuation and company ID of the old one, because host software depends on them. Its
digits come from a seed alone. A hash of the old value would reveal a short serial number to a search.
"""

import re
from dataclasses import replace
from hashlib import shake_128

from storage_model.standards.scsi_pages import DesignatorType, VpdPage, name_string, split_designators
from target.configuration.device_profiles.profile import DeviceProfile, ModeData, split_ports

ATA_INFORMATION = 0x89
_ADDRESS_LISTS = (0x84, 0x85)  # Software Interface Identification, Management Network Addresses
_KNOWN_VPD_PAGES = {*VpdPage, *_ADDRESS_LISTS, ATA_INFORMATION, 0x87, 0x8A, 0x8D, 0x90, 0x91, 0x92, *range(0xB3, 0xBA)}
"""The pages that have no identifiers, or have them in places that this module knows."""
_KNOWN_MODE_PAGES = {*range(0x01, 0x0D), 0x18, 0x19, 0x1A, 0x1C, 0x011A, 0x011C, 0x021C, *range(0x010A, 0x090A, 0x100)}
_EUI_64 = 2
_LOGICAL_UNIT_GROUP = 6
_UUID = 10
_NUMBERS = (DesignatorType.RELATIVE_TARGET_PORT, DesignatorType.TARGET_PORT_GROUP, _LOGICAL_UNIT_GROUP)
_PUNCTUATION = b"\0 -:._,"
_IDENTIFY = slice(56, 568)
"""The ATA IDENTIFY DEVICE data in the body of page 89h."""
_MIN_DISTINCTIVE_SERIAL = 6


def replace_identifiers(profile: DeviceProfile, seed: str) -> DeviceProfile:
    """Return ``profile`` with identifiers that follow from ``seed``, in all standard places."""
    serial = profile.vpd.get(VpdPage.UNIT_SERIAL_NUMBER, b"").strip(_PUNCTUATION)
    new = _Replacer(seed, serial, product=profile.inquiry[16:32].strip())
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
    inquiry = (data[:36] + bytes(len(data[36:56])) + data[56:74]).ljust(len(data), b"\0")
    return replace(
        profile, inquiry=inquiry, vpd=vpd, mode=_keep_known(profile.mode), changeable=_keep_known(profile.changeable)
    )


def _keep_known(data: ModeData | None) -> ModeData | None:
    if data is None:
        return None
    pages = {code: page for code, page in data.pages.items() if code in _KNOWN_MODE_PAGES or not page[2:]}
    return replace(data, pages=pages)


class _Replacer:
    """A source of new identifiers. Equal identifiers get equal replacements, so that the pages stay consistent."""

    def __init__(self, seed: str, serial: bytes, product: bytes) -> None:
        self._seed = seed
        self._serial = serial
        self._product = product
        self._numbers: dict[bytes, int] = {}

    def page(self, code: int, body: bytes) -> bytes:
        if code == VpdPage.UNIT_SERIAL_NUMBER:
            return body.replace(self._serial, self.text(self._serial))
        if code == VpdPage.DEVICE_IDENTIFICATION:
            return self._descriptors(split_designators(body))
        if code == VpdPage.SCSI_PORTS:
            ports = ((start, self._descriptors(designators)) for start, designators in split_ports(body))
            return b"".join(start + bytes(6) + len(names).to_bytes(2) + names for start, names in ports)
        if code == VpdPage.LOGICAL_BLOCK_PROVISIONING and any(body[8:]):  # the provisioning group
            return body[:4] + self._descriptors([body[4 : 8 + body[7]]]).ljust(len(body) - 4, b"\0")
        if code == ATA_INFORMATION:
            return (body[: _IDENTIFY.start] + self._identify_data(body[_IDENTIFY]))[: len(body)]
        return body

    def text(self, old: bytes) -> bytes:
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
        """Replace one designator (SPC-4 7.8.6)."""
        if kind in _NUMBERS or not any(old):
            return old
        if kind == DesignatorType.NAA and is_binary:
            return self._binary(old, {2: "f000ffffff", 5: "fffffff0", 6: "fffffff0"}.get(old[0] >> 4, "f0"))
        if kind == _EUI_64 and is_binary:
            return self._binary(old, "0000000000000000ffffff" if len(old) == 16 else "ffffff")
        if kind == DesignatorType.SCSI_NAME_STRING:
            return self._name(old)
        if kind == DesignatorType.T10_VENDOR_ID:
            start = 8 + len(self._product) if old[8:].rstrip(_PUNCTUATION)[:-1].startswith(self._product) else 8
            if self._serial and self._serial in self._product:
                start = 8
            parts = old[start:].partition(self._serial) if self._serial else (old[start:],)
            return old[:start] + b"".join(map(self.text, parts))
        if kind == _UUID:
            return self._binary(old, "ffff 000000000000 f000 c0")  # the type, version and variant
        return self._random(old) if is_binary else self.text(old)

    def _name(self, old: bytes) -> bytes:
        if name := re.match(rb"(naa\.|eui\.)((?:[0-9A-Fa-f]{16})+)(,[tL],0x)?", old):
            new = self._designator(
                DesignatorType.NAA if name[1] == b"naa." else _EUI_64, bytes.fromhex(name[2].decode())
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
        # its extension, vendor, medium
        data[224:232] = bytes(8)
        data[258:320] = bytes(62)
        data[352:412] = bytes(60)
        data[511] = -sum(data[:511]) & 0xFF
        return bytes(data)
