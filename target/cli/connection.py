"""The session of the CLI: on an admin socket, at a URL, or at one of the arrays of a profile. [IO]"""

import argparse
import math
import os
import re
import secrets
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path

from initiator_shim.chap_arguments import add_chap_arguments, load_chap_credentials, omit_chap_arguments
from initiator_shim.config import UnitUrl, parse_unit_url
from initiator_shim.initiator.command_executor import parse_sense
from initiator_shim.initiator.session_errors import (
    CommandTimeout,
    ConnectionFailed,
    LoginRefused,
    SessionError,
    SessionLost,
)
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession, RetryingSession
from initiator_shim.management_client import run_command
from storage_model.errors import PairvolError, UserError
from storage_model.options.address import Address, format_address
from storage_model.pair.states import Refusal
from storage_model.process.locations import ADMIN_SOCKET, LOCK_FILE, SYSTEM_STATE_DIR, default_state_dir, is_witness_dir
from storage_model.protocol.management import FIND_ADMIN_SOCKET, ManagementRequest
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.standards.iscsi_codes import LoginStatus
from storage_model.volume import Buffer
from target.cli.profile import FROM_PROFILE, Endpoint, find_profile, load_profile

_DEFAULT_ARRAY_URL = "iscsi://127.0.0.1:3260"
_ACCOUNT_FIX = (
    "run the command on the site's machine with -a STATE_DIR, which needs no account; or run pairvol config profile"
    " there, save its output here as ~/.config/pairvol/NAME.toml, and use --profile NAME"
)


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
    group.add_argument("--profile", metavar="NAME", help="read arrays and accounts from ~/.config/pairvol/NAME.toml")
    group.add_argument(
        "--timeout-seconds", type=parse_seconds, default=10.0, metavar="S", help="for each request (default: 10)"
    )
    if has_chap:
        add_chap_arguments(group, is_brief=True)
    else:
        omit_chap_arguments(parser)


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
    if "PAIRVOL_STATE_DIR" in os.environ or os.path.exists(default_state_dir() / "config.d"):
        return str(default_state_dir())
    if os.path.exists(find_profile()):
        return FROM_PROFILE
    is_protected = os.path.lexists(SYSTEM_STATE_DIR) and not os.access(SYSTEM_STATE_DIR, os.X_OK)
    return str(SYSTEM_STATE_DIR) if is_protected else _DEFAULT_ARRAY_URL


class _ArrayFailed(SessionError):
    """A session error whose message includes the array's address."""


class AnonymousSession(RetryingSession):
    """A session without an account. If it lacks the administrator role, it tries the array's admin socket instead.

    The socket exists only on the array's machine, and its file mode decides who may use it.
    """

    _local: IscsiSession | None = None

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        if self._local is None:
            outcome = await super().execute(lun, cdb, data_out, data_in_length, timeout)
            sense = parse_sense(outcome)
            if sense is not None and sense.asc_ascq == Refusal.NOT_ADMIN.asc_ascq:
                await self.try_admin_socket(timeout)
            if self._local is None:
                return outcome
        return await self._local.execute(lun, cdb, data_out, data_in_length, timeout)

    async def try_admin_socket(self, timeout: float) -> None:
        """Use the admin socket from now on, if that is possible."""
        if self._local is None:
            with suppress(PairvolError, ValueError):  # ValueError: the path is malformed
                await self._open_admin_socket(timeout)

    async def _open_admin_socket(self, timeout: float) -> None:
        """Log in on the socket that the target names, if its array confirms that this TCP connection ends there.

        Otherwise any target could redirect a command to an array of this machine, with the rights of the user.
        """
        assert self._transport is not None
        ends = [format_address(self._transport.get_extra_info(key)[:2]) for key in ("sockname", "peername")]
        state_dir = str((await run_command(self, ManagementRequest(FIND_ADMIN_SOCKET), timeout)).get("state_dir"))
        local = await _log_in(RetryingSession, _find_admin_socket(state_dir, ""), Endpoint(state_dir), timeout)
        try:
            await run_command(local, ManagementRequest(FIND_ADMIN_SOCKET, {"connection": ends}), timeout)
            sys.stderr.write(f"pairvol: {Refusal.NOT_ADMIN.text}; using the admin socket in {state_dir}\n")
            self._local = local
        finally:
            if self._local is None:
                local.close()

    async def logout(self, timeout: float = 2.0) -> None:
        if self._local is not None:
            await self._local.logout(timeout)
        await super().logout(timeout)


@asynccontextmanager
async def open_session(
    array: str, flag: str, args: argparse.Namespace, rule: SiteRule = SiteRule.FIRST
) -> AsyncIterator[IscsiSession]:
    """Log in to ``array``, the value of the option ``flag``, and log out on exit.

    A SessionError raised inside the block gets the array's address, because a command may use two sessions.
    """
    endpoints, chap = _select_endpoints(array, flag, args, rule), load_chap_credentials(args)
    for endpoint in endpoints:
        is_url = "://" in endpoint.url
        unit = parse_unit_url(endpoint.url, flag) if is_url else _find_admin_socket(endpoint.url, flag)
        kind = RetryingSession if chap or endpoint.site or not is_url else AnonymousSession
        session = None
        try:
            session = await _log_in(kind, unit, replace(endpoint, chap=chap or endpoint.chap), args.timeout_seconds)
            try:
                yield session
            finally:
                await session.logout()
        except _ArrayFailed:
            raise  # from a nested session, and already has its address
        except SessionError as error:
            address = f"{unit.address.host}:{unit.address.port}" if is_url else unit.address.host
            text = str(error) if isinstance(error, ConnectionFailed) else f"{address}: {error}"
            text = f"{endpoint.site}: {text}" if endpoint.site else text
            if session is None and not is_url and isinstance(error, ConnectionFailed):  # the socket of a killed array
                raise _not_running(endpoint.url) from None
            if isinstance(error, LoginRefused) and error.status == LoginStatus.AUTHENTICATION_FAILURE:
                text += f"; {_ACCOUNT_FIX}"
            elif session is None and args.array is None and endpoint.url == _DEFAULT_ARRAY_URL:
                text += "; start pairvol serve, or select an array with -a STATE_DIR or -a iscsi://HOST"
            elif session is None and isinstance(error, SessionLost | CommandTimeout) and endpoint is endpoints[-1]:
                text += "; check that the array is running, and give the address and port of its iSCSI portal"
            if session is not None or endpoint is endpoints[-1] or not isinstance(error, SessionLost | CommandTimeout):
                raise _ArrayFailed(text) from None
            sys.stderr.write(f"pairvol: {text}; trying the other site\n")
        else:
            return


async def _log_in(kind: type[IscsiSession], unit: UnitUrl, endpoint: Endpoint, timeout: float) -> IscsiSession:
    isid = b"\x80" + secrets.token_bytes(5)  # random, so that concurrent pairvol runs are distinct I_T nexuses
    host, port = unit.address
    return await kind.connect(host, port, unit.target_name, ADMIN_INITIATOR_NAME, isid, timeout, chap=endpoint.chap)


def _select_endpoints(array: str, flag: str, args: argparse.Namespace, rule: SiteRule) -> list[Endpoint]:
    """Return the arrays to try, in order. ``array`` is a URL, a state directory, a profile's site or FROM_PROFILE."""
    path = find_profile(args.profile)
    if array == FROM_PROFILE:
        endpoints = load_profile(path)
        if len(endpoints) > 1 and rule is SiteRule.CHOSEN:
            choices = " or ".join(f"-a {endpoint.site}" for endpoint in endpoints)
            raise UserError(f"{args.verb} depends on the site at which it runs", fix=f"select one with {choices}")
        return endpoints if rule is SiteRule.ANY else endpoints[:1]
    may_be_site = "/" not in array and not os.path.isdir(array) and os.path.exists(path)
    if args.profile is None and not may_be_site:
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
    if not any(os.path.exists(Path(state_dir, name)) for name in (LOCK_FILE, "config.d")):
        fix = f"give -a the state directory of a site, or start {_format_start(state_dir)} --volume SIZE"
        return UserError(f"no array is running on {state_dir}", fix=fix)
    return UserError(f"no array is running on {state_dir}", fix=f"start {_format_start(state_dir)}")


def _find_admin_socket(state_dir: str, flag: str) -> UnitUrl:
    """Return the address of the admin socket in ``state_dir``. Raises UserError if it is missing or inaccessible."""
    path = os.path.abspath(os.path.join(state_dir, ADMIN_SOCKET))
    try:
        os.stat(path)
    except PermissionError:
        raise UserError(f"{path}: permission denied", fix="use sudo, or run pairvol as the array's user") from None
    except OSError:
        if not os.path.isdir(state_dir):
            problem = f"{flag} {state_dir}: {'not a' if os.path.exists(state_dir) else 'no such'} directory"
            is_address = re.fullmatch(r"[0-9.]+|[^/]+:[0-9]+", state_dir)
            example = f"iscsi://{state_dir}" if is_address else default_state_dir()
            fix = f"expected iscsi://HOST:PORT[/TARGET] or a state directory, such as {flag} {example}"
            if is_address:
                fix += "; a site from pairvol init also needs the account that pairvol config profile prints there"
            raise UserError(problem, fix=fix) from None
        raise _not_running(state_dir) from None
    return UnitUrl(Address(path, 0), None, None)
