"""The command ``pairvol capture``. [IO]"""

import argparse
import asyncio
import secrets
from contextlib import closing
from dataclasses import replace

from msgspec import Meta

from initiator_shim.chap_arguments import add_chap_arguments, load_chap_credentials
from initiator_shim.config import parse_unit_url
from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.login import LoginParameters
from initiator_shim.initiator.session_errors import ConnectionFailed, LoginRefused
from initiator_shim.initiator.sg_device import SgDevice
from initiator_shim.initiator.transport import DEFAULT_INITIATOR_NAME, IscsiSession, discover
from storage_model.errors import PairvolError, UserError
from storage_model.options.address import Address
from storage_model.standards.iscsi_codes import LoginStatus
from storage_model.standards.iscsi_text import KEYS, parse_number
from target.command_framework.command import LocalCommand, print_error
from target.configuration.login import LoginConfig
from target.configuration.schema import Document, Origin, list_keys, read_table
from target.configuration.volumes import MAX_LUN
from target.emulator.cli.disk_reader import DiskReader
from target.emulator.device_profiles.identifiers import anonymize
from target.emulator.device_profiles.profile import DeviceProfile
from target.emulator.device_profiles.writer import format_device_profile

_LOGIN_TIMEOUT_SECONDS = 15.0
_URL = "iscsi://HOST[:PORT]/TARGET/LUN"
_USE_HOST = "use --initiator-name and the CHAP options to log in as a host that has access"
_MAX_SUGGESTED_TARGETS = 4
_EPILOG = """\
The command sends only INQUIRY, READ CAPACITY, MODE SENSE and REPORT SUPPORTED OPERATION CODES.

example:
  pairvol capture /dev/sg3 >acme.toml
  pairvol serve --volume 1GiB,emulate=acme.toml
"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("disk", metavar="DISK", help=f"{_URL}, or a device such as /dev/sg3")
    parser.add_argument(
        "--keep-identifiers",
        action="store_true",
        help="keep serial numbers, WWIDs, addresses and vendor-specific data (default: replace or omit them)",
    )
    parser.add_argument(
        "--initiator-name", default=DEFAULT_INITIATOR_NAME, metavar="IQN", help="log in as IQN (default: %(default)s)"
    )
    add_chap_arguments(parser)


def _run(args: argparse.Namespace) -> int:
    notes: list[str] = []
    values = asyncio.run(_read_iscsi(args, notes) if "://" in args.disk else _read_device(args.disk, notes))
    profile = read_table(DeviceProfile, values | {"keep_identifiers": args.keep_identifiers}, Origin(args.disk))

    if not args.keep_identifiers:
        original = profile
        profile = anonymize(profile)
        if omitted := sorted(_name_pages(original) - _name_pages(profile)):
            notes.append(f"Omitted without --keep-identifiers: {', '.join(omitted)}.")

    print(format_device_profile(profile, notes))
    for note in notes:
        print_error(note)
    return 0


def _name_pages(profile: DeviceProfile) -> set[str]:
    mode = (f"mode page {code & 0xFF:02X}h/{code >> 8:02X}h" for code in (profile.mode.pages if profile.mode else ()))
    return {*mode, *(f"VPD page {code:02X}h" for code in profile.vpd)}


async def _read_disk(executor: CommandExecutor, lun: int, where: str, notes: list[str]) -> Document:
    reader = DiskReader(executor, lun, where)
    replies = await reader.read_replies()
    notes += reader.notes
    return {key: data.hex() for key, data in replies.items()}


async def _read_device(path: str, notes: list[str]) -> Document:
    try:
        with closing(SgDevice(path)) as device:
            return await _read_disk(device, 0, path, notes)
    except OSError as error:
        fix = f"give a SCSI device that lsblk --scsi --paths lists, or {_URL}"
        raise UserError(
            f"{path}: {error.strerror}", fix="run as root" if isinstance(error, PermissionError) else fix
        ) from None


async def _advise_on_url(address: Address, parameters: LoginParameters) -> str:
    """Return the fix for a wrong URL, with the targets that discovery shows to this initiator."""
    try:
        targets = await discover(address.host, address.port, parameters.initiator_name, chap=parameters.chap)
    except PairvolError as error:
        return f"give {_URL}; discovery failed: {error}" + (f"; {_USE_HOST}" if isinstance(error, LoginRefused) else "")
    urls = " or ".join(repr(f"iscsi://{address}/{name}/LUN") for name, _ in targets[:_MAX_SUGGESTED_TARGETS])
    return f"give a URL such as {urls}, where LUN is often 0 or 1" if urls else f"give {_URL}, and {_USE_HOST}"


async def _log_in(address: Address, parameters: LoginParameters) -> IscsiSession:
    try:
        return await IscsiSession.open(address.host, address.port, parameters, _LOGIN_TIMEOUT_SECONDS)
    except ConnectionFailed as error:
        raise UserError(str(error), fix="give the address and port of a running iSCSI target") from None
    except LoginRefused as error:
        if error.status != LoginStatus.NOT_FOUND:
            raise
        raise UserError(
            f"{address} has no target {parameters.target_name} for {parameters.initiator_name}",
            fix=await _advise_on_url(address, parameters),
        ) from None


async def _read_iscsi(args: argparse.Namespace, notes: list[str]) -> Document:
    """Read the replies of an iSCSI disk and the login settings of its target, for a device profile.

    The login offers the highest limits, so that the negotiated values are the target's own.
    """
    url = parse_unit_url(args.disk, "capture")
    offer = LoginParameters(
        args.initiator_name,
        b"\x80" + secrets.token_bytes(5),  # a host's own ISID would end its session (RFC 7143 §6.3.5)
        url.target_name,
        max_burst_length=KEYS["MaxBurstLength"].maximum,
        first_burst_length=KEYS["FirstBurstLength"].maximum,
        max_outstanding_r2t=KEYS["MaxOutstandingR2T"].maximum,
        chap=load_chap_credentials(args),
    )

    if url.lun is None or url.lun > MAX_LUN:
        raise UserError(
            f"capture {args.disk}: needs a target and a LUN up to {MAX_LUN}",
            fix=await _advise_on_url(url.address, offer),
        )

    # Log in twice, with the digests in opposite orders. A target that accepts both picks the first, so it requires a
    # value only if both logins result in that value. The disk is read only in the first session.
    values: Document = {}
    results = []
    for digests in ("None,CRC32C", "CRC32C,None"):
        parameters = replace(offer, header_digest=digests, data_digest=digests)
        session = await _log_in(url.address, parameters)
        try:
            values = values or await _read_disk(session, url.lun, args.disk, notes)
            results.append(session.negotiated.values)
        finally:
            await session.logout()
    return values | {"login": _select_login_keys(results, notes)}


def _select_login_keys(results: list[dict[str, str]], notes: list[str]) -> Document:
    """Return the ``[login]`` table with the keys that had the same value in all ``results``."""
    login: Document = {}
    for name, key in list_keys(LoginConfig).items():
        value, *others = {each.get(name, str(KEYS[name].default)) for each in results}
        if (limits := key.find(Meta)) and limits.le:
            login[name] = min(parse_number(value), limits.le)
            if login[name] < parse_number(value):
                notes.append(f"The target has {name}={value}; pairvol supports at most {limits.le}.")
        elif not others:
            login[name] = value
    return login | {"FirstBurstLength": min(login["FirstBurstLength"], login["MaxBurstLength"])}


COMMANDS = [
    LocalCommand("capture", "print the device profile of a disk, to emulate it", _run, _add_arguments, epilog=_EPILOG)
]
