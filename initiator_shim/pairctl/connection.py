"""The session of ``pairctl``: on an admin socket, at a URL, or at one of the arrays of a profile. [IO]"""

import argparse
import os
import secrets
import shlex
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

from initiator_shim.chap_arguments import load_chap_credentials
from initiator_shim.config import UnitUrl, parse_unit_url
from initiator_shim.initiator.command_executor import parse_sense
from initiator_shim.initiator.session_errors import CommandTimeout, ConnectionFailed, SessionError, SessionLost
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.management_client import run_command
from initiator_shim.pairctl.commands.registry import SiteRule
from initiator_shim.pairctl.profile import FROM_PROFILE, Endpoint, find_profile, load_profile
from storage_model.errors import PairvolError, UserError
from storage_model.options.address import Address, format_address
from storage_model.pair.states import Refusal
from storage_model.process.locations import ADMIN_SOCKET, LOCK_FILE
from storage_model.protocol.management import FIND_ADMIN_SOCKET, ManagementRequest
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from storage_model.volume import Buffer


class _ArrayFailed(SessionError):
    """A session error whose message includes the array's address."""


class AnonymousSession(IscsiSession):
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
        local = await _log_in(IscsiSession, _find_admin_socket(state_dir, ""), Endpoint(state_dir), timeout)
        try:
            await run_command(local, ManagementRequest(FIND_ADMIN_SOCKET, {"connection": ends}), timeout)
            sys.stderr.write(f"pairctl: {Refusal.NOT_ADMIN.text}; using the admin socket in {state_dir}\n")
            self._local = local
        finally:
            if self._local is None:
                local.close()

    async def logout(self, timeout: float = 2.0) -> None:
        if self._local is not None:
            await self._local.logout(timeout)
        await super().logout(timeout)


@asynccontextmanager
async def open_session(array: str, flag: str, args: argparse.Namespace) -> AsyncIterator[IscsiSession]:
    """Log in to ``array``, the value of the option ``flag``, and log out on exit.

    A SessionError raised inside the block gets the array's address, because a command may use two sessions.
    """
    endpoints, chap = _select_endpoints(array, flag, args), load_chap_credentials(args)
    for endpoint in endpoints:
        is_url = "://" in endpoint.url
        unit = parse_unit_url(endpoint.url, flag) if is_url else _find_admin_socket(endpoint.url, flag)
        kind = IscsiSession if chap or endpoint.site or not is_url else AnonymousSession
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
            if session is not None or endpoint is endpoints[-1] or not isinstance(error, SessionLost | CommandTimeout):
                raise _ArrayFailed(text) from None
            sys.stderr.write(f"pairctl: {text}; trying the other site\n")
        else:
            return


async def _log_in(kind: type[IscsiSession], unit: UnitUrl, endpoint: Endpoint, timeout: float) -> IscsiSession:
    isid = b"\x80" + secrets.token_bytes(5)  # random, so that concurrent pairctl runs are distinct I_T nexuses
    host, port = unit.address
    return await kind.connect(host, port, unit.target_name, PAIRCTL_INITIATOR_NAME, isid, timeout, chap=endpoint.chap)


def _select_endpoints(array: str, flag: str, args: argparse.Namespace) -> list[Endpoint]:
    """Return the arrays to try, in order. ``array`` is a URL, a state directory, a profile's site or FROM_PROFILE."""
    path = find_profile(args.profile)
    if array == FROM_PROFILE:
        endpoints, command = load_profile(path), args.command
        if len(endpoints) > 1 and (command.sites is SiteRule.CHOSEN or command.needs_chosen_site(args)):
            choices = " or ".join(f"-a {endpoint.site}" for endpoint in endpoints)
            raise UserError(f"{args.verb} depends on the site at which it runs", fix=f"select one with {choices}")
        return endpoints if command.sites is SiteRule.ANY else endpoints[:1]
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
    return shlex.join(["pairvol-array", *(["--config", config_file] if config_file else []), "--state-dir", state_dir])


def _find_admin_socket(state_dir: str, flag: str) -> UnitUrl:
    """Return the address of the admin socket in ``state_dir``. Raises UserError if it is missing or inaccessible."""
    path = os.path.abspath(os.path.join(state_dir, ADMIN_SOCKET))
    try:
        os.stat(path)
    except PermissionError:
        raise UserError(f"{path}: permission denied", fix="run pairctl as root or as the array's user") from None
    except OSError:
        if not os.path.isdir(state_dir):
            raise UserError(f"{flag} {state_dir}: expected iscsi://HOST:PORT[/TARGET] or a state directory") from None
        raise UserError(f"no array is running on {state_dir}", fix=f"start {_format_start(state_dir)}") from None
    return UnitUrl(Address(path, 0), None, None)
