"""The assignment of tests to suites. A stage of a level, or a campaign of ``scripts/verify``, runs each suite.

A test that is fast and needs only Python is in QUICK if ``sample.py`` selects it, and otherwise in SYSTEM. Any other
test is in SYSTEM unless ``PREFIXES`` lists it. CI therefore runs a new test by default.
"""

import re
from enum import StrEnum, auto


class Suite(StrEnum):
    """A value of pytest's option ``--suite``."""

    # scripts/test
    QUICK = auto()

    # .ci/run
    SYSTEM = auto()
    FAILOVER = auto()

    # scripts/check-release
    CLUSTERS = auto()
    HOSTS = auto()
    CAMPAIGNS = auto()
    UPGRADE = auto()
    PACKAGE = auto()

    # scripts/verify
    CEPH = auto()
    COMMANDS = auto()
    LINUX = auto()
    SYSTEMD = auto()
    TOOLS = auto()


_FIXTURE = "tests/system/clusters/test_linux_cluster.py"
PREFIXES = {
    Suite.FAILOVER: (
        f"{_FIXTURE}::test_service_survives",
        f"{_FIXTURE}::test_pacemaker_fences",
        f"{_FIXTURE}::test_new_cluster",
        f"{_FIXTURE}::test_resources_are",
        f"{_FIXTURE}::test_failed_step",
        f"{_FIXTURE}::test_thawed_owner",
        f"{_FIXTURE}::test_no_fault_so_far",
        f"{_FIXTURE}::test_planned_stop",
        f"{_FIXTURE}::test_service_does_not_wait",
    ),
    Suite.HOSTS: (
        "tests/system/linux/test_aborted_commands.py",
        "tests/system/linux/test_kernels.py",
        "tests/system/linux/test_initiator.py::test_discovery",
        "tests/system/linux/test_initiator.py::test_login[mutual CHAP",
        "tests/system/linux/test_initiator.py::test_persistent_reservations",
        "tests/system/linux/test_initiator.py::test_ext4_keeps_its_files",
        "tests/system/linux/test_initiator.py::test_fio",
        "tests/system/linux/test_initiator.py::test_array_restart_under_io",
        "tests/system/linux/test_initiator.py::test_power_cut_of_the_array",
        "tests/system/clusters/test_lvm_stores.py::test_host_commits_through_trim_growth_and_a_hung_neighbour[thin",
        "tests/system/systemd/test_installer.py",
        "tests/system/systemd/test_units.py::test_data_survives_a_restart",
        "tests/system/systemd/test_units.py::test_init_starts_the_service",
        "tests/system/systemd/test_units.py::test_killed_array_is_restarted",
        "tests/system/systemd/test_units.py::test_upgrade_keeps_the_service_running",
        "tests/system/ceph/test_one_gateway.py::test_writes_unmap_and_resize",
        "tests/system/ceph/test_one_gateway.py::test_change_without_a_flush",
        "tests/system/ceph/test_two_gateways.py::test_the_standby_takes_over",
        "tests/system/ceph/test_two_sites.py::test_add_grow_snapshot_restore_and_failover",
    ),
    Suite.CAMPAIGNS: (
        "tests/campaigns/drills/",
        "tests/integration/iscsi/test_libiscsi_suites.py",
        "tests/campaigns/model_check/",
        "tests/campaigns/simulation/",
    ),
    Suite.UPGRADE: (
        "tests/upgrade/test_earlier_cluster.py::test_agents_of_this_and_the_previous_release_fence_each_other",
        "tests/upgrade/test_earlier_cluster.py::test_service_starts_on_either_node_and_fails_over[node2",
        "tests/upgrade/test_paced_renewal.py",
        "tests/upgrade/test_peer_version.py",
        "tests/upgrade/test_upgrade.py",
        "tests/integration/scripts/test_version.py",
    ),
    Suite.PACKAGE: ("tests/integration/scripts/test_wheel.py",),
    Suite.CEPH: ("tests/system/ceph/",),
    Suite.COMMANDS: (
        "tests/campaigns/simulation/management/test_contract.py::test_all_commands",
        "tests/campaigns/simulation/management/test_fence_losses.py::test_fenced_host_cannot_write",
        "tests/campaigns/simulation/management/test_interruptions.py::test_no_command_is_left_half_done",
        "tests/system/automation/",
    ),
    Suite.LINUX: ("tests/system/linux/",),
    Suite.CLUSTERS: ("tests/system/clusters/",),
    Suite.SYSTEMD: ("tests/system/systemd/",),
    Suite.TOOLS: ("tests/campaigns/chaos/", "tests/integration/scripts/test_bench_command.py"),
}
"""The starts of the IDs of each suite's system tests. A campaign includes the basic tests that a level also runs."""


def find_suites(system_test_id: str, marked: set[Suite]) -> set[Suite]:
    """Return the suites of a test that is slow, or needs root or other programs."""
    if marked:
        return marked
    listed = {suite for suite, prefixes in PREFIXES.items() if system_test_id.startswith(prefixes)}
    if Suite.COMMANDS in listed:
        listed.discard(Suite.CAMPAIGNS)  # which has the rest of the simulator's tests
    return listed or {Suite.SYSTEM}


def can_have_tests(suite: Suite, file: str, source: str) -> bool:
    """Return whether ``file``, a path relative to the checkout, must be imported to collect ``suite``."""
    if suite not in PREFIXES or re.search(rf'mark\.suite\([^)]*"{suite}"', source):
        return True
    return any(file.startswith(prefix.partition("::")[0]) for prefix in PREFIXES[suite])
