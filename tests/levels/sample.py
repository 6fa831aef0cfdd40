"""The sample of the fast tests that ``scripts/test`` runs as the suite QUICK. CI runs the others in the suite SYSTEM.

The sample has nearly every unit test, and a scenario of each feature. It depends only on the names and the order of
the tests, so both levels divide them in the same way.
"""

from collections import defaultdict
from collections.abc import Iterable
from enum import Enum, auto


class Share(Enum):
    """The tests of a folder, a file or a function that are in the sample."""

    ALL = auto()
    ONE_CASE = auto()
    """Every test function, with the middle one of its parameter sets."""
    FIRST_TEST = auto()
    """The first test of each file, with its first parameter set."""
    NONE = auto()


SHARES = {
    # Sweeps over operation codes, crash points, formats and seeds
    "tests/conformance/scsi/": Share.ONE_CASE,
    "tests/campaigns/fuzz/": Share.ONE_CASE,
    "tests/robustness/": Share.ONE_CASE,
    "tests/campaigns/simulation/": Share.ONE_CASE,
    "tests/unit/backup/": Share.ONE_CASE,
    "tests/unit/iscsi/": Share.ONE_CASE,
    "tests/unit/replication/": Share.ONE_CASE,
    "tests/unit/snapshots/": Share.ONE_CASE,
    "tests/upgrade/test_api_format.py": Share.ONE_CASE,
    # Scenarios, of which each starts processes or a simulated installation
    "tests/integration/": Share.FIRST_TEST,
    "tests/robustness/test_damaged_state.py": Share.FIRST_TEST,
    "tests/robustness/test_unread_log_output.py": Share.FIRST_TEST,
    "tests/campaigns/simulation/test_active_active_scenarios.py": Share.FIRST_TEST,
    "tests/unit/tests/support/test_fork_server.py": Share.FIRST_TEST,
    # Scenarios and campaigns of which even the first takes seconds
    "tests/campaigns/chaos/": Share.NONE,
    "tests/campaigns/drills/test_drills.py::test_quick_sample": Share.NONE,
    "tests/integration/array/test_many_volumes.py": Share.NONE,
    "tests/integration/catalog/test_catalog.py": Share.NONE,
    "tests/integration/demo/test_demo.py": Share.NONE,
    "tests/integration/events/test_events.py": Share.NONE,
    "tests/integration/health/test_quorum_health.py": Share.NONE,
    "tests/integration/initiator_shim/test_race_campaign.py": Share.NONE,
    "tests/integration/initiator_shim/test_resource_agent.py": Share.NONE,
    "tests/integration/iscsi/test_dropped_sessions.py": Share.NONE,
    "tests/integration/management/": Share.NONE,
    "tests/integration/replication/test_python_calls.py": Share.NONE,
    "tests/integration/state/test_two_pass_copy.py": Share.NONE,
    "tests/campaigns/simulation/management/": Share.NONE,
    # The representatives of the management commands
    "tests/integration/management/services/web/": Share.FIRST_TEST,
    "tests/integration/management/test_host_commands.py": Share.FIRST_TEST,
    "tests/integration/management/test_http_api.py": Share.FIRST_TEST,
    "tests/integration/management/test_join.py": Share.FIRST_TEST,
    "tests/integration/management/test_snapshot_restore.py": Share.FIRST_TEST,
    "tests/campaigns/simulation/management/test_catalog.py": Share.FIRST_TEST,
    # File modes, which must be tested as an ordinary user. The rest runs as root.
    "tests/integration/cli/test_array_command.py::test_read_only_state_directory": Share.ALL,
    "tests/integration/cli/test_array_command.py::test_unusable_volume_file": Share.ALL,
}
"""The share of the tests whose IDs start with each key. The longest key applies; without one, the share is ALL."""


def select_sample(test_ids: Iterable[str]) -> set[str]:
    """Return the sample of ``test_ids``, which are pytest's IDs of the fast tests in the order of collection."""
    functions: dict[str, list[str]] = defaultdict(list)
    for test_id in test_ids:
        functions[test_id.partition("[")[0]].append(test_id)
    first_tests: dict[str, str] = {}
    sample: set[str] = set()
    for function, cases in functions.items():
        first_test = first_tests.setdefault(function.partition("::")[0], cases[0])
        match SHARES.get(max(filter(function.startswith, SHARES), key=len, default=""), Share.ALL):
            case Share.ALL:
                sample.update(cases)
            case Share.ONE_CASE:
                sample.add(cases[len(cases) // 2])
            case Share.FIRST_TEST:
                sample.add(first_test)
    return sample
