"""Secret files must be private to their owner, and secrets never appear in logs, process arguments or state."""

import sys
from base64 import b64encode
from collections.abc import Sequence
from pathlib import Path

import pytest

from initiator_shim.chap_arguments import load_chap_credentials
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import LoginRefused, TargetNotTrusted
from storage_model.errors import UserError
from storage_model.options.secret import Secret
from target.assembly.config_source import ConfigSource
from target.cli.arguments import parse_arguments
from target.configuration.credentials import load_access_rules
from tests.robustness.chap_array import CHAP, chap_array, secret_file
from tests.support.chap_login import SECRET, TARGET_SECRET, TARGET_USER, USER
from tests.support.client_tools import run_tool
from tests.support.shims import shim

pytestmark = pytest.mark.sample("none")

ARRAY = ("serve", "--portal", "127.0.0.1:0", "--volume", "1MiB")
SHIM = ("shim", "--listen", "127.0.0.1:0", "--array", "127.0.0.1:1")
CLIENT = ("status", "-a", "iscsi://127.0.0.1:1")
FORMS = [form for secret in (SECRET, TARGET_SECRET) for form in (secret, secret.hex().encode(), b64encode(secret))]


async def fails(arguments: Sequence[str]) -> str:
    """Run a command in a subprocess, which must exit with status 2, and return its one error line."""
    output = await run_tool(sys.executable, "-m", "target", *arguments, status=2)
    assert all(form not in output.encode() for form in FORMS)
    (line,) = output.splitlines()
    return line


def read_secrets(*arguments: str) -> None:
    """Run only the part of a command that loads its secrets."""
    args = parse_arguments(arguments)
    if args.verb == "serve":
        load_access_rules(ConfigSource.from_options(args).build().access)
    else:
        load_chap_credentials(args)


def load_error(arguments: Sequence[str]) -> str:
    """Load a command's secrets in process and return the error message, which must not contain a secret."""
    with pytest.raises(UserError) as raised:
        read_secrets(*arguments)
    assert all(form not in str(raised.value).encode() for form in FORMS) and "\n" not in str(raised.value)
    return str(raised.value)


def with_chap(command: Sequence[str], secret: str) -> list[str]:
    """Return ``command`` with CHAP options. ``secret`` is ``secret-file=PATH`` or ``secret-env=NAME``."""
    key, _, value = secret.partition("=")
    if command is ARRAY:
        return [*command, "--access", f"chap-user={USER},chap-{secret}"]
    return [*command, "--chap-user", USER, f"--chap-{key}", value]


COMMANDS = pytest.mark.parametrize("command", [ARRAY, SHIM, CLIENT], ids=["serve", "shim", "status"])


@pytest.mark.sample("one case")
@COMMANDS
async def test_a_file_that_others_can_read_is_refused(command: Sequence[str], tmp_path: Path) -> None:
    file = secret_file(tmp_path / "the secret", SECRET, 0o644)
    line = await fails(with_chap(command, f"secret-file={file}"))
    assert line.endswith(f"{file} is accessible to other users; chmod 600 '{file}'")


@COMMANDS
def test_a_secret_that_is_too_short_is_refused(command: Sequence[str], tmp_path: Path) -> None:
    file = secret_file(tmp_path / "secret", SECRET[:11])
    assert "12 to 255 bytes (at least 96 bits), this one has 11" in load_error(
        with_chap(command, f"secret-file={file}")
    )


@COMMANDS
def test_missing_secret_file_or_variable_is_rejected(command: Sequence[str], tmp_path: Path) -> None:
    line = load_error(with_chap(command, f"secret-file={tmp_path / 'nothing'}"))
    assert line.endswith("No such file or directory; correct the path, or create what is missing")
    line = load_error(with_chap(command, "secret-env=PAIRVOL_NO_SUCH_SECRET"))
    assert "environment variable PAIRVOL_NO_SUCH_SECRET is not set; export PAIRVOL_NO_SUCH_SECRET " in line


@COMMANDS
def test_one_secret_for_both_directions_is_refused(command: Sequence[str], tmp_path: Path) -> None:
    own = secret_file(tmp_path / "own", SECRET)
    other = secret_file(tmp_path / "other", SECRET)
    arguments = with_chap(command, f"secret-file={own}")
    if command is ARRAY:
        arguments[-1] += f",mutual-user={TARGET_USER},mutual-secret-file={other}"
    else:
        arguments += ["--mutual-user", TARGET_USER, "--mutual-secret-file", str(other)]
    assert load_error(arguments).endswith(
        ("they must differ", "must differ from the initiator's; give the target a secret of its own")
    )


def test_secret_on_the_command_line_is_rejected_and_not_echoed() -> None:
    line = load_error([*ARRAY, "--access", f"chap-user={USER},chap-secret={SECRET.decode()}"])
    assert "'chap-secret' is not one of" in line


def test_secret_in_the_configuration_file_is_rejected_and_not_echoed(tmp_path: Path) -> None:
    file = tmp_path / "array.toml"
    file.write_text(
        f'[array]\n[[volumes]]\nname="a"\nsize="1MiB"\n[[access]]\nchap_user="{USER}"\nchap_secret="{SECRET.decode()}"\n'
    )
    line = load_error(["serve", "--config", str(file)])
    assert "chap_secret" in line


def traces(directory: Path, *pids: int) -> dict[str, bytes]:
    """Return all files under ``directory`` except the secret files, and the command lines of ``pids``."""
    found = {
        str(path): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and not path.name.endswith(".secret")
    }
    for pid in pids:
        found[f"arguments of {pid}"] = Path(f"/proc/{pid}/cmdline").read_bytes()
    return found


@pytest.mark.usefixtures("without_fork_server")
async def test_secrets_appear_in_no_log_state_file_or_command_line(tmp_path: Path) -> None:
    """Covers a shim's login and successful and failed logins at the array, which logs at debug level."""
    arguments = ("--log-level", "debug", "--state-dir", str(tmp_path / "state"))
    options = [
        *("--chap-user", USER, "--chap-secret-file", str(tmp_path / "host.secret")),
        *("--mutual-user", TARGET_USER, "--mutual-secret-file", str(tmp_path / "array.secret")),
    ]
    async with chap_array(tmp_path, CHAP, options=arguments) as array:
        port = array.process.address[1]
        async with shim(tmp_path, port, *options) as front:
            await array.log_in_and_out()
            with pytest.raises(LoginRefused):
                await array.log_in(chap=ChapCredentials(USER, Secret(b"some other secret")))
            with pytest.raises(LoginRefused):  # a common mistake: the secret as the user name
                await array.log_in(chap=ChapCredentials(SECRET.decode(), Secret(b"some other secret")))
            with pytest.raises(TargetNotTrusted):
                await array.log_in(
                    chap=ChapCredentials(USER, Secret(SECRET), TARGET_USER, Secret(b"some other secret"))
                )
            found = traces(tmp_path, array.process.process.pid, front.process.pid)
            assert {"array.log", "shim.log", "metadata.sqlite"} <= {Path(name).name for name in found}
            assert "logged in" in array.process.log and "0201h" in array.process.log
            for name, content in found.items():
                for form in FORMS:
                    assert form not in content, name
