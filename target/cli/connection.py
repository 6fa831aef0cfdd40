"""The CLI's connection to an array: in a state directory, at an iSCSI URL, or at a site of a profile. [IO]"""

import argparse
import math
import os
import re
import secrets
import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path

from initiator_shim.chap_arguments import add_chap_arguments, load_chap_credentials
from initiator_shim.config import UnitUrl, parse_unit_url
from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.session_errors import (
    CommandTimeout,
    ConnectionFailed,
    LoginRefused,
    SessionError,
    SessionLost,
)
from initiator_shim.initiator.transport import IscsiSession, RetryingSession
from initiator_shim.pair_client import PairRefused, report_array
from storage_model.errors import ErrorCode, UserError
from storage_model.management.command import CommandSpec, RequestT, ResultT
from storage_model.options.address import Address, format_address
from storage_model.process.locations import (
    ADMIN_SOCKET,
    ISCSI_SOCKET,
    LOCK_FILE,
    SYSTEM_STATE_DIR,
    default_state_dir,
    has_site_record,
    is_witness_dir,
)
from storage_model.protocol.management import SESSION_HEADER
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.standards.iscsi_codes import LoginStatus
from target.api.client import ApiClient, CannotConnect
from target.cli.profile import API_SCHEME, FROM_PROFILE, Endpoint, find_profile, load_profile

_DEFAULT_ARRAY_URL = "iscsi://127.0.0.1:3260"
_API_FIX = (
    "on the array's machine, use -a STATE_DIR, which needs no account; elsewhere, use the profile that"
    " pairvol token add prints there"
)
_ACCOUNT_FAILURES = (LoginStatus.AUTHENTICATION_FAILURE, LoginStatus.AUTHORIZATION_FAILURE)


class SiteRule(Enum):
    """The array of a profile to which a command goes, unless --array names one."""

    FIRST = auto()
    ANY = auto()
    """The command means the same at both sites, so it goes to the second array if the first is unreachable."""
    CHOSEN = auto()
    """The meaning of the command depends on the site, so the user must choose."""


def parse_seconds(text: str) -> float:
    """Parse a duration in seconds for argparse, rejecting negative values, NaN and infinity."""
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not (math.isfinite(seconds) and seconds >= 0):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a number of seconds, 0 or more; give one without a unit, such as 30"
        )
    return seconds


def add_connection_arguments(parser: argparse.ArgumentParser, *, has_chap: bool) -> None:
    """Add the options that select the array and the account. They may also precede the command's name."""
    group = parser.add_argument_group("connection")
    group.add_argument(
        "-a",
        "--array",
        "--state-dir",
        metavar="ARRAY",
        help="a state directory, iscsi://HOST:PORT[/IQN], or a site of the profile (default: this machine's array)",
    )
    group.add_argument("--profile", metavar="NAME", help="read sites and token from ~/.config/pairvol/NAME.toml")
    group.add_argument(
        "--timeout-seconds", type=parse_seconds, default=10.0, metavar="S", help="for each request (default: 10)"
    )
    if has_chap:
        add_chap_arguments(group, is_brief=True)


def select_array(args: argparse.Namespace) -> str:
    """Return the array to log in to: the first that applies of these sources.

    They are --array, --profile, $PAIRVOL_ARRAY_<instance>, $PAIRVOL_ARRAY, $PAIRVOL_PROFILE, the user's state
    directory, the default profile, the system's state directory, and the loopback address. The instance number is
    CCI's, from -I or $HORCMINST.
    """
    if args.array is not None or args.profile is not None:
        return FROM_PROFILE if args.array is None else str(args.array)
    instance = getattr(args, "instance", "") or os.environ.get("HORCMINST", "")
    if array := os.environ.get(f"PAIRVOL_ARRAY_{instance}", os.environ.get("PAIRVOL_ARRAY")):
        return array
    if os.environ.get("PAIRVOL_PROFILE"):
        return FROM_PROFILE
    if "PAIRVOL_STATE_DIR" in os.environ or has_site_record(default_state_dir()):
        return str(default_state_dir())
    if os.path.exists(find_profile()):
        return FROM_PROFILE
    is_protected = os.path.lexists(SYSTEM_STATE_DIR) and not os.access(SYSTEM_STATE_DIR, os.X_OK)
    return str(SYSTEM_STATE_DIR) if is_protected else _DEFAULT_ARRAY_URL


def is_portal(array: str) -> bool:
    """Return True if ``array`` is the URL of an iSCSI portal, and neither that of an API nor a state directory."""
    return "://" in array and not array.startswith(API_SCHEME)


@asynccontextmanager
async def open_api(endpoint: Endpoint, args: argparse.Namespace) -> AsyncIterator[ApiClient]:
    """Yield the API client for ``endpoint``. Raises UserError."""
    if (remote := endpoint.remote) is not None:
        api = ApiClient.over_tls(remote.address, remote.fingerprint, remote.token, args.timeout_seconds)
        yield replace(api, label=f"{endpoint.site} ({remote.address})")
    elif is_portal(endpoint.url):
        async with open_session(endpoint.url, "--array", args) as session:
            yield await _find_api(session, args.timeout_seconds)
    else:
        _find_socket(endpoint.url, ADMIN_SOCKET, "--array")
        try:
            yield ApiClient.on_admin_socket(endpoint.url, args.timeout_seconds)
        except CannotConnect:  # the socket of a killed array
            raise _not_running(endpoint.url) from None


async def call_array(
    session: IscsiSession, spec: CommandSpec[RequestT, ResultT], request: RequestT, timeout: float
) -> ResultT:
    """Run a command in the array of ``session``. Raises UserError, also if that is not on this machine."""
    return await (await _find_api(session, timeout)).call(spec, request)


async def _find_api(session: IscsiSession, timeout: float) -> ApiClient:
    """Return a client for the admin socket of the array at the other end of ``session``, valid while that is open.

    The target names the socket, but the array there runs a command only if this TCP connection ends at it. Otherwise
    any target could redirect a command to an array of this machine, with the rights of the user.
    """
    if isinstance(session, _LocalSession):
        return ApiClient.on_admin_socket(session.state_dir, timeout)
    lun = min(await report_luns(session, timeout), default=0)
    try:
        state_dir = (await report_array(session, lun, timeout)).state_dir
    except PairRefused:
        state_dir = ""
    if not (state_dir and _is_accessible(Path(state_dir, ADMIN_SOCKET))):
        raise UserError("this command needs the array's API, which a portal does not offer", fix=_API_FIX)
    api = ApiClient.on_admin_socket(state_dir, timeout)
    return replace(api, headers={SESSION_HEADER: " ".join(map(format_address, session.tcp_ends))})


def _is_accessible(path: Path) -> bool:
    return os.path.exists(path) and os.access(path, os.W_OK)  # exists() tolerates a malformed path


class _LocalSession(RetryingSession):
    """A session on the Unix socket in ``state_dir``."""

    state_dir = ""


@asynccontextmanager
async def open_session(array: str, flag: str, args: argparse.Namespace) -> AsyncIterator[IscsiSession]:
    """Log in to ``array``, the value of the option ``flag``, and log out on exit. Raises UserError.

    A SessionError raised inside the block gets the array's address, because a command may use two sessions.
    """
    if any(each.remote is not None for each in select_endpoints(array, flag, args, SiteRule.ANY)):
        fix = f"give {flag} a state directory or iscsi://HOST[:PORT]"
        raise UserError(f"{args.verb} sends SCSI commands, which the API of a profile does not carry", fix=fix)
    is_url = is_portal(array)
    if is_url:
        unit = parse_unit_url(array, flag)
    else:
        unit = UnitUrl(Address(_find_socket(array, ISCSI_SOCKET, flag), 0), None, None)
    session = None
    try:
        session = await _log_in(RetryingSession if is_url else _LocalSession, unit, args)
        if isinstance(session, _LocalSession):
            session.state_dir = array
        try:
            yield session
        finally:
            await session.logout()
    except SessionError as error:
        if session is None and not is_url and isinstance(error, ConnectionFailed):  # the socket of a killed array
            raise _not_running(array) from None
        address = f"{unit.address.host}:{unit.address.port}" if is_url else unit.address.host
        is_default = args.array is None and array == _DEFAULT_ARRAY_URL
        raise _explain(error, address, is_login=session is None, is_default=is_default) from None


def _explain(error: SessionError, address: str, *, is_login: bool, is_default: bool) -> UserError:
    problem = str(error) if isinstance(error, ConnectionFailed) else f"{address}: {error}"
    if isinstance(error, LoginRefused) and error.status in _ACCOUNT_FAILURES:
        return UserError(problem, fix=_API_FIX, code=ErrorCode.UNAUTHORIZED)
    code = ErrorCode.UNREACHABLE if isinstance(error, SessionLost | CommandTimeout) else ErrorCode.REFUSED
    fix = ""
    if is_login and is_default:
        fix = "start pairvol serve, or select an array with -a STATE_DIR or -a iscsi://HOST"
    elif is_login and code is ErrorCode.UNREACHABLE:
        fix = "check that the array is running, and give the address and port of its iSCSI portal"
    return UserError(problem, fix=fix, code=code)


async def _log_in(kind: type[IscsiSession], unit: UnitUrl, args: argparse.Namespace) -> IscsiSession:
    isid = b"\x80" + secrets.token_bytes(5)  # random, so that concurrent pairvol runs are distinct I_T nexuses
    host, port = unit.address
    chap = load_chap_credentials(args) if "mutual_user" in args else None
    return await kind.connect(host, port, unit.target_name, ADMIN_INITIATOR_NAME, isid, args.timeout_seconds, chap=chap)


def select_endpoints(array: str, flag: str, args: argparse.Namespace, rule: SiteRule) -> list[Endpoint]:
    """Return the arrays to try, in order. ``array`` is a URL, a state directory, a profile's site or FROM_PROFILE."""
    path = find_profile(args.profile)
    if array == FROM_PROFILE:
        endpoints = load_profile(path)
        if len(endpoints) > 1 and rule is SiteRule.CHOSEN:
            choices = " or ".join(f"-a {endpoint.site}" for endpoint in endpoints)
            raise UserError(f"{args.verb} depends on the site at which it runs", fix=f"select one with {choices}")
        return endpoints if rule is SiteRule.ANY else endpoints[:1]
    may_be_site = "/" not in array and not os.path.isdir(array) and os.path.exists(path)
    if is_portal(array) or (args.profile is None and not may_be_site and not array.startswith(API_SCHEME)):
        return [Endpoint(array)]
    endpoints = load_profile(path)
    if not (named := [endpoint for endpoint in endpoints if array in (endpoint.site, endpoint.url)]):
        sites = " or ".join(endpoint.site for endpoint in endpoints)
        raise UserError(f"{flag} {array.rpartition('@')[2]}: profile {path} has no such site", fix=f"use {sites}")
    return named


def _format_start(state_dir: str) -> str:
    """Return the command that starts the array of ``state_dir`` with the configuration file that it last had."""
    config_file = ""
    with suppress(OSError):
        config_file = os.fsdecode(Path(state_dir, LOCK_FILE).read_bytes())
    return shlex.join(
        ["pairvol", "serve", *(["--config", config_file] if config_file else []), "--state-dir", state_dir]
    )


def _not_running(state_dir: str) -> UserError:
    if is_witness_dir(Path(state_dir)):
        return UserError(
            f"{state_dir} is the state directory of a witness",
            fix="give -a that of a site; pairvol health there reports on the witness",
        )
    if not (os.path.exists(Path(state_dir, LOCK_FILE)) or has_site_record(Path(state_dir))):
        fix = f"give -a the state directory of a site, or start {_format_start(state_dir)} --volume SIZE"
        return CannotConnect(f"no array is running on {state_dir}", fix=fix)
    return CannotConnect(f"no array is running on {state_dir}", fix=f"start {_format_start(state_dir)}")


def _find_socket(state_dir: str, name: str, flag: str) -> str:
    """Return the path of the socket ``name`` in ``state_dir``. Raises UserError if it is missing or inaccessible."""
    path = os.path.abspath(os.path.join(state_dir, name))
    try:
        os.stat(path)
    except PermissionError:
        fix = "use sudo, or run pairvol as the array's user"
        raise UserError(f"{path}: permission denied", fix=fix, code=ErrorCode.UNAUTHORIZED) from None
    except OSError:
        if not os.path.isdir(state_dir):
            problem = f"{flag} {state_dir}: {'not a' if os.path.exists(state_dir) else 'no such'} directory"
            is_address = re.fullmatch(r"[0-9.]+|[^/]+:[0-9]+", state_dir)
            example = f"iscsi://{state_dir}" if is_address else default_state_dir()
            fix = f"expected iscsi://HOST:PORT[/TARGET] or a state directory, such as {flag} {example}"
            if is_address:
                fix += "; a site from pairvol init needs the profile that pairvol token add prints there"
            raise UserError(problem, fix=fix) from None
        raise _not_running(state_dir) from None
    return path
