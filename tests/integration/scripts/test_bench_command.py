"""``scripts/bench``, its load generator and its delaying relay. The runs are too short to measure speed."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.benchmark import __main__ as command
from scripts.benchmark import background, scale
from scripts.benchmark.background import Background, Impact
from scripts.benchmark.builds import THIS_BUILD
from scripts.benchmark.command_traces import BLOCK_BYTES, Command, Operation, build_fill
from scripts.benchmark.figures import Figure
from scripts.benchmark.initial_copy import initial_copy
from scripts.benchmark.measured_sites import Setup
from scripts.benchmark.programs import Programs, replicating_qemu
from scripts.benchmark.report import PUBLISHED, Origin, Report
from scripts.benchmark.rows import KIB, MIB, ROUND_TRIP_SECONDS, Load, Row, Run, Volume
from scripts.benchmark.servers import Result, Servers
from target.testing.harness.arrays import ArrayProgram, NamedTarget
from target.testing.harness.processes import READY_SECONDS, ROOT, ChildProcess, ProcessFailed, running
from target.testing.harness.waiting import wait_until
from tests.support.recording_relay import RecordingRelay

pytestmark = pytest.mark.sample("none")

SHORT = "--rounds=1", "--seconds=0.1"
ROW = Row(Run(Volume.UNREPLICATED, Load()), Run(Volume.TGT, Load()), limit=1)


@pytest.fixture
def tools(require_tool: Callable[[str], str], monkeypatch: pytest.MonkeyPatch) -> None:
    require_tool("gcc")
    monkeypatch.setenv("PATH", str(Path(require_tool("tgtd")).parent), prepend=os.pathsep)


@pytest.fixture
async def programs(tools: None, tmp_path: Path) -> Programs:
    return await Programs.build(tmp_path)


@pytest.fixture
async def url(tmp_path: Path) -> AsyncIterator[str]:
    """The URL of a volume of 4 MiB in the file ``data.img``."""
    options = "--portal=127.0.0.1:0", f"--volume=4MiB,file={tmp_path}/data.img"
    async with running(ArrayProgram(tmp_path, *options, name="array")) as array:
        yield array.urls[0]


def processes_in(directory: Path) -> list[str]:
    """Return the IDs of the processes that log to a file under ``directory``."""
    found = []
    for log in Path("/proc").glob("[0-9]*/fd/2"):
        with contextlib.suppress(OSError):
            if log.readlink().is_relative_to(directory):
                found.append(log.parts[2])
    return found


@pytest.mark.suite("tools")
def test_rows_are_measured_in_a_directory_too_long_for_a_socket(tools: None, tmp_path: Path) -> None:
    directory = tmp_path / ("long" * 30)
    results = tmp_path / "results.json"
    directory.mkdir()
    near = "cluster: write, reserved"
    distant = "secondary, 2 ms link: write, depth 1, reserved"
    assert command.main([*SHORT, f"--directory={directory}", f"--json={results}", "--only", near, distant]) == 0
    rows = Report.load(results).rows
    assert list(rows) == [near, distant]
    assert rows[near].ratio == pytest.approx(rows[near].iops / rows[near].reference_iops, abs=0.01)
    assert rows[distant].median_us > ROUND_TRIP_SECONDS * 1e6 and rows[distant].reference_iops == 500
    assert processes_in(directory) == [] and list(directory.iterdir()) == []


@pytest.mark.suite("tools")
def test_other_build_runs_without_the_modules_of_this_checkout(tools: None, tmp_path: Path) -> None:
    array = tmp_path / "pairvol"
    results = tmp_path / "results.json"
    array.write_text(f'#!/bin/sh\necho "[$PYTHONPATH]" >{tmp_path}/path\nexec {sys.executable} -m target "$@"\n')
    array.chmod(0o755)
    options = f"--directory={tmp_path}", f"--json={results}", f"--against={tmp_path}"
    bench = sys.executable, "-m", "scripts.benchmark", *SHORT, *options, "--only", "unreplicated, cached: write + flush"
    subprocess.run(["env", f"PYTHONPATH={ROOT}", *bench], check=True, timeout=300)
    (result,) = Report.load(results).rows.values()
    assert result.other_build_iops is not None and result.qemu_iops is None
    assert result.other_build_ratio == pytest.approx(result.iops / result.other_build_iops, abs=0.01)
    assert (tmp_path / "path").read_text() == "[]\n"


@pytest.mark.suite("tools")
async def test_qemu_writes_both_files(require_tool: Callable[[str], str], tools: None, tmp_path: Path) -> None:
    require_tool("qemu-nbd")
    programs = await Programs.build(tmp_path, needs_qemu=True)
    files = (tmp_path / "primary", tmp_path / "secondary")
    for file in files:
        file.write_bytes(bytes(MIB))
    async with replicating_qemu(tmp_path, *files) as url:
        await programs.run(url, Load(write_percent=100, span=MIB, is_sequential=True, is_flushed=True), count=40)
        await programs.run(url, Load(span=MIB), count=40)
    primary, secondary = (file.read_bytes() for file in files)
    assert primary == secondary
    assert [block for block in range(256) if any(primary[block * 4 * KIB : (block + 1) * 4 * KIB])] == list(range(40))


@pytest.mark.suite("tools")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "count"),
    [("volumes", 12), ("sessions", 2), ("verify", 3), ("snapshot", 2), ("zeroing", 2)],
)
def test_scale_experiment_reports_its_figures(
    require_tool: Callable[[str], str], tools: None, tmp_path: Path, name: str, count: int
) -> None:
    require_tool("qemu-io")
    require_tool("etcd")
    directory = tmp_path / "volumes"
    results = tmp_path / "results.json"
    directory.mkdir()
    options = f"--directory={directory}", f"--json={results}", f"--size={scale.MIN_SIZE}"
    assert command.main([*SHORT, *options, "--scale", name]) == 0
    report = Report.load(results)
    assert len(report.scale) == count and report.rows == {}
    assert processes_in(directory) == [] and list(directory.iterdir()) == []


@pytest.mark.suite("tools")
@pytest.mark.slow
def test_background_experiments_trace_a_failover_and_distant_copies(tools: None, tmp_path: Path) -> None:
    directory = tmp_path / "volumes"
    results = tmp_path / "results.json"
    directory.mkdir()
    options = f"--directory={directory}", f"--json={results}", "--size=0.01"
    assert command.main([*SHORT, *options, "--background", "distant", "failover"]) == 0
    report = Report.load(results)
    assert len(report.background.impacts) == 3 and report.rows == {}
    phases = report.get_timeline().phases
    assert [phase.name for phase in phases if phase.is_event] == ["failover", "resync", "backup"]
    assert phases[2].name == "one site" and phases[2].iops > 0
    assert processes_in(directory) == [] and list(directory.iterdir()) == []


@pytest.mark.suite("tools")
def test_publishing_the_background_part_keeps_the_other_results(
    tools: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    measured = Background({"a resync": Impact(1, 2)}, {"latency": Figure(3, "ms")})
    results = tmp_path / "results.json"
    before = replace(Report.load(PUBLISHED), background_origin=Origin())
    before.save(results)

    async def experiment(_: Setup) -> Background:
        return measured

    monkeypatch.setattr(command, "PUBLISHED", results)
    monkeypatch.setattr(background, "EXPERIMENTS", {"resync": experiment})
    assert command.main(["--publish", "--background", f"--directory={tmp_path}"]) == 0
    after = Report.load(results)
    assert after == replace(before, background=measured, background_origin=after.background_origin)
    assert after.background_origin.commit


@pytest.mark.suite("tools")
@pytest.mark.parametrize(("ratios", "status"), [([1.0], 0), ([0.9, 0.9, 0.9, 1.0], 0), ([0.9, 0.9, 0.9, 0.9], 1)])
def test_check_fails_only_if_every_attempt_misses_the_limit(
    tools: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, ratios: list[float], status: int
) -> None:
    remaining = list(ratios)

    async def measure(*_: object) -> Result:
        return Result(1, 1, 1, 1, remaining.pop(0))

    monkeypatch.setattr(command, "CHECK_ROWS", [ROW])
    monkeypatch.setattr(Servers, "measure", measure)
    assert command.main(["--check", f"--directory={tmp_path}"]) == status
    assert remaining == []


@pytest.mark.suite("tools")
async def test_sigterm_stops_the_servers_and_removes_the_volumes(tools: None, tmp_path: Path) -> None:
    directory = tmp_path / "volumes"
    directory.mkdir()
    arguments = [sys.executable, "-m", "scripts.benchmark", f"--directory={directory}"]
    bench = await ChildProcess.start("bench", arguments, tmp_path)
    try:
        await wait_until(lambda: processes_in(directory), within=READY_SECONDS)
        bench.send_signal(signal.SIGTERM)
        await wait_until(lambda: not bench.running, within=READY_SECONDS)
    finally:
        await bench.kill()
    assert bench.exit_status == 130, bench.log_tail()
    assert processes_in(directory) == [] and list(directory.iterdir()) == []


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("--only=nothing", "no row has that"),
        ("--workloads nothing", "no row has that"),
        ("--rounds=0", "at least 1"),
        ("--directory=/none", "not a writable"),
        ("--size=2", "at most 1"),
        ("--against=/none", "no pairvol there"),
        ("--publish --background copies", "needs complete tables"),
        ("--publish --workloads quorum", "needs complete tables"),
    ],
)
def test_invalid_argument_is_rejected(argument: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.main(argument.split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.suite("tools")
async def test_load_writes_only_its_span_and_count(programs: Programs, url: str, tmp_path: Path) -> None:
    def written_blocks() -> list[int]:
        data = (tmp_path / "data.img").read_bytes()
        return [block for block in range(1024) if any(data[block * 4 * KIB : (block + 1) * 4 * KIB])]

    writes = Load(write_percent=100, span=MIB, is_flushed=True, is_reserved=True)
    await programs.run(url, Load(span=MIB), count=100)
    await programs.run(url, replace(writes, is_sequential=True), count=10)
    assert written_blocks() == list(range(10))
    await programs.run(url, writes, count=200)
    assert 128 < max(written_blocks()) < 256


@pytest.mark.suite("tools")
async def test_failed_command_fails_the_run(programs: Programs, url: str) -> None:
    with pytest.raises(ProcessFailed, match="a command failed"):
        await programs.sweep(url, 5 * MIB, is_write=False)


@pytest.mark.suite("tools")
async def test_failed_command_fails_a_traced_run(programs: Programs, url: str) -> None:
    beyond_the_end = Load(length=MIB, span=64 * MIB, is_sequential=True)
    with pytest.raises(ProcessFailed, match="a command failed"):
        await programs.run_during(url, beyond_the_end, lambda: asyncio.sleep(0))


@pytest.mark.suite("tools")
async def test_relay_delivers_a_long_stream_unchanged(programs: Programs) -> None:
    data = os.urandom(8 * MIB)
    received = asyncio.Queue[bytes]()

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            received.put_nowait(await reader.readexactly(len(data)))

    server = await asyncio.start_server(receive, "127.0.0.1", 0)
    async with server, programs.delayed(server.sockets[0].getsockname()[1]) as port, asyncio.timeout(READY_SECONDS):
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(data)
            assert await received.get() == data


@pytest.mark.suite("tools")
async def test_resync_sends_little_more_than_the_overwritten_regions(programs: Programs, tmp_path: Path) -> None:
    figures = await initial_copy(Setup(THIS_BUILD, tmp_path, programs, size=1 / 32, seconds=1))
    assert 0.5 < figures["bytes sent by that resync per byte written"].value <= 1.2  # a region may be hit twice


@pytest.mark.suite("tools")
async def test_recording_of_a_replay_equals_the_trace(programs: Programs, url: str) -> None:
    trace = [
        Command(Operation.WRITE, 16, 32),
        Command(Operation.FLUSH, overlap=2),
        Command(Operation.WRITE, 800, 16, overlap=1),
        Command(Operation.READ, 400, 8),
        Command(Operation.FUA, 64, 8),
    ]
    address = NamedTarget.from_urls("array", [url]).address
    relay = RecordingRelay(address, delay_seconds=0.2)
    async with await asyncio.start_server(relay.serve, "127.0.0.1", 0) as server:
        relay_port = server.sockets[0].getsockname()[1]
        await programs.replay(url.replace(f":{address[1]}/", f":{relay_port}/"), trace)
    assert relay.commands == trace


@pytest.mark.suite("tools")
async def test_fill_writes_each_addressed_mib(programs: Programs, url: str, tmp_path: Path) -> None:
    across_two_mib = Command(Operation.WRITE, 2 * MIB // BLOCK_BYTES - 1, 2)
    await programs.replay(url, build_fill([across_two_mib, Command(Operation.FLUSH)]))
    data = (tmp_path / "data.img").read_bytes()
    assert [block for block in range(1024) if any(data[block * 4 * KIB : (block + 1) * 4 * KIB])] == list(
        range(256, 768)
    )


@pytest.mark.suite("tools")
@pytest.mark.slow
def test_workloads_have_a_slow_link_and_slow_disks_and_win_the_quorum_disk(tools: None, tmp_path: Path) -> None:
    directory = tmp_path / "volumes"
    results = tmp_path / "results.json"
    directory.mkdir()
    options = f"--directory={directory}", f"--json={results}", "--size=0.02"
    row = "pgbench, 1 client: 2 ms link, slow disks"
    assert command.main([*SHORT, *options, "--workloads", row, "quorum", "reads", "installation"]) == 0
    measured = Report.load(results).workloads
    assert list(measured.commits) == [row] and len(measured.figures["quorum"]) == 4
    assert measured.figures["installation"]["orderly stop: tiebreaks"].value == 0
    assert measured.figures["installation"]["site loss: tiebreaks"].value > 0
    assert measured.commits[row].milliseconds > 4 and measured.commits[row].tgt.milliseconds > 2
    assert processes_in(directory) == [] and list(directory.iterdir()) == []
