"""The processes of a suite run: arrays with one kind of volume, and ``iscsi-test-cu`` against them."""

import asyncio
import os
import re
import resource
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import ProcessFailed, die_with_parent
from tests.campaigns.libiscsi.kinds import DESTRUCTIVE, SANITIZE, Kind, Run, runs_of
from tests.campaigns.libiscsi.suite_output import Outcome, Result, merge_results, parse_list, parse_output

TEST_TIMEOUT_SECONDS = 120.0
"""Default limit for one test. The slowest, in Sanitize, sleep for about half a minute."""
_POLL_SECONDS = 0.25
_TEST_START = b"  Test: "
MAXIMUM_OUTPUT_BYTES = 64 << 20
"""About 20 times the normal output of a suite. Some of the tool's retry loops print without limit."""
PATHS = 2
"""The number of portals per array. The multipath tests need the second."""
_FAULT = re.compile(r"Traceback|internal error", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Tool:
    """The ``iscsi-test-cu`` executable, and the time limit for each of its tests."""

    path: str
    test_timeout_seconds: float = TEST_TIMEOUT_SECONDS


@dataclass(frozen=True, slots=True)
class KindRun:
    """The test results for one kind of volume. ``faults`` lists failures of the array or of the tool itself."""

    results: Mapping[str, Result]
    faults: Sequence[str]


async def list_tests(tool: str) -> list[str]:
    """Return the ``Suite.Test`` names of all of the tool's tests."""
    process = await asyncio.create_subprocess_exec(tool, "--list", stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    return parse_list(output.decode(errors="replace").splitlines())


async def run_kind(tool: Tool, kind: Kind, tests: Sequence[str], directory: Path) -> KindRun:
    """Run ``tests`` on one kind of volume. Sanitize mostly sleeps, so it runs concurrently on an array of its own."""
    sanitize = [run for run in runs_of(kind, tests) if run.selector == SANITIZE]
    others = [run for run in runs_of(kind, tests) if run.selector != SANITIZE]
    parts = {"all": others + sanitize} if kind.single else {"sanitize": sanitize, "others": others}
    found = await asyncio.gather(
        *(_run_on_an_array(tool, kind, runs, directory / kind.name / name) for name, runs in parts.items() if runs)
    )
    results = {test: result for part in found for test, result in part.results.items()}
    return KindRun(results, [fault for part in found for fault in part.faults])


async def _run_on_an_array(tool: Tool, kind: Kind, runs: Sequence[Run], directory: Path) -> KindRun:
    """Start an array with a volume of this kind and run the tool on it. Output of failures stays in ``directory``."""
    directory.mkdir(parents=True)
    results: dict[str, Result] = {}
    faults: list[str] = []
    array = ArrayProgram(directory, *_array_arguments(kind, directory), name=kind.name)
    try:
        await array.start()
        urls = [url for url in array.urls if url.endswith(f"/{kind.lun}")]
        for run in runs:
            found = await run_suite(tool, run, urls[: run.paths], directory)
            for test, result in found.results.items():
                results[test] = merge_results(result, results.get(test, Result(Outcome.NOT_RUN)))
            faults += found.faults
        if not array.running:
            faults.append("the array has exited")
    except ProcessFailed as error:
        faults.append(str(error))
    finally:
        await array.stop()
    if _FAULT.search(array.log):
        faults.append(f"the array logged an internal error (see {array.process.log})")
    return KindRun(results, faults)


async def run_suite(tool: Tool, run: Run, urls: Sequence[str], directory: Path) -> KindRun:
    """Run one suite. A test that exceeds the time limit fails, and a new process runs the tests after it."""
    results: dict[str, Result] = {}
    selector = run.selector
    while selector:
        output = directory / f"{selector.partition(',')[0].partition('.')[2]}.txt"
        command = [tool.path, "-V", *DESTRUCTIVE, "-t", selector, *urls]
        has_timed_out = await _run_tool(command, run.environment, output, tool.test_timeout_seconds)
        with output.open(errors="replace") as lines:
            found, output_error = parse_output(lines)
        results |= found
        if not (has_timed_out and found):
            break
        reason = f"timed out after {tool.test_timeout_seconds:g} s (see {output})"
        results[list(found)[-1]] = Result(Outcome.FAILED, reason)
        selector = ",".join(f"ALL.{test}" for test in run.tests if test not in results)
        output_error = ""
    if not output_error and all(result.outcome is not Outcome.FAILED for result in results.values()):
        output.unlink()
    return KindRun(results, [f"{run.selector}: {output_error} (see {output})"] if output_error else [])


def _array_arguments(kind: Kind, directory: Path) -> list[str]:
    volume = kind.volume
    if kind.file is not None:
        file = directory / kind.file
        volume += f",file={file}"
        if kind.prefilled_bytes:
            file.write_bytes(os.urandom(1 << 20) * (kind.prefilled_bytes >> 20))
            volume = f"{kind.prefilled_bytes},{volume}"
    options = ["--portal", "127.0.0.1:0"] * PATHS + ["--background-rate", kind.rate, "--log-level", "warning"]
    lower_luns = ["--volume", "1MiB"] * kind.lun
    return [*options, *lower_luns, "--volume", volume]


async def _run_tool(command: Sequence[str], environment: Mapping[str, str], output: Path, limit_seconds: float) -> bool:
    """Run the tool with its output in a file. Return True if it was killed because one test exceeded the limit."""
    with output.open("wb") as file, output.open("rb") as printed:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=file,
            stderr=asyncio.subprocess.STDOUT,
            env={**os.environ, **environment},
            preexec_fn=_bound,
        )
        try:
            deadline = time.monotonic() + limit_seconds
            tail = b""
            while time.monotonic() < deadline:
                with suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), _POLL_SECONDS)
                    return False
                tail = tail[1 - len(_TEST_START) :] + printed.read()  # CUnit does not buffer its output
                if _TEST_START in tail:
                    deadline = time.monotonic() + limit_seconds
            return True
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


def _bound() -> None:
    """Limit the size of the tool's output file, and make the tool die with its parent. Used as ``preexec_fn``."""
    die_with_parent()
    resource.setrlimit(resource.RLIMIT_FSIZE, (MAXIMUM_OUTPUT_BYTES, MAXIMUM_OUTPUT_BYTES))
