"""A temporary array does not start without one of its ports. The service does, because hosts may have other paths."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from pairvol.testing import ActiveActivePair, ArrayPair, UserError
from target.testing.harness.processes import free_port
from tests.support.array_command import ANY, assert_refusal, run
from tests.support.array_process import running_array

pytestmark = pytest.mark.slow


@pytest.fixture
def busy() -> Iterator[str]:
    """An address at which another program listens."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--portal {busy}", "{busy}: cannot listen: Address already in use"),
        ("--http {busy}", "{busy}: cannot listen: Address already in use"),
        ("--fault-control {busy}", "{busy}: cannot listen: Address already in use"),
        ("-a {state} --portal {free} --portal {busy}", "{busy}: cannot listen: Address already in use"),
        (
            "-a {state} --portal 192.0.2.1:3260 --access initiator=*",
            "192.0.2.1:3260: cannot listen: not an address of this machine",
        ),
        ("-a {state} --http {busy}", "{busy}: cannot listen: Address already in use"),
        ("--two-sites --portal {busy} --portal {free}", "{busy}: cannot listen: Address already in use"),
        ("--two-sites --portal {free} --portal {free}", "{free}: cannot listen: Address already in use"),
        ("--two-sites --http {free} --http {busy}", "{busy}: cannot listen: Address already in use"),
        ("--two-sites --quorum --portal {free} --portal {busy}", "{busy}: Address already in use"),
        ("--two-sites --quorum --http {busy}", "{busy}: cannot listen: Address already in use"),
    ],
)
def test_run_ends_with_one_line_and_leaves_nothing(
    line: str, message: str, busy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {"busy": busy, "free": f"127.0.0.1:{free_port()}", "state": tmp_path / "state"}
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))

    done = run(*line.format(**values).split(), "--", "echo", "started", command=["run"])

    assert_refusal(done.returncode, done.stdout, done.stderr, [message.format(**values)])
    assert not list(temporary.iterdir())


@pytest.mark.parametrize("kind", [ArrayPair, ActiveActivePair])
@pytest.mark.parametrize("argument", ["portal", "http"])
def test_sites_raise_an_error_and_free_the_first_port(kind: type, argument: str, busy: str, tmp_path: Path) -> None:
    port = free_port()
    with pytest.raises(UserError, match=f"{busy}: .*in use"):
        kind(tmp_path, **{argument: [f"127.0.0.1:{port}", busy]})

    socket.create_server(("127.0.0.1", port)).close()


async def test_serve_starts_although_the_port_of_its_web_ui_is_busy(busy: str, tmp_path: Path) -> None:
    options = *ANY, "--volume=1M", f"--state-dir={tmp_path / 'state'}", f"--http={busy}", "--allow-faults"
    async with running_array(tmp_path, *options) as array:
        assert f"web UI address {busy}: cannot listen: Address already in use; retrying" in array.log
