"""``scripts/bench`` and its built-in iSCSI client. The runs are too short to measure speed."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from xml.etree import ElementTree

import pytest

from scripts.benchmark import __main__ as program
from scripts.benchmark import arrays, bars
from scripts.benchmark.clients import run
from scripts.benchmark.loads import Client, Load
from scripts.benchmark.own_client import payload
from scripts.benchmark.own_login import Unit, storm
from scripts.benchmark.samples import Quantity, Sample
from scripts.benchmark.servers import BenchmarkError, Server, cpu_seconds, resident_bytes
from scripts.harness.processes import ROOT

SECONDS = 120.0
SHORT = ("--pairs", "2", "--seconds", "0.1")
VOLUME_BYTES = 16 << 20
SYSTEM_PATH = ":/usr/sbin:/sbin"


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "scripts.benchmark", *arguments]


def bench(*arguments: str) -> "subprocess.CompletedProcess[str]":
    """Run the benchmark with the sbin directories on PATH, because Debian installs tgtd there."""
    environment = {**os.environ, "PATH": os.environ["PATH"] + SYSTEM_PATH}
    return subprocess.run(
        command(*arguments), cwd=ROOT, env=environment, capture_output=True, text=True, timeout=SECONDS, check=False
    )


def children_of(directory: Path) -> list[str]:
    """Return the command lines of the processes that refer to ``directory``."""
    found = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            command_line = entry.read_bytes().replace(b"\0", b" ").decode(errors="replace")
            if f"{directory}/" in command_line:
                found.append(command_line)
    return found


def test_comparison_with_tgt_and_nbdkit_writes_json_and_svg(require_tool: Callable[[str], str], tmp_path: Path) -> None:
    for tool in ("tgtd", "nbdkit", "qemu-img"):
        require_tool(tool)
    figures, plot = tmp_path / "bench.json", tmp_path / "bench.svg"
    arguments = ("--only", "read-4k-qd32-vs-tgt", "--only", "read-256k-qd16-vs-nbdkit", "--only", "shim-read-4k-qd32")
    outputs = ("--json", str(figures), "--svg", str(plot), "--directory", str(tmp_path))
    finished = bench("--quick", *SHORT, *arguments, *outputs)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert "| 4 KiB read IOPS, QD 32, vs tgt " in finished.stdout
    found = json.loads(figures.read_text())
    assert found["failures"] == {} and found["machine"]["cores"] == str(os.cpu_count())
    for name in ("read-4k-qd32-vs-tgt", "read-256k-qd16-vs-nbdkit", "shim-read-4k-qd32"):
        pairs = found["comparisons"][name]["pairs"]
        assert len(pairs) == 2
        assert all(pair[side]["server_seconds"] > 0 for pair in pairs for side in ("ours", "other"))
    through_the_shim = found["comparisons"]["shim-read-4k-qd32"]["pairs"][0]
    assert through_the_shim["ours"]["relay_seconds"] > 0 and through_the_shim["other"]["relay_seconds"] == 0
    assert ElementTree.fromstring(plot.read_text()).tag.endswith("svg")  # noqa: S314 - our own
    assert children_of(tmp_path) == []


@pytest.mark.slow
def test_login_storm_and_idle_sessions_are_measured(tmp_path: Path) -> None:
    figures = tmp_path / "bench.json"
    finished = bench("--pairs", "1", "--only", "login-storm", "--only", "idle-sessions", "--json", str(figures))
    assert finished.returncode == 0, finished.stdout + finished.stderr
    values = json.loads(figures.read_text())["values"]
    assert values["login-storm"]["figures"][0] > 10 and values["login-storm"]["unit"] == "logins/s"
    assert values["idle-sessions"]["figures"][0] > 0.1


@pytest.mark.slow
def test_paired_volume_is_compared_with_an_unpaired_one(tmp_path: Path) -> None:
    """The S-VOL's array uses CPU time only for the replicated writes."""
    figures, name = tmp_path / "bench.json", "pair-write-4k-qd32"
    arguments = ("--only", name, "--json", str(figures), "--directory", str(tmp_path))
    finished = bench("--quick", "--pairs", "1", "--seconds", "0.1", *arguments)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert "| 4 KiB write IOPS, QD 32, PAIR vs SMPL " in finished.stdout
    (pair,) = json.loads(figures.read_text())["comparisons"][name]["pairs"]
    assert pair["ours"]["relay_seconds"] > 2 * pair["other"]["relay_seconds"]
    assert list(tmp_path.iterdir()) == [figures] and children_of(tmp_path) == []


@pytest.mark.slow
def test_mirrored_writes_are_compared_between_two_checkouts(tmp_path: Path) -> None:
    """Both checkouts are this one. Each side runs its own two arrays."""
    figures = tmp_path / "bench.json"
    arguments = ("--against", str(ROOT), "--only", "pair-write", "--json", str(figures), "--directory", str(tmp_path))
    finished = bench("--quick", "--pairs", "1", "--seconds", "0.1", *arguments)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    found = json.loads(figures.read_text())["comparisons"]
    assert set(found) == {f"pair-write-{size}-qd{depth}-vs-other" for size in ("4k", "256k") for depth in (1, 32)}
    pairs = [pair for each in found.values() for pair in each["pairs"]]
    assert all(pair[side]["relay_seconds"] > 0 for pair in pairs for side in ("ours", "other"))
    assert list(tmp_path.iterdir()) == [figures] and children_of(tmp_path) == []


@pytest.mark.slow
def test_check_fails_only_if_a_floor_is_missed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Runs in process, to substitute one floor that is always met and one that is never met."""
    measure = "digests-read-4k-qd32"
    for number, status in ((1e-3, 0), (1e3, 1)):
        floor = bars.Bar("digests", measure, Quantity.RATE, "≥", number)
        monkeypatch.setattr(bars, "FLOORS", (floor,))
        assert program.main(["--check", "--pairs", "1", "--seconds", "0.1", "--directory", str(tmp_path)]) == status


@pytest.mark.slow
def test_sigint_prints_partial_results_and_cleans_up(tmp_path: Path) -> None:
    arguments = ("--only", "digests", "--pairs", "2", "--seconds", "0.5", "--directory", str(tmp_path))
    process = subprocess.Popen(
        command(*arguments),
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    assert process.stderr is not None
    try:
        first = process.stderr.readline()
        assert first.startswith("[1/4] digests-"), first
        assert children_of(tmp_path)
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=SECONDS)
    finally:
        if process.poll() is None:
            process.kill()
            process.wait()
    assert process.returncode == 130 and "Traceback" not in errors
    assert "| digests-read-4k-qd32 " in output
    assert list(tmp_path.iterdir()) == [] and children_of(tmp_path) == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--only", "no-such-measure"), "no such measure"),
        (("--pairs", "0"), "--pairs must be at least 1"),
        (("--quick", "--check"), "not allowed with"),
        (("--against", "/nowhere"), "/nowhere: not a pairvol checkout"),
        (("--only", "start", "--directory", "/nowhere"), "--directory /nowhere: No such file"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: tuple[str, ...], message: str) -> None:
    finished = bench(*arguments)
    assert finished.returncode == 2 and message in finished.stderr and "Traceback" not in finished.stderr


def test_only_tools_needed_by_the_selected_measures_are_reported_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[__name__], "SYSTEM_PATH", "")
    monkeypatch.setenv("PATH", "/nowhere")
    finished = bench("--only", "read-4k-qd32-vs-tgt")
    assert finished.returncode == 2
    packages = set(finished.stderr.partition("apt-get install")[2].split())
    assert packages - {"qemu-block-extra"} == {"qemu-utils", "tgt"}  # detected by its file, not on PATH


@pytest.mark.parametrize(
    ("name", "packages"),
    [("pair-copy-in-memory-vs-iperf3", "iperf3"), ("pair-copy-vs-nbdcopy", "libnbd-bin nbdkit")],
)
def test_a_missing_copier_is_a_failed_measure(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str, packages: str
) -> None:
    """A missing copy tool fails only the measure that needs it."""
    monkeypatch.setattr(sys.modules[__name__], "SYSTEM_PATH", "")
    monkeypatch.setenv("PATH", "/nowhere")
    finished = bench("--only", name, "--directory", str(tmp_path))
    assert finished.returncode == 1 and "Traceback" not in finished.stderr
    assert f"FAILED {name}: tools are missing: apt-get install {packages}\n" in finished.stdout


@pytest.fixture(name="server")
def running_array(tmp_path: Path) -> Iterator[Server]:
    volumes = []
    for block in (512, 4096):
        file = tmp_path / f"{block}.img"
        file.write_bytes(bytes(VOLUME_BYTES))
        volumes += ["--volume", arrays.volume_argument(file, block)]
    with arrays.array(tmp_path, ROOT, volumes) as server:
        yield server


@pytest.mark.slow
@pytest.mark.parametrize("digests", [False, True])
@pytest.mark.parametrize("length", [4096, 262144])
def test_builtin_client_writes_the_expected_data(server: Server, tmp_path: Path, length: int, digests: bool) -> None:
    """Both logical units are filled, with 256 KiB writes that use R2Ts or 4 KiB writes that use immediate data."""
    count = 2 * VOLUME_BYTES // length
    load = Load(length, 32, write=True, sessions=1, digests=digests, units=2, client=Client.OWN)
    assert run(server, load, count, 1).operations == count
    for block in (512, 4096):
        assert (tmp_path / f"{block}.img").read_bytes() == payload(length) * (VOLUME_BYTES // length)
    done: Sample = run(server, Load(length, 8, random=True, sessions=4, digests=digests, client=Client.OWN), 400, 1)
    assert done.operations == 400 and done.seconds > 0 and done.server_seconds > 0


def test_builtin_client_reports_an_unreachable_server(server: Server) -> None:
    gone = Server("gone", server.pid, tuple(url.replace("127.0.0.1", "127.0.0.2") for url in server.urls))
    with pytest.raises(BenchmarkError, match="Connection refused"):
        run(gone, Load(4096, 1, client=Client.OWN), 10, 1)


def test_login_storm_keeps_the_requested_number_of_sessions(server: Server) -> None:
    seconds, held = storm(Unit.of(server.urls[0]), 40, hold=8)
    assert seconds > 0 and len(held) == 8
    for connection in held:
        connection.close()


def test_cpu_time_and_memory_of_another_process_are_measured() -> None:
    """The child prints its own CPU time and then blocks, which gives a reference value."""
    program = "import time\nwhile time.process_time() < 0.2: pass\nprint(time.process_time(), flush=True)\ninput()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        own = float(process.stdout.readline())
        assert own <= cpu_seconds(process.pid) < own + 0.1
        assert 1 << 20 < resident_bytes(process.pid) < 1 << 30
        process.communicate(b"\n")
    with pytest.raises(BenchmarkError, match="has exited"):
        cpu_seconds(process.pid)
