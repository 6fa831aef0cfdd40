"""Helpers that run a command to its end and check its one-line error message."""

import asyncio
import ctypes
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from target.testing.harness.processes import run_to_end

ANY = ("--portal", "127.0.0.1:0")
_TIMEOUT_SECONDS = 20
_PR_CAPBSET_DROP = 24
_CAP_DAC_OVERRIDE = 1
_CAP_NET_BIND_SERVICE = 10


def _without_privileges() -> None:
    """Drop capabilities in the child before exec, so that file modes and privileged ports also apply to root."""
    for capability in (_CAP_DAC_OVERRIDE, _CAP_NET_BIND_SERVICE):
        ctypes.CDLL(None).prctl(_PR_CAPBSET_DROP, capability)


def run(
    *arguments: str, command: Sequence[str] = ("serve",), module: str = "target"
) -> subprocess.CompletedProcess[str]:
    """Run ``pairvol COMMAND``, or another ``module``, and capture its output. Raises TimeoutError after 20 s."""
    command = [sys.executable, "-m", module, *command, *arguments]
    with ThreadPoolExecutor(1) as thread:  # this thread may already run an event loop
        return subprocess.CompletedProcess(
            command, *thread.submit(asyncio.run, run_to_end(command, _TIMEOUT_SECONDS)).result()
        )


def assert_user_error(arguments: Sequence[str], *parts: str) -> None:
    """Assert that the array exits with status 2, no output, and one error line that contains all ``parts``."""
    result = run(*arguments)
    assert_refusal(result.returncode, result.stdout, result.stderr, parts)


def assert_user_error_without_privileges(arguments: Sequence[str], *parts: str) -> None:
    """Do what :func:`assert_user_error` does, with an array that is subject to file modes and privileged ports."""
    command = [sys.executable, "-m", "target", "serve", *arguments]
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS, preexec_fn=_without_privileges
    )
    assert_refusal(result.returncode, result.stdout, result.stderr, parts)


def assert_refusal(status: int, output: str, errors: str, parts: Sequence[str]) -> None:
    lines = errors.splitlines()
    assert len(lines) == 1, errors
    assert lines[0].startswith("pairvol: ")
    for part in parts:
        assert part in lines[0]
    assert (status, output) == (2, "")
