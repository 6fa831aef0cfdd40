"""The CLI's connection to an array: in a state directory, at an iSCSI URL, or at a site of a profile. [IO]"""

import argparse
import math
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path

from initiator_shim.chap_arguments import add_chap_arguments
from storage_model.errors import ErrorCode, UserError
from storage_model.process.locations import (
    ADMIN_SOCKET,
    LOCK_FILE,
    SYSTEM_STATE_DIR,
    default_state_dir,
    has_site_record,
    is_witness_dir,
)
from storage_model.shell import format_command
from target.api.client import ApiClient, CannotConnect
from target.command_framework.profile import API_SCHEME, FROM_PROFILE, Endpoint, find_profile, load_profile

DEFAULT_ARRAY_URL = "iscsi://127.0.0.1:3260"


class SiteRule(Enum):
    """The array of a profile to which a command goes, unless --array names one."""

    FIRST = auto()
    ANY = auto()
    """The command means the same at both sites, so it goes to the second array if the first is unreachable."""
    CHOSEN = auto()
    """The meaning of the command depends on the site, so the user must choose."""


def parse_seconds(text: str) -> float:
    """Parse a duration in seconds for argparse, rejecting negative values, NaN and infinity.

    Raises argparse.ArgumentTypeError.
    """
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
    """Return the array to log in to: that of :func:`find_selected_array`, or else the default portal."""
    array = find_selected_array(args)
    return DEFAULT_ARRAY_URL if array is None else array


def find_selected_array(args: argparse.Namespace) -> str | None:
    """Return the array from the first of these sources that has one, or None.

    They are --array, --profile, $PAIRVOL_ARRAY_<instance>, $PAIRVOL_ARRAY, $PAIRVOL_PROFILE, the user's state
    directory, the default profile, and the system's state directory. The instance number is CCI's, from -I or
    $HORCMINST.
    """
    if args.array is not None or args.profile is not None:
        return FROM_PROFILE if args.array is None else str(args.array)
    return _find_implied_array(args)


def select_state_dir(args: argparse.Namespace) -> str:
    """Return the directory of a command that works on the files of an existing array, which need not be running.

    Without --state-dir, the array is that of :func:`find_selected_array`. Raises UserError if it is no directory.
    """
    array = args.state_dir or _find_implied_array(args) or str(default_state_dir())
    if array == FROM_PROFILE or "://" in array or _may_be_site(array, find_profile()):
        shown = re.sub(r"//.*@", "//", array)  # without a CHAP secret
        raise UserError(
            f"{args.verb} works on a state directory, and not on {shown}",
            fix="run it on the array's machine, with -a STATE_DIR",
        )
    return str(array)


def _find_implied_array(args: argparse.Namespace) -> str | None:
    """Return the array that the environment or this machine's files select, or None."""
    instance = getattr(args, "instance", "") or os.environ.get("HORCMINST", "")
    if array := os.environ.get(f"PAIRVOL_ARRAY_{instance}", os.environ.get("PAIRVOL_ARRAY")):
        return array
    if os.environ.get("PAIRVOL_PROFILE"):
        return FROM_PROFILE

    if "PAIRVOL_STATE_DIR" in os.environ or has_site_record(default_state_dir()):
        return str(default_state_dir())
    if os.path.exists(find_profile()):
        return FROM_PROFILE

    # This user cannot look into the service's directory. Selecting it leads to the advice to use sudo.
    is_protected = os.path.lexists(SYSTEM_STATE_DIR) and not os.access(SYSTEM_STATE_DIR, os.X_OK)
    return str(SYSTEM_STATE_DIR) if is_protected else None


def is_portal(array: str) -> bool:
    """Return True if ``array`` is the URL of an iSCSI portal, and neither that of an API nor a state directory."""
    return "://" in array and not array.startswith(API_SCHEME)


@contextmanager
def open_api(endpoint: Endpoint, args: argparse.Namespace) -> Iterator[ApiClient]:
    """Yield the API client for a state directory or a site of a profile. Raises UserError."""
    if (remote := endpoint.remote) is not None:
        api = ApiClient.over_tls(remote.address, remote.fingerprint, remote.token, args.timeout_seconds)
        yield replace(api, label=f"{endpoint.site} ({remote.address})")
    else:
        find_socket(endpoint.url, ADMIN_SOCKET, "--array")
        try:
            yield ApiClient.on_admin_socket(endpoint.url, args.timeout_seconds)
        except CannotConnect:  # the socket of a killed array
            raise explain_not_running(endpoint.url) from None


def select_endpoints(array: str, flag: str, args: argparse.Namespace, rule: SiteRule) -> list[Endpoint]:
    """Return the arrays to try, in order. ``array`` is a URL, a state directory, a profile's site or FROM_PROFILE.

    Raises UserError.
    """
    path = find_profile(args.profile)
    if array == FROM_PROFILE:
        endpoints = load_profile(path)
        if len(endpoints) > 1 and rule is SiteRule.CHOSEN:
            choices = " or ".join(format_command("-a {}", endpoint.site) for endpoint in endpoints)
            raise UserError(f"{args.verb} depends on the site at which it runs", fix=f"select one with {choices}")
        return endpoints if rule is SiteRule.ANY else endpoints[:1]

    # A bare word can be a site or a relative directory. Without --profile, an existing directory takes precedence.
    uses_profile = args.profile is not None or _may_be_site(array, path) or array.startswith(API_SCHEME)
    if is_portal(array) or not uses_profile:
        return [Endpoint(array)]

    endpoints = load_profile(path)
    named = [endpoint for endpoint in endpoints if array in (endpoint.site, endpoint.url)]
    if not named:
        sites = " or ".join(endpoint.site for endpoint in endpoints)
        raise UserError(f"{flag} {array.rpartition('@')[2]}: profile {path} has no such site", fix=f"use {sites}")
    return named


def _may_be_site(array: str, profile: Path) -> bool:
    return "/" not in array and not os.path.isdir(array) and os.path.exists(profile)


def _format_start(state_dir: str) -> str:
    """Return the command that starts the array of ``state_dir`` with the configuration file that it last had."""
    config_file = ""
    with suppress(OSError):
        config_file = os.fsdecode(Path(state_dir, LOCK_FILE).read_bytes())
    if config_file:
        return format_command("pairvol serve --config {} --state-dir {}", config_file, state_dir)
    return format_command("pairvol serve --state-dir {}", state_dir)


def explain_not_running(state_dir: str) -> UserError:
    if is_witness_dir(Path(state_dir)):
        return UserError(
            f"{state_dir} is the state directory of a witness",
            fix="give -a that of a site; pairvol health there reports on the witness",
        )
    if not (os.path.exists(Path(state_dir, LOCK_FILE)) or has_site_record(Path(state_dir))):
        fix = f"give -a the state directory of a site, or start {_format_start(state_dir)} --volume SIZE"
        return CannotConnect(f"no array is running on {state_dir}", fix=fix)
    return CannotConnect(f"no array is running on {state_dir}", fix=f"start {_format_start(state_dir)}")


def find_socket(state_dir: str, name: str, flag: str) -> str:
    """Return the path of the socket ``name`` in ``state_dir``. Raises UserError if it is missing or inaccessible."""
    path = os.path.abspath(os.path.join(state_dir, name))
    try:
        os.stat(path)
    except PermissionError:
        fix = "use sudo, or run pairvol as the array's user"
        raise UserError(f"{path}: permission denied", fix=fix, code=ErrorCode.UNAUTHORIZED) from None
    except OSError:
        if os.path.isdir(state_dir):
            raise explain_not_running(state_dir) from None

        problem = f"{flag} {state_dir}: {'not a' if os.path.exists(state_dir) else 'no such'} directory"
        is_address = re.fullmatch(r"[0-9.]+|[^/]+:[0-9]+", state_dir)
        example = f"iscsi://{state_dir}" if is_address else default_state_dir()
        fix = f"expected iscsi://HOST:PORT[/TARGET] or a state directory, such as {flag} {example}"
        if is_address:
            fix += "; a site from pairvol init needs the profile that pairvol token add prints there"
        raise UserError(problem, fix=fix) from None
    return path
