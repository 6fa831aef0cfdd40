"""Short end-to-end tests of ``scripts/verify chaos active-active``, with real arrays and a real witness."""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.support.client_tools import run_script

pytestmark = pytest.mark.sample("none")

run_campaign = partial(run_script, "tests.campaigns.chaos", "active-active", seconds=120.0)
FAULTS = ("array A killed", "array B frozen", "machine B paused", "link cut", "witness lost, then the link")


@pytest.mark.slow
@pytest.mark.suite("tools")
async def test_io_is_linearizable_and_survives_faults(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    require_tool("etcd")
    faults = [word for fault in FAULTS for word in ("--fault", fault)]
    status, output = await run_campaign(
        "--seed", "1", "--seconds", "4", "--directory", str(tmp_path / "drill"), *faults
    )
    assert status == 0, output
    for fault in FAULTS:
        silence = re.search(rf"^{fault}: ([0-9.]+) s without an answer", output, re.MULTILINE)
        assert silence and float(silence[1]) < 8, output
    assert re.search(r"^[1-9]\d{3,} commands of 10 hosts; 0 violations$", output, re.MULTILINE), output


async def test_unknown_fault_is_a_usage_error() -> None:
    status, output = await run_campaign("--witness", "built-in", "--fault", "earthquake")
    assert status == 2 and "earthquake" in output


async def test_missing_etcd_is_a_usage_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    status, output = await run_campaign()
    assert status == 2 and "use --witness built-in" in output
