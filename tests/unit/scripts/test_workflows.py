"""The GitHub workflows only call the project's scripts. ``scripts/check-workflows`` checks their syntax."""

import os
import re

import pytest

from target.testing.harness.processes import ROOT

WORKFLOWS = ROOT / ".github/workflows"


@pytest.mark.parametrize("name", ["ci.yml", "release-check.yml"])
def test_each_step_calls_one_existing_script(name: str) -> None:
    text = (WORKFLOWS / name).read_text()
    commands = re.findall(r"\brun: *(.*)", text)
    assert commands
    for command in commands:
        assert re.fullmatch(r"(scripts|\.ci)/[\w .-]+", command), f"move the logic into a script: {command}"
        assert os.access(ROOT / command.split()[0], os.X_OK), f"no such script: {command}"
