"""A machine with a real systemd, on which ``scripts/install`` has run. Needs root.

It runs Debian 13. ``PAIRVOL_SYSTEMD_SUITE=bookworm`` selects Debian 12, which has systemd 252.
"""

import os
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.system.debian_packages import PackagesMissing
from tests.system.debian_root import debian_root
from tests.system.systemd.machine import PACKAGES, SOURCE, USER, Machine, fresh_machine


@pytest.fixture(scope="package")
def root(require_root: None, require_tool: Callable[[str], str], pytestconfig: pytest.Config) -> Iterator[Path]:
    for tool in ("apt-get", "unshare", "nsenter", "mount", "pivot_root"):
        require_tool(tool)

    def progress(line: str) -> None:
        with pytestconfig.pluginmanager.get_plugin("capturemanager").global_and_fixture_disabled():  # type: ignore[union-attr]
            print(f"\n{line}", end="", flush=True)

    suite = os.environ.get("PAIRVOL_SYSTEMD_SUITE", "trixie")
    try:
        with debian_root(require_tool("debootstrap"), suite, progress, PACKAGES) as path:
            yield path
    except PackagesMissing as error:
        pytest.fail(f"cannot build a root of Debian {suite}: {error}", pytrace=False)


@pytest_asyncio.fixture(scope="package", loop_scope="session")
async def installed_machine(root: Path, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Machine]:
    async with fresh_machine(root, "berlin", tmp_path_factory.mktemp("systemd")) as machine:
        machine.run(f"sudo {SOURCE}/scripts/install", user=USER, is_online=True)
        machine.run("systemd-sysusers --inline 'u pairvol -'")  # as --systemd does, which not every test uses
        yield machine


@pytest.fixture
def machine(installed_machine: Machine) -> Iterator[Machine]:
    """The machine with its units stopped, and without configuration, drop-ins or state. It has the host's network."""
    cursor = installed_machine.run("journalctl --sync; journalctl -n 1 -o cat --show-cursor").rpartition("cursor: ")[2]
    yield installed_machine
    installed_machine.run(
        "systemctl disable --now pairvol-shim pairvol pairvol-witness || true; systemctl reset-failed;"
        "systemctl stop 'pairvol-paths.*' 'pairvol-shim-port@*' || true; rm -f /etc/udev/rules.d/*-pairvol.rules;"
        "rm -rf /etc/pairvol /etc/systemd/system/pairvol*.d /var/lib/pairvol /var/lib/pairvol-witness;"
        "systemctl daemon-reload"
    )
    journal = installed_machine.run(f"journalctl --sync; journalctl --after-cursor='{cursor}'")
    print(journal)  # pytest shows it if the test has failed
    assert "Traceback" not in journal
