"""The option ``--systemd``, which installs, enables and starts one of the units in ``units/``. [IO]"""

import argparse
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from storage_model.errors import UserError
from storage_model.process.locations import SYSTEM_USER
from storage_model.shell import format_command

UNITS = Path(__file__).with_name("units")
INSTALLED_UNITS = Path("/usr/local/lib/systemd/system")
"""The directory to which ``scripts/install`` also copies the units. /etc is left to the administrator."""
INSTALLED_COMMAND = Path("/usr/local/bin/pairvol")
"""The command that the units name."""
COMMAND_TIMEOUT_SECONDS = 180.0  # systemd gives a start 90 s


@dataclass(frozen=True, slots=True)
class SystemService:
    """A system service. Its unit, its user and its directory in /var/lib all have the ``name``."""

    name: str
    has_state: bool = True
    """False if the service needs neither the directory nor a permanent user."""
    helper_units: tuple[str, ...] = ()

    @property
    def state_dir(self) -> Path:
        return Path("/var/lib", self.name)

    def add_option(self, parser: argparse._ActionsContainer) -> None:
        text = f"install, enable and start the service {self.name}; needs root"
        parser.add_argument("--systemd", action="store_true", help=text)

    def check(self, state_dir: str | Path | None = None) -> None:
        """Raise UserError if the service cannot run, or not on ``state_dir``. Call this before any change."""
        if not Path("/run/systemd/system").is_dir():  # as in sd_booted(3)
            raise UserError("--systemd: systemd does not run on this machine", fix="omit the option")
        if os.geteuid() != 0:
            raise UserError("--systemd needs root", fix="repeat the command with sudo, or omit the option")
        if state_dir is not None and Path(os.path.abspath(state_dir)) != self.state_dir:
            raise UserError(
                f"--systemd: the service keeps its state in {self.state_dir}, not in {state_dir}",
                fix="omit --state-dir, and unset PAIRVOL_STATE_DIR",
            )

        for path in map(os.path.realpath, (__file__, sys.executable, sys.prefix)):
            if not _is_public(Path(path)):
                raise UserError(
                    f"--systemd: a service cannot run this installation, because {path} is private to a user",
                    fix=f"run sudo scripts/install in the source directory, and then use {INSTALLED_COMMAND}",
                )

    def create_user(self) -> None:
        """Create the user of the service, unless it exists. Raises UserError."""
        _run("systemd-sysusers", "--inline", f'u {self.name} - "{self.name}.service" {self.state_dir}')

    def start(self, *, should_restart: bool = False) -> None:
        """Install, enable and start the unit, and wait until it is ready. Raises UserError.

        A running service continues, unless ``should_restart``.
        """
        unit = f"{self.name}.service"
        for each in (unit, *self.helper_units):
            install_file(INSTALLED_UNITS / each, _render(UNITS / each))
        if self.has_state:
            self.create_user()
        _run("systemctl", "enable", "--quiet", unit)  # this also reloads the units

        try:
            _run("systemctl", "restart" if should_restart else "start", unit)
        except UserError:
            _run("systemctl", "stop", unit)  # its restarts would hold the state directory against a corrected command
            log = _run("journalctl", "--boot", "--lines=1", "--output=cat", f"--identifier={self.name}")
            raise UserError(
                f"{unit} did not start: {log.removeprefix('pairvol: ')}",
                fix=format_command("correct that, and repeat this command; the log is in journalctl -u {}", self.name),
            ) from None


ARRAY_SERVICE = SystemService(
    SYSTEM_USER, helper_units=("pairvol-paths.path", "pairvol-paths.target", "pairvol-paths.service")
)
WITNESS_SERVICE = SystemService("pairvol-witness")
SHIM_SERVICE = SystemService(
    "pairvol-shim", has_state=False, helper_units=("pairvol-login.service", "pairvol-shim-port@.service")
)


def install_file(path: Path, text: str, mode: int = 0o644) -> bool:
    """Write a system file and create its directories. Return True if the text has changed. Raises UserError."""
    has_changed = not path.is_file() or path.read_bytes() != text.encode()
    _run("install", "-D", f"--mode={mode:o}", "/dev/stdin", str(path), stdin=text)
    return has_changed


def _is_public(path: Path) -> bool:
    """Return whether every unit can read ``path``. Those with ProtectHome= and PrivateTmp= lack some directories."""
    is_hidden = any(map(path.is_relative_to, ("/home", "/root", "/tmp", "/var/tmp")))  # noqa: S108
    return not is_hidden and all(each.stat().st_mode & 0o005 for each in (path, *path.parents))


def _render(unit: Path) -> str:
    """Return the text of a unit for the installation that is running."""
    text = unit.read_text(encoding="utf-8")
    if INSTALLED_COMMAND.resolve().parent == Path(sys.executable).parent:
        return text
    return text.replace(str(INSTALLED_COMMAND), f'"{sys.executable}" -m target')


def _run(*command: str, stdin: str = "") -> str:
    """Run a system command, and return its output. Raises UserError."""
    try:
        result = subprocess.run(  # noqa: S603 - no argument comes from the user
            command, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_SECONDS, umask=0o022
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UserError(
            f"--systemd: {error}", fix="use sudo on a machine that runs systemd, or omit --systemd"
        ) from None

    if result.returncode:
        raise UserError(
            f"--systemd: {' '.join(command)}: {' '.join(result.stderr.split())}",
            fix="see journalctl -xe, or omit --systemd",
        )
    return result.stdout.strip()
