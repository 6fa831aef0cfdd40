"""A fixture that runs a test twice: with the embedded witness, and as a system test with etcd."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from scripts.harness.witness import EtcdProcess, WitnessProcess


@pytest.fixture(name="witness", params=["embedded", pytest.param("etcd", marks=pytest.mark.system)])
async def each_witness(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[WitnessProcess]:
    if request.param == "etcd":
        request.getfixturevalue("require_tool")("etcd")
    async with (EtcdProcess if request.param == "etcd" else WitnessProcess)(tmp_path) as witness:
        await witness.until_serving()
        yield witness
