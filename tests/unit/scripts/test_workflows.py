"""The GitHub workflows only call the project's scripts. ``scripts/check-workflows`` checks their syntax."""

import os
import re

import pytest

from target.testing.harness.processes import ROOT

WORKFLOWS = ROOT / ".github/workflows"


@pytest.mark.parametrize("name", ["ci.yml", "nightly.yml"])
def test_each_step_calls_one_existing_script(name: str) -> None:
    text = (WORKFLOWS / name).read_text()
    steps = [step for step in re.findall(r"\brun: *(.*)", text) if step != "${{ matrix.command }}"]
    matrices = re.findall(r"^ +command:\n((?: +- .*\n)+)", text, re.MULTILINE)
    commands = [*steps, *re.findall(r"- (.*)", "".join(matrices))]
    assert commands
    for command in commands:
        assert re.fullmatch(r"scripts/[\w ${}.-]+", command), f"move the logic into a script: {command}"
        assert os.access(ROOT / command.split()[0], os.X_OK), f"no such script: {command}"


def test_nightly_workflow_runs_every_stage() -> None:
    (listed,) = re.findall(r"stage: \[(.*)\]", (WORKFLOWS / "nightly.yml").read_text())
    defined = re.findall(r"^stage_(\w+)\(\)", (ROOT / "scripts/nightly").read_text(), re.MULTILINE)
    assert sorted(listed.split(", ")) == sorted(defined)
