"""The stages of each level, in an order that keeps two cores busy. ``tests/README.md`` describes the levels."""

import os
from dataclasses import replace

from tests.levels.runner import Stage

# Some tests wait for timeouts, so there are more workers than cores. Each takes 10 s to collect the tests.
_WORKERS = min(len(os.sched_getaffinity(0)) + 1, 8)
_QUICK_TESTS = "scripts/test -q --suite quick --ignore tests/test_architecture.py"  # scripts/check runs that file
_SYSTEM_TESTS = "scripts/test --system -q --durations 20"
_GUEST_TESTS = "scripts/test --system -v --no-header -o console_output_style=times -o faulthandler_timeout=1800"
_BIN = '"${PAIRVOL_VENV:-.venv}/bin"'
_FETCH_GUEST = f"{_BIN}/pairvol guest fetch"
_GUEST_LAYERS = "--cluster", "--package fence-agents-mpath", "--package btrfs-progs xfsprogs"
_ON_NEWEST = 'export PYTHON=3.15 PAIRVOL_VENV="${PAIRVOL_VENV:-$PWD/.venv}-3.15";'
_LAZY_COMMANDS = "tests/documentation/test_documented_commands.py -k tutorial.md"  # so no fork server
_SIMULATE = "scripts/verify simulate --seed 0"  # fixed seeds, so that the result is repeatable

TEST = (
    Stage("check", "scripts/check"),
    # Without this stage, all workers of a first run would compile the same tests at the same time.
    Stage("compile", f"[ -d tests/unit/__pycache__ ] || {_QUICK_TESTS} --collect-only >/dev/null || true"),
    Stage("tests", f"{_QUICK_TESTS} --numprocesses {_WORKERS} --dist worksteal", after=("compile",)),
)

_CLUSTER = Stage("cluster", f"{_GUEST_TESTS} --exitfirst --suite failover", after=("guest",))
CI = (
    Stage("install", "scripts/test --install", is_prerequisite=True),
    # The README's two commands, scripts/demo and scripts/test, as an ordinary user on a machine that has only Python.
    Stage("readme", "scripts/verify debian", after=("install",)),
    Stage("pages", "scripts/check-workflows && scripts/check-shell && scripts/docs", after=("install",)),
    # The packages of CI's guests. A download would exceed the time limits of their tests.
    Stage("guest", " && ".join(f"{_FETCH_GUEST} {options}" for options in _GUEST_LAYERS), after=("install",)),
    _CLUSTER,
    # The other stages use the Python of .python-version.
    Stage("newest", f"{_ON_NEWEST} {_QUICK_TESTS} && {_SYSTEM_TESTS} {_LAZY_COMMANDS}", after=("pages",)),
    Stage(
        "system",
        f"{_SYSTEM_TESTS} --suite system --fork-server --numprocesses 4 --dist loadgroup",
        after=("readme", "newest", "cluster"),
    ),
)

RELEASE = (
    *(stage for stage in CI if stage is not _CLUSTER),
    # The cluster tests limit the pauses of a service, so they run alone.
    replace(
        _CLUSTER,
        command=f"{_GUEST_TESTS} --suite failover --suite clusters --numprocesses 2 --dist loadfile",
        after=("guest", "readme", "newest", "hosts", "upgrade", "seeds"),
    ),
    # Without KVM, each of these tests needs both cores to emulate its hosts.
    Stage("alua", f"{_GUEST_TESTS} --suite alua", after=("package", "campaigns")),
    Stage("hosts", f"{_BIN}/python scripts/bindings ceph && {_GUEST_TESTS} --suite hosts", after=("pages", "guest")),
    Stage("upgrade", f"{_SYSTEM_TESTS} --suite upgrade --fork-server", after=("readme",)),
    # The stage "system" needs both cores, so the others run before or after it.
    Stage("package", "scripts/release --trial", after=("system",)),
    Stage(
        "campaigns",
        f"{_SYSTEM_TESTS} --suite campaigns --fork-server --numprocesses 2 --dist worksteal",
        after=("system",),
    ),
    # The simulator has no real timeouts, so it can use the processor time that the other stages leave.
    Stage(
        "seeds",
        f"{_SIMULATE} --seeds 300 && {_SIMULATE} --seeds 100 --backups && {_SIMULATE} --seeds 100 --quorum",
        after=("install",),
        is_low_priority=True,
    ),
    # Last, because it needs an idle machine.
    Stage("benchmark", "scripts/bench --check", after=("alua",)),
)
