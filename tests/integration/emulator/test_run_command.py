"""``pairvol run``, and the options with which ``pairvol serve`` enables the HTTP control interface."""

import json
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from pairvol.testing import Device
from storage_model.options.address import split_address
from target.testing.harness.processes import ROOT, free_port
from tests.support.array_command import ANY, assert_user_error, run

pytestmark = pytest.mark.sample("none")

USE_THE_ARRAY = """
import os, sys, urllib.request
from initiator_shim.device import Device
urllib.request.urlopen(os.environ["PAIRVOL_CONTROL"] + "/faults", b"fail,on=any,times=1\\nfull")
Device(os.environ["ISCSI_URL"]).close()
print(os.environ["ISCSI_PORTAL"], len(os.environ["ISCSI_URLS"].split()), sys.argv[1:])
sys.exit(7)
"""
SURVIVE_SIGNALS = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
for _ in range(3):
    print("waiting")
    signal.sigtimedwait([signal.SIGTERM], 20) or sys.exit(1)
sys.exit(7)
"""


@pytest.mark.sample("all")
def test_command_gets_the_array_and_decides_the_exit_status(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    command = sys.executable, "-c", USE_THE_ARRAY, "--help", "--"
    done = run("run", "--volume", "1M", "--volume", "1M", "--", *command, command=())
    portal, rest = done.stdout.split(" ", 1)
    assert (done.returncode, rest) == (7, "2 ['--help', '--']\n")
    heading, *report, whole_log, warning = done.stderr.splitlines()
    assert heading == "pairvol: the command has exited with status 7; commands and events:"
    assert "fault 1: set" in report[0] and any("READ CAPACITY(10): GOOD" in line for line in report)
    assert "array starting" not in done.stderr and "LOGIN" in Path(whole_log.rpartition(" ")[2]).read_text()
    assert warning == "pairvol: warning: fault full never fired: no matching request reached it"
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(split_address(portal))


def test_pairvol_in_the_command_reaches_the_temporary_array(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PAIRVOL_ARRAY", "/nonexistent")
    done = run("run", "--", sys.executable, "-m", "target", "fault", "0", "full", command=())
    assert done.returncode == 0 and "fault full never fired" in done.stderr, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_is_forwarded_to_the_command(number: signal.Signals) -> None:
    command = [sys.executable, "-m", "target", "run", "--", "sh", "-c", "echo started; exec sleep 60"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdout is not None and process.stdout.readline() == b"started\n"
        process.send_signal(number)
        assert process.wait(30) == 128 + number


@pytest.mark.slow
def test_command_and_its_children_end_if_run_is_killed() -> None:
    script = "trap '' TERM; sleep 100 & echo started; wait"
    command = [sys.executable, "-m", "target", "run", "--", "sh", "-c", f"sleep 0.5; {script}"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdout is not None and process.stdout.readline() == b"started\n"
        process.kill()
        process.communicate(timeout=30)  # each of these processes has the pipe open


def build_run(prelude: str, *arguments: str) -> list[str]:
    """Return the command line of a ``pairvol run`` whose process first executes the Python code ``prelude``."""
    return [
        sys.executable,
        "-c",
        f"{prelude}; from target.__main__ import main; exit(main())",
        "run",
        *arguments,
    ]


@pytest.mark.slow
def test_array_outlives_signals_that_the_command_survives() -> None:
    prelude = "import target.runtime.signals as signals; signals.FORCE_EXIT_AFTER_SECONDS = 0"
    command = build_run(prelude, "--", sys.executable, "-uc", SURVIVE_SIGNALS)
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdout is not None
        for _ in range(3):
            process.stdout.readline()
            process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 7


@pytest.mark.slow
def test_exit_status_is_reported_if_the_parent_ignores_sigchld() -> None:
    command = build_run("import signal; signal.signal(signal.SIGCHLD, signal.SIG_IGN)", "--", "sh", "-c", "exit 7")
    assert subprocess.call(command, cwd=ROOT, timeout=30) == 7


@pytest.mark.slow
def test_control_interface_is_reached_despite_a_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "example.org")
    script = f'test "$no_proxy" = example.org,127.0.0.1 && exec {shlex.quote(sys.executable)} -c "$0"'
    assert subprocess.call(build_run("pass", "--", "sh", "-c", script, USE_THE_ARRAY), cwd=ROOT, timeout=30) == 7


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        (["true"], 2, "give the command after --"),
        (["--", ""], 2, "give the command after --"),
        (["--volume", "big", "--", "true"], 2, "'big' is not a size"),
        (["--size", "1G", "--", "true"], 2, "use --volume SIZE"),
        (["--two-sites", "--state-dir", "x", "--", "true"], 2, "--state-dir cannot be combined with --two-sites"),
        (["--two-sites", "--volume", "1G,full", "--", "true"], 2, "give only its size"),
        (["--trace", "cbd", "--", "true"], 2, "must be cdb"),
        (["--two-sites", "--trace", "cbd", "--", "true"], 2, "must be cdb"),
        (["--quorum", "--", "true"], 2, "add --two-sites"),
        (["--witness", "--", "true"], 2, "add --two-sites"),
        (["--two-sites", "--fence=data", "--", "true"], 2, "give --two-sites --quorum"),
        (["--two-sites", "--quorum", "--access=read-only", "--", "true"], 2, "--access cannot be combined"),
        (["--two-sites", "--portal", "127.0.0.1:0", "--", "true"], 2, "give it twice"),
        (["--", "/no/such/program"], 127, "cannot execute /no/such/program"),
        (["--", "make test"], 127, "use -- sh -c 'make test'"),
        (["--emulate", "tgt", "--", "true"], 2, "use --volume SIZE,emulate=FILE"),
        (["--volume", "1M,profile=tgt", "--", "true"], 2, "did you mean emulate?"),
        (["--strict", "--tolerate", "padding,zebra", "--", "true"], 2, "named 'zebra'"),
        (["--", "/"], 126, "Permission denied"),
    ],
)
def test_invalid_run_is_one_line(arguments: list[str], status: int, message: str) -> None:
    done = run("run", *arguments, command=())
    assert (done.returncode, done.stderr.count("\n")) == (status, 1) and message in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--log-level=warning"]])
def test_missing_features_of_a_device_profile_are_printed_once(options: list[str]) -> None:
    done = run("run", "--volume", "1M,emulate=lio", *options, "--", "true", command=())
    assert (done.returncode, done.stderr.count("lio promises features")) == (0, 1)


def test_control_interface_requires_faults_and_loopback() -> None:
    array = *ANY, "--volume", "1M", "--fault-control"
    assert_user_error([*array, "127.0.0.1:0"], "--fault-control requires --allow-faults")
    assert_user_error([*array, "0.0.0.0:0", "--allow-faults"], "use a loopback address")
    assert_user_error([*array, "0.0.0.0:0", "--allow-faults", "--fault-token-env", "UNSET"], "UNSET is not set")


@contextmanager
def running(*options: str, warnings: str = "") -> Iterator[list[str]]:
    """Yield the control URL and the iSCSI URLs of a ``pairvol run`` that must end well, and print ``warnings``."""
    command = build_run("pass", *options, "--", "sh", "-c", "echo $PAIRVOL_CONTROL $ISCSI_URLS; cat")
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().split()
        errors = process.communicate(timeout=30)[1]
        assert process.returncode == 0 and warnings in errors and "Traceback" not in errors, errors


def request(control: str, line: str, body: str = "", **headers: str) -> tuple[int, str]:
    method, path = line.split()
    with closing(HTTPConnection(control.removeprefix("http://"), timeout=60)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_token_is_required_and_admits_any_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKEN", "0123456789abcdef")
    with running("--fault-control", "0.0.0.0:0", "--fault-token-env", "TOKEN") as (control, _):
        assert request(control, "POST /faults", "busy", Host="localhost")[0] == 401
        assert request(control, "GET /unknown", Authorization="Bearer 0123456789abcde")[0] == 401
        assert request(control, "GET /faults", Host="array", Authorization="Bearer 0123456789abcdef") == (200, "[]\n")


def connect(url: str) -> Device:
    disk = Device(url, "iqn.2026-11.org.pairvol:host", clear_unit_attention=False)
    disk.send("TEST UNIT READY")  # takes the power-on unit attention
    return disk


@pytest.mark.slow
def test_two_sites_have_their_own_resources(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    portals = [f"127.0.0.1:{free_port()}" for _ in "ab"]
    options = "--two-sites", "--volume=1M", *(f"--portal={each}" for each in portals)
    with running(*options, warnings="pairvol: warning: site b: fault full never fired") as (control, *urls):
        assert [url.split("/")[2] for url in urls] == portals
        assert request(control, "POST /sites/b/faults", "reply=6869,on=0xe7\nfull")[0] == 201
        with connect(urls[0]) as a, connect(urls[1]) as b:
            assert [disk.send("e7", read=8).data for disk in (a, b)] == [b"", b"hi"]
            a.write(2047, b"x" * 512)
            assert b.send("READ(10)", lba=2048).sense == "5/21/00"
            assert request(control, "GET /sites/b/luns/0/blocks/2047") == (200, a.read(2047).decode())
        assert request(control, "GET /sites/a/faults/1")[0] == 404
        assert request(control, "POST /link/cut", "loud")[0] == 400
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_two_sites_fail_over_and_recover() -> None:
    with running("--two-sites", warnings=": site b: link") as (control, a, b):
        assert request(control, "POST /link/delay", "0.001")[0] == 204
        for fault, repair, survivor in ("/link/cut", "/link/restore", a), ("/sites/a/kill", "/sites/a/restart", b):
            request(control, f"POST {fault}")
            assert survivor in request(control, "GET /wait/failover")[1]
            assert request(control, "GET /wait/mirrored?timeout=0")[0] == 504
            request(control, f"POST {repair}")
            assert request(control, "GET /wait/protected") == (204, "")
        for action in "stop", "start":
            request(control, f"POST /witness/{action}")
            assert ("witness is stopped" in request(control, "GET /")[1]) == (action == "stop")


@pytest.mark.slow
def test_management_command_reaches_the_chosen_site() -> None:
    script = '"$0" -m target -a "$PAIRVOL_ARRAY_B" volume add logs 1M --local'
    done = run("run", "--two-sites", "--", "sh", "-ec", script, sys.executable, command=())
    assert done.returncode == 0 and "state-b/logs.img at b" in done.stdout


@pytest.mark.slow
def test_access_rule_applies_to_both_sites() -> None:
    with running("--two-sites", "--access=lun=0,read-only") as (_, *urls):
        for url in urls:
            with Device(url) as disk:
                assert disk.send("READ(10)").is_good
                assert disk.send("WRITE(10)", write=b"x" * 512).sense == "7/27/00"


@pytest.mark.slow
def test_quorum_disk_has_one_owner_at_the_urls_of_the_environment() -> None:
    with running("--two-sites", "--quorum") as (control, quorum_a, _, quorum_b, _):
        assert request(control, "GET /wait/armed") == (204, "")
        assert json.loads(request(control, "GET /owner")[1]) == {"owner": None, "site": None}
        with Device(quorum_a, retry_unit_attention=True) as a, connect(quorum_b) as b:
            assert b.send("RESERVE(6)").is_good
            assert not a.send("RESERVE(6)").is_good
            assert json.loads(request(control, "GET /owner")[1]) == {"owner": b.initiator_name, "site": "b"}
            assert request(control, "GET /wait/armed?timeout=0")[0] == 504


@pytest.mark.slow
def test_quorum_disk_with_a_witness_fails_over_to_the_other_shim() -> None:
    with running("--two-sites", "--quorum", "--witness") as (control, _, _, quorum_b, _):
        request(control, "POST /sites/a/kill")
        assert json.loads(request(control, "GET /wait/failover")[1]) == {"site": "b", "url": quorum_b}

        request(control, "POST /sites/a/restart")
        assert request(control, "GET /wait/protected") == (204, "")


@pytest.mark.slow
def test_quorum_disk_with_a_fence_level_needs_the_link() -> None:
    with running("--two-sites", "--quorum", "--fence=data") as (control, _, data_a, _, _):
        status, text = request(control, "POST /witness/stop")
        assert status == 400 and "add --witness" in text

        request(control, "POST /link/cut")
        with Device(data_a, retry_unit_attention=True) as disk:
            assert disk.send("WRITE(10)", write=b"x" * 512).sense == "2/04/0A"


@pytest.mark.slow
def test_unreachable_broker_is_reported_although_the_setup_is_quiet() -> None:
    done = run("run", "--two-sites", f"--broker=mqtt://127.0.0.1:{free_port()}", "--", "true", command=())
    assert {line.split()[3] for line in done.stderr.splitlines()} == {"pairvol.events:"}
