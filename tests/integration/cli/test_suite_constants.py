"""A test target accepts the names and secrets of a suite that was written for tgt, and ``run`` shows what happens."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from pairvol.testing import start_array

pytestmark = pytest.mark.sample("none")

ACCESS = "--access=chap-user=suite,chap-secret-env=SECRET"
LOG_IN = "import os, sys, pairvol.testing as t; t.Device(os.environ['ISCSI_URL'], chap=sys.argv[1:]).send('00' * 6)"


def pairvol(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = sys.executable, "-m", "target", *arguments
    return subprocess.run(command, env=os.environ | {"SECRET": "8 bytes."}, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("name", ["iqn.suite.target", "iqn.2007-10.Com.Example:Disk_1", "target0"])
def test_fixture_accepts_any_name_and_short_secrets(name: str) -> None:
    with closing(start_array(iqn=name, chap=("suite", "short", "target", "other"))) as array:
        assert array.device().inquiry().vendor == "PAIRVOL"


@pytest.mark.slow
def test_run_warns_of_a_short_secret_and_prints_the_trace() -> None:
    done = pairvol(
        "run", "--iqn=iqn.suite", ACCESS, "--trace=cdb", "--", sys.executable, "-c", LOG_IN, "suite", "8 bytes."
    )
    assert done.returncode == 0 and "under 12 bytes" in done.stderr
    assert "TEST UNIT READY" in done.stderr and "logged in" not in done.stderr


@pytest.mark.slow
def test_run_prints_the_reason_for_a_refused_login() -> None:
    done = pairvol("run", ACCESS, "--", sys.executable, "-c", LOG_IN, "suite", "mistyped")
    assert done.stderr.count("WARNING pairvol.iscsi") == 2


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--two-sites", "--two-sites --quorum --witness"])
def test_run_without_a_fault_prints_nothing(options: str) -> None:
    assert pairvol("run", *options.split(), "--", "true").stderr == ""


@pytest.mark.slow
@pytest.mark.parametrize(("option", "error"), [("--iqn=iqn.suite", "not an iSCSI name"), (ACCESS, "12 to 255 bytes")])
def test_other_arrays_keep_the_rules(option: str, error: str) -> None:
    assert error in pairvol("serve", "--volume=1M", "--portal=127.0.0.1:0", option).stderr
