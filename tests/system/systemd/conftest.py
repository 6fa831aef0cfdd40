"""A container with a real systemd. Needs root.

It runs Debian testing. ``PAIRVOL_SYSTEMD_SUITE=bookworm`` selects Debian 12, which has systemd 252.
"""

import os
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.system.linux.guest_files import GuestFilesMissing
from tests.system.systemd.container import UNITS, Container, booted
from tests.system.systemd.debian_root import debian_root


@pytest.fixture(scope="package")
def root(require_root: None, require_tool: Callable[[str], str], pytestconfig: pytest.Config) -> Iterator[Path]:
    for tool in ("apt-get", "unshare", "nsenter", "mount", "pivot_root"):
        require_tool(tool)

    def progress(line: str) -> None:
        with pytestconfig.pluginmanager.get_plugin("capturemanager").global_and_fixture_disabled():  # type: ignore[union-attr]
            print(f"\n{line}", end="", flush=True)

    suite = os.environ.get("PAIRVOL_SYSTEMD_SUITE", "testing")
    try:
        with debian_root(require_tool("debootstrap"), suite, progress) as path:
            yield path
    except GuestFilesMissing as error:
        pytest.fail(f"cannot build a root of Debian {suite}: {error}", pytrace=False)


@pytest_asyncio.fixture(scope="package", loop_scope="session")
async def booted_container(root: Path, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Container]:
    async with booted(root, tmp_path_factory.mktemp("systemd")) as container:
        for unit in UNITS.glob("*.service"):
            container.write(f"/etc/systemd/system/{unit.name}", unit.read_text())
        yield container


@pytest.fixture
def container(booted_container: Container) -> Iterator[Container]:
    """The container with the shipped units installed and stopped, and without configuration, drop-ins or state."""
    cursor = booted_container.run("journalctl --sync; journalctl -n 1 -o cat --show-cursor").rpartition("cursor: ")[2]
    yield booted_container
    booted_container.run(
        "systemctl stop pairvol-shim pairvol; systemctl reset-failed;"
        "rm -rf /etc/pairvol /etc/systemd/system/pairvol-*.d /var/lib/private/pairvol /var/lib/pairvol;"
        "systemctl daemon-reload"
    )
    journal = booted_container.run(f"journalctl --sync; journalctl --after-cursor='{cursor}'")
    print(journal)  # pytest shows it if the test has failed
    assert "Traceback" not in journal
