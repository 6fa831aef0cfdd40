"""The UEFI variables that OVMF's setup menu would store for one iSCSI target on the host of QEMU's user network."""

import struct
from uuid import UUID

MAC_ADDRESS = "52:54:00:12:34:56"
_INITIATOR_NAME_GUID = UUID("59324945-ec44-4c0d-b1cd-9db139df070c")
_CONFIGURATION_GUID = UUID("4b47d616-a8d6-4552-9d44-ccad2e0f4cf9")
_FIRST_VARIABLE = 0x64  # after the headers of the firmware volume and the variable store


def add_iscsi_attempt(empty_store: bytes, iqn: str, port: int, chap: tuple[str, str] | None, lun: int = 0) -> bytes:
    """Return the contents of an empty ``OVMF_VARS`` file with one enabled attempt."""
    user, secret = chap or ("", "")
    attempt = b"".join(  # ISCSI_ATTEMPT_CONFIG_NVDATA of EDK II
        [
            struct.pack("<17xB8x12s96s48x", 1, b"Attempt 1", MAC_ADDRESS.encode()),
            struct.pack("<H?x16s4s18x", port, True, bytes([10, 0, 2, 15]), bytes([255, 255, 255, 0])),
            struct.pack("<224s16s2xB6xHB6s275x", iqn.encode(), bytes([10, 0, 2, 2]), lun, 10_000, 3, b"\x80\0\0\1\0\0"),
            struct.pack("<?x127s17s145x?", chap is not None, user.encode(), secret.encode(), True),
        ]
    )
    variables = (
        _encode_variable("I_NAME", _INITIATOR_NAME_GUID, b"iqn.2026-11.org.example:ovmf\0")
        + _encode_variable("Attempt 1", _INITIATOR_NAME_GUID, attempt)
        + _encode_variable("InitialAttemptOrder", _CONFIGURATION_GUID, bytes(range(1, 9)))
        + _encode_variable("AttemptOrder", _CONFIGURATION_GUID, b"\1")
    )
    for number in range(2, 9):  # the driver resets its configuration unless all eight attempts exist
        variables += _encode_variable(f"Attempt {number}", _INITIATOR_NAME_GUID, bytes(len(attempt)))
    return empty_store[:_FIRST_VARIABLE] + variables + empty_store[_FIRST_VARIABLE + len(variables) :]


def _encode_variable(name: str, guid: UUID, data: bytes) -> bytes:
    """Encode a non-volatile variable for the boot services."""
    encoded = f"{name}\0".encode("utf-16-le")
    variable = struct.pack("<HBxI28xII16s", 0x55AA, 0x3F, 3, len(encoded), len(data), guid.bytes_le) + encoded + data
    return variable + b"\xff" * (-len(variable) % 4)
