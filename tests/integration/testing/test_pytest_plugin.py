"""The plugin in a user's run of pytest that uses none of its fixtures."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.sample("none")

OLD_PYTEST = """
import inspect
import sys
import pytest

own_names = vars(pytest).copy()

def hookimpl(*, hookwrapper=False, optionalhook=False, tryfirst=False, trylast=False, mark=pytest.hookimpl):
    return mark(hookwrapper=hookwrapper, optionalhook=optionalhook, tryfirst=tryfirst, trylast=trylast)

pytest.hookimpl = hookimpl
del pytest.Stash, pytest.StashKey, pytest.Config, pytest.CallInfo, pytest.FixtureDef, pytest.FixtureRequest
import pairvol.pytest_plugin

for member in map(inspect.unwrap, vars(pairvol.pytest_plugin).values()):
    if inspect.isfunction(member) and member.__module__ == "pairvol.pytest_plugin":
        inspect.signature(member)  # evaluates the annotations

vars(pytest).update(own_names)
sys.exit(pytest.main(["-p", "pairvol.pytest_plugin", "-rN", "--disable-plugin-autoload"]))
"""
SUITE = """
from pairvol.testing import start_array

def test_state():
    with start_array() as array, array.record_writes() as log:
        array.device().write(7, b"x" * 512)
    assert all(state.read(7) == bytes(512) for state in log.crash_states())

def test_unrelated():
    assert 1 == 2
"""


def test_plugin_needs_only_the_names_of_pytest_6_and_adds_a_crash_state_to_its_own_failure(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    done = subprocess.run([sys.executable, "-c", OLD_PYTEST], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    own, unrelated = done.stdout.split("_ test_unrelated _")
    assert "while using crash state 2: power cut after write 1 (WRITE(10), LUN 0, LBA 7+1); lacks nothing" in own
    assert "2 failed" in unrelated and "crash state" not in unrelated
