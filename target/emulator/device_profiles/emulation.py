"""The identity and the features of a logical unit that imitates the disk of a device profile."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

from storage_model.standards import scsi_pages as pages
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_mode import CONTROL_SWP, DPOFUA, WRITE_PROTECT, ModePage, ModePageLayout
from storage_model.standards.scsi_pages import DesignatorType, VpdPage
from target.configuration.login import LoginConfig
from target.configuration.volumes import VolumeConfig
from target.emulator.device_profiles.identifiers import replace_identifiers
from target.emulator.device_profiles.profile import LBPU, DeviceProfile, ModeData, split_identification
from target.scsi.commands.supported import is_supported, list_command
from target.scsi.commands.table import ROWS_BY_KEY
from target.scsi.unit.features import CommandKey, ListedCommand, UnitFeatures
from target.scsi.unit.limits import MAXIMUM_ATOMIC_WRITE_BYTES, MAXIMUM_TRANSFER_BYTES, BlockLimits
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity

_STANDARD_ROWS = {key: row for key, row in ROWS_BY_KEY.items() if row.operation_code < OperationCode.PAIR_CONTROL_IN}
"""The commands that a profile can remove. Pair control stays, unlisted, because ``pairvol status`` needs it."""
_INQUIRY_FIELDS = {"vendor": (8, 8), "product": (16, 16), "revision": (32, 4)}
_PS = 0x80
_PROVISIONING_WITHOUT_UNMAP = bytes((0, pages.THIN_PROVISIONING_BODY[1] & ~LBPU)) + pages.THIN_PROVISIONING_BODY[2:]


@dataclass(frozen=True, kw_only=True)
class _EmulatedIdentity(UnitIdentity):
    """The INQUIRY data and the VPD page bodies of a device profile. ``vpd`` always has page 00h."""

    inquiry: bytes
    vpd: Mapping[int, bytes]

    @property
    def wwid(self) -> bytes | None:
        """The preferred designator or, without page 83h, the serial number. None unless it is from the profile."""
        if VpdPage.DEVICE_IDENTIFICATION not in self.vpd[VpdPage.SUPPORTED_PAGES]:
            return self.vpd.get(VpdPage.UNIT_SERIAL_NUMBER)
        return self.designators[0].value if self.designators else self.vpd.get(VpdPage.DEVICE_IDENTIFICATION) or None

    @cached_property
    def attachment_wwid(self) -> str:
        """The emulated WWID and the volume's own, because the former may be kept, all zeros or too short to change."""
        return self.unit_designators()[0].value.hex() + UnitIdentity(self.serial).attachment_wwid

    def present_inquiry(self, own: bytes) -> bytes:
        return self.inquiry or own

    def present_vpd(self, page_code: int, own: bytes | None) -> bytes | None:
        body = self.vpd.get(page_code)
        listed = self.vpd[VpdPage.SUPPORTED_PAGES]
        if body is None or not listed:
            return own if page_code in listed else None
        if own and page_code == VpdPage.BLOCK_LIMITS:  # the LU's limits, at the length of the disk's page
            return own[: len(body)] + body[len(own) :]
        if own and page_code == VpdPage.DEVICE_IDENTIFICATION:
            return _insert_own_port(body, own)
        return own if page_code == VpdPage.SCSI_PORTS and b"iqn." in body else body


def _insert_own_port(body: bytes, own: bytes) -> bytes:
    """Give page 83h the array's port numbers and iSCSI names, which must match its ALUA data and the session."""
    own_by_kind = {each[1] & 0x3F: each for each in pages.split_designators(own)}  # by association and type
    numbers = DesignatorType.RELATIVE_TARGET_PORT, DesignatorType.TARGET_PORT_GROUP
    descriptors, rest = split_identification(body)
    replaced = b"".join(
        each[:3] + own_by_kind.get(each[1] & 0x3F, each)[3:]
        if each[1] & 0x0F in numbers or each[4:8] == b"iqn."
        else each
        for each in descriptors
    )
    return replaced + rest


@dataclass(frozen=True, slots=True)
class ProfiledDisk:
    """The ``EmulatedDisk`` of a device profile."""

    profile: DeviceProfile

    @property
    def login(self) -> LoginConfig:
        return self.profile.login

    @property
    def keep_identifiers(self) -> bool:
        return self.profile.keep_identifiers

    def make_identity(self, config: VolumeConfig, wwid: str, volume_id: str) -> UnitIdentity:
        """Return the identity of an unpaired volume. Its identifiers follow from ``wwid``.

        A profile's identifiers are kept only under the volume's first WWID, which is ``volume_id``. Otherwise
        multipath would add the paths of restored data to the map of the old data.
        """
        profile = self.profile
        if not profile.keep_identifiers or wwid != volume_id:
            profile = replace_identifiers(profile, wwid)

        # The volume's vendor, product and revision take precedence over the profile's.
        inquiry = bytearray(profile.inquiry)
        for name, text in config.inquiry_fields.items() if inquiry else ():
            start, length = _INQUIRY_FIELDS[name]
            inquiry[start : start + length] = pages.ascii_field(text, length)

        # Page 00h lists only the pages that can be served. A configured max_transfer needs the Block Limits page.
        codes = profile.vpd_codes & {*VpdPage, *profile.vpd}
        if config.max_transfer_bytes:
            codes |= {VpdPage.SUPPORTED_PAGES, VpdPage.BLOCK_LIMITS}
        designators = profile.designators

        # The first designator serves as the WWID, so put the longest NAA designator first.
        designators.sort(key=lambda each: (each.designator_type != DesignatorType.NAA, -len(each.value)))

        vpd = {**profile.vpd, VpdPage.SUPPORTED_PAGES: bytes(sorted(codes))}
        if config.is_thin and not profile.has_unmap:
            vpd.setdefault(VpdPage.LOGICAL_BLOCK_PROVISIONING, _PROVISIONING_WITHOUT_UNMAP)
        return _EmulatedIdentity(
            wwid, designators=tuple(designators), inquiry=bytes(inquiry), vpd=vpd, **config.inquiry_fields
        )

    def make_features(self, config: VolumeConfig) -> UnitFeatures:
        """Return the features of an unpaired volume."""
        features = UnitFeatures(max_transfer_bytes=config.max_transfer_bytes)
        profile = self.profile

        # Use the captured Block Limits page, or report no limits if the real disk has no such page. If the disk lists
        # the page (``vpd_codes``) but the profile lacks its contents (``vpd``), pairvol's own limits remain.
        if VpdPage.BLOCK_LIMITS in profile.vpd or VpdPage.BLOCK_LIMITS not in profile.vpd_codes:
            features = replace(features, limits=BlockLimits.decode(profile.vpd.get(VpdPage.BLOCK_LIMITS, b"")))
        if profile.capacity:
            features = replace(features, provisioning_field=int.from_bytes(profile.capacity[14:16]))
        if profile.mode:
            layouts = tuple(_list_layouts(profile.mode, profile.changeable))
            features = replace(features, mode_layouts=layouts, device_specific=_get_device_specific(profile.mode))

        if profile.commands:
            # Some disks list an operation code without its service actions.
            keys = set(map(_find_key, profile.commands))
            missing = frozenset(key for key in _STANDARD_ROWS if key not in keys and (key[0], None) not in keys)
            features = replace(
                features, listed_commands=tuple(map(_add_usage, profile.commands)), missing_commands=missing
            )
        if not profile.has_unmap:
            features = replace(features, missing_commands=features.missing_commands | {(OperationCode.UNMAP, None)})
        return features

    def is_same_disk(self, one: UnitIdentity, other: UnitIdentity) -> bool:
        """Return True if two emulated disks have the same WWID, because it was kept or is too short to be unique."""
        if not (isinstance(one, _EmulatedIdentity) and isinstance(other, _EmulatedIdentity)):
            return False
        return one.wwid is not None and one.wwid == other.wwid

    def list_warnings(self, config: VolumeConfig, lu: LogicalUnit) -> list[str]:
        """Return a warning if the profile promises features that ``lu`` lacks."""
        if missing := _list_missing_features(self.profile, lu):
            return [f"device profile {config.emulate} promises features that pairvol lacks: {', '.join(missing)}"]
        return []


def _get_device_specific(mode: ModeData) -> int:
    """Return DPOFUA and WP. If the control page's SWP explains WP, a host can still lift the protection."""
    byte, mask = CONTROL_SWP
    has_swp = int.from_bytes(mode.pages.get(ModePage.CONTROL, b"")[byte : byte + 1]) & mask
    return mode.device_specific & (DPOFUA if has_swp else DPOFUA | WRITE_PROTECT)


def _find_key(command: ListedCommand) -> CommandKey:
    """Return the key in the command table. A disk may list each mode of READ or WRITE BUFFER as a service action."""
    key = command.operation_code, None
    return key if key in _STANDARD_ROWS else command.key


def _add_usage(command: ListedCommand) -> ListedCommand:
    row = _STANDARD_ROWS.get(command.key)
    return command if row is None else list_command(row)


def _list_layouts(mode: ModeData, changeable: ModeData | None) -> Iterator[ModePageLayout]:
    for code, page in mode.pages.items():
        page = bytes((page[0] & ~_PS,)) + page[1:]  # otherwise Linux asks to save each change, and fails
        mask = (changeable.pages if changeable else {}).get(code, bytes(len(page)))
        header = 4 if code >> 8 else 2
        yield ModePageLayout(code, page, page[:header] + mask[header:])


def _list_missing_features(profile: DeviceProfile, lu: LogicalUnit) -> list[str]:
    """Return the names of the features that ``profile`` promises, and that its LU lacks."""

    def has(data: bytes, byte: int, mask: int) -> bool:
        return byte < len(data) and bool(data[byte] & mask)

    mode = profile.mode.pages if profile.mode else {}
    limits = lu.limits
    control = mode.get(ModePage.CONTROL, b"")
    extended = profile.vpd.get(VpdPage.EXTENDED_INQUIRY, b"")
    provisioning = profile.vpd.get(VpdPage.LOGICAL_BLOCK_PROVISIONING, b"")

    # Find the listed commands that the LU lacks, by operation code and service action. UNMAP never counts as missing,
    # because a real disk that is fully provisioned also rejects it, even if it lists it.
    works = {key for key, row in _STANDARD_ROWS.items() if is_supported(row, lu) or key[0] == OperationCode.UNMAP}
    works |= {(code, None) for code, _ in works}
    commands = sorted(
        "/".join(f"{code:02X}h" for code in each.key if code is not None)
        for each in profile.commands
        if _find_key(each) not in works
    )
    absent = [f"{code:02X}h" for code in sorted(profile.vpd_codes - {*VpdPage, *profile.vpd})]

    # The offsets of VPD pages are those in the body, after the header of 4 bytes.
    promises = {
        "ACA": has(profile.inquiry, 3, 0x20),
        "enclosure services": has(profile.inquiry, 6, 0x40),
        "protection information": has(profile.inquiry, 5, 0x01) or has(profile.capacity, 12, 0x01),
        "referrals": has(extended, 4, 0x10),
        "zones": has(profile.vpd.get(VpdPage.BLOCK_DEVICE_CHARACTERISTICS, b""), 4, 0x10),
        "provisioning thresholds": has(provisioning, 0, 0xFF),
        "saved mode pages": any(has(page, 0, _PS) for page in mode.values()),
        "a task set per nexus (TST)": has(control, 2, 0xE0),
        "aborts after an error (QERR)": has(control, 3, 0x06),
        "unit attention interlocks": has(control, 4, 0x30),
        "transfers above 32 MiB": limits.maximum_transfer_length * lu.block_length > MAXIMUM_TRANSFER_BYTES,
        "atomic writes above 1 MiB": limits.maximum_atomic_transfer_length * lu.block_length
        > MAXIMUM_ATOMIC_WRITE_BYTES,
        "atomic boundaries": limits.maximum_atomic_boundary_size > 0,
        f"VPD pages {' '.join(absent)}": bool(absent),
        f"commands {' '.join(commands)}": bool(commands),
    }
    return [name for name, is_promised in promises.items() if is_promised]
