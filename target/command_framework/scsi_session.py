"""The iSCSI session of the CLI. Commands that use only the API do not import this, and so start faster. [IO]"""

import argparse
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from initiator_shim.chap_arguments import load_chap_credentials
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
from initiator_shim.pair_client import PairCommandFailed, report_array
from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Request
from storage_model.options.address import Address, format_address
from storage_model.process.locations import (
    ADMIN_SOCKET,
    ISCSI_SOCKET,
)
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.standards.iscsi_codes import LoginStatus
from target.api.array_report import ArrayReport
from target.api.client import ApiClient
from target.api.command import CommandSpec
from target.api.protocol import SESSION_HEADER
from target.command_framework.connection import (
    SiteRule,
    explain_not_running,
    find_selected_array,
    find_socket,
    is_portal,
    select_endpoints,
)

_API_FIX = (
    "on the array's machine, use -a STATE_DIR, which needs no account; elsewhere, use the profile that"
    " pairvol token add prints there; a temporary array has an API only with pairvol run -a STATE_DIR"
)
_ACCOUNT_FAILURES = (LoginStatus.AUTHENTICATION_FAILURE, LoginStatus.AUTHORIZATION_FAILURE)


async def call_array[RequestT: Request, ResultT](
    session: IscsiSession, spec: CommandSpec[RequestT, ResultT], request: RequestT, timeout: float
) -> ResultT:
    """Run a command in the array of ``session``. Raises UserError, also if that is not on this machine.

    ``timeout`` is in seconds.
    """
    return await (await find_api(session, timeout)).call(spec, request)


async def find_api(session: IscsiSession, timeout: float) -> ApiClient:
    """Return a client for the admin socket of the array at the other end of ``session``, valid while that is open.

    The target names the socket, but the array there runs a command only if this TCP connection ends at it. Otherwise
    any target could redirect a command to an array of this machine, with the rights of the user.

    ``timeout`` is in seconds. Raises UserError or SessionError.
    """
    if isinstance(session, _LocalSession):
        return ApiClient.on_admin_socket(session.state_dir, timeout)

    lun = min(await report_luns(session, timeout), default=0)
    try:
        state_dir = (await report_array(session, lun, timeout, ArrayReport)).state_dir
    except PairCommandFailed:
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
        unit = UnitUrl(Address(find_socket(array, ISCSI_SOCKET, flag), 0), None, None)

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
        is_login = session is None
        if is_login and not is_url and isinstance(error, ConnectionFailed):  # the socket of a killed array
            raise explain_not_running(array) from None

        address = str(unit.address) if is_url else unit.address.host
        # If no array was selected, the default portal was only a guess, so the error explains how to select one. But a
        # user who gives a CHAP account means that portal, and needs the reason for its refusal.
        is_unselected = flag == "--array" and find_selected_array(args) is None and not getattr(args, "chap_user", None)
        if is_login and is_unselected:
            raise _explain_no_selection(error, address) from None
        raise _explain(error, address, is_login=is_login) from None


def _explain_no_selection(error: SessionError, address: str) -> UserError:
    """Return the error for a failed login at the default portal, which the user has not asked for."""
    code = _classify(error)
    problem = f"no array was selected, and the default, {address},"
    fix = "add -a STATE_DIR, or set PAIRVOL_ARRAY"
    if code is ErrorCode.UNREACHABLE:
        return UserError(f"{problem} does not answer", fix=f"{fix}; if no array runs, start pairvol serve", code=code)
    return UserError(f"{problem} refused the login", fix=fix, code=code)


def _explain(error: SessionError, address: str, *, is_login: bool) -> UserError:
    problem = str(error) if isinstance(error, ConnectionFailed) else f"{address}: {error}"
    code = _classify(error)
    fix = ""
    if code is ErrorCode.UNAUTHORIZED:
        fix = _API_FIX
    elif is_login and code is ErrorCode.UNREACHABLE:
        fix = "check that the array is running, and give the address and port of its iSCSI portal"
    return UserError(problem, fix=fix, code=code)


def _classify(error: SessionError) -> ErrorCode:
    if isinstance(error, LoginRefused) and error.status in _ACCOUNT_FAILURES:
        return ErrorCode.UNAUTHORIZED
    return ErrorCode.UNREACHABLE if isinstance(error, SessionLost | CommandTimeout) else ErrorCode.REFUSED


async def _log_in(kind: type[IscsiSession], unit: UnitUrl, args: argparse.Namespace) -> IscsiSession:
    isid = b"\x80" + secrets.token_bytes(5)  # random, so that concurrent pairvol runs are distinct I_T nexuses
    host, port = unit.address
    chap = load_chap_credentials(args) if "mutual_user" in args else None
    return await kind.connect(host, port, unit.target_name, ADMIN_INITIATOR_NAME, isid, args.timeout_seconds, chap=chap)
