"""The locked versions in ``scripts/lib/constraints.txt`` agree with pyproject.toml, and the scripts install them."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from scripts.packaging.requirements import read_requirements
from target.testing.harness.processes import ROOT

CONSTRAINTS = "scripts/lib/constraints.txt"
_PIN = re.compile(r"([a-z0-9-]+)==([\w.]+)(?: ; [\w .'<>=!*()]+)?")


def read_lines() -> list[str]:
    return [line for line in (ROOT / CONSTRAINTS).read_text().splitlines() if not line.startswith("#")]


def test_each_line_is_an_exact_version_without_a_url_or_an_option() -> None:
    assert [line for line in read_lines() if not _PIN.fullmatch(line)] == []


def test_each_requirement_is_locked_within_its_range() -> None:
    pins = _PIN.findall("\n".join(read_lines()))
    for requirement in map(Requirement, read_requirements()):
        versions = [version for name, version in pins if name == canonicalize_name(requirement.name)]
        assert versions, f"{requirement} is not locked; run scripts/lock"
        assert all(version in requirement.specifier for version in versions), f"{requirement}: run scripts/lock"


@pytest.mark.sample("none")
def test_environment_gets_the_constraints_and_is_installed_again_only_if_they_change(tmp_path: Path) -> None:
    constraints = tmp_path / "a checkout" / "constraints.txt"
    constraints.parent.mkdir()
    script = """
        unset PYTHON
        . scripts/lib/environment.sh
        PAIRVOL_VENV=$1 PAIRVOL_CONSTRAINTS=$2
        "$3" -m venv --without-pip "$PAIRVOL_VENV"
        install /dev/null "$PAIRVOL_VENV/bin/pip"
        pairvol_pip_install() { echo "$PIP_CONSTRAINT $PIP_BUILD_CONSTRAINT"; }
        for version in 1 1 2; do
            echo "ruff==$version" | tee "$PAIRVOL_CONSTRAINTS"
            pairvol_venv check
        done
    """
    command = ["bash", "-ec", script, "bash", str(tmp_path / "venv"), str(constraints), sys.executable]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True, timeout=120).stdout
    install = f"{constraints.as_uri()} {constraints.as_uri()}"
    assert output.splitlines() == ["ruff==1", install, "ruff==1", "ruff==2", install]
