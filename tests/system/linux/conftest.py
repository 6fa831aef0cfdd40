"""Fixtures for Linux guests, their network and a shared array. They require root."""

import os
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from target.testing.harness.processes import ProcessFailed
from tests.system.linux.guest import Guest
from tests.system.linux.guest_files import GuestFiles, GuestFilesMissing, guest_files
from tests.system.linux.linux_array import LinuxArray
from tests.system.linux.network import Network

_TOOLS = ("apt-get", "dpkg", "unshare", "nsenter", "taskset", "ip", "ss")


@pytest.fixture(scope="session")
def linux_files(require_root: None, require_tool: Callable[[str], str]) -> Iterator[GuestFiles]:
    """The guest's kernel and programs, downloaded on first use."""
    for tool in _TOOLS:
        require_tool(tool)
    try:
        with guest_files() as files:
            print(f"the guests' kernel: Linux {files.kernel_version}")
            yield files
    except GuestFilesMissing as error:
        pytest.fail(f"the guest's packages cannot be fetched: {error}", pytrace=False)


@pytest.fixture(scope="session")
def linux_directory(linux_files: GuestFiles) -> Iterator[Path]:
    """Directory for logs and volumes. Its path must be short, because the guest kernel creates a socket in it."""
    if requested := os.environ.get("PAIRVOL_LINUX_DIR"):
        Path(requested).mkdir(parents=True)
        yield Path(requested).resolve()
        return
    with tempfile.TemporaryDirectory(prefix="pairvol-linux-") as directory:
        yield Path(directory)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def network(linux_directory: Path) -> AsyncIterator[Network]:
    try:
        network = await Network.start(linux_directory)
    except ProcessFailed as error:
        pytest.fail(f"no network for the guest: {error}", pytrace=False)
    yield network
    await network.stop()


async def _boot(number: int, files: GuestFiles, network: Network, directory: Path) -> Guest:
    try:
        return await Guest.boot(number, files, network, directory)
    except ProcessFailed as error:
        pytest.fail(str(error), pytrace=False)


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def guest(linux_files: GuestFiles, linux_directory: Path, network: Network) -> AsyncIterator[Guest]:
    """The first guest: a Linux machine with open-iscsi."""
    guest = await _boot(1, linux_files, network, linux_directory)
    yield guest
    await guest.power_off()


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def second_guest(linux_files: GuestFiles, linux_directory: Path, network: Network) -> AsyncIterator[Guest]:
    guest = await _boot(2, linux_files, network, linux_directory)
    yield guest
    await guest.power_off()


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def one_array(linux_directory: Path, network: Network) -> AsyncIterator[LinuxArray]:
    directory = linux_directory / "array"
    directory.mkdir()
    array = await LinuxArray(network, directory).start()
    yield array
    await array.stop()
    assert "Traceback" not in array.log, array.log


@pytest_asyncio.fixture(loop_scope="session")
async def array(request: pytest.FixtureRequest, one_array: LinuxArray) -> AsyncIterator[LinuxArray]:
    """The shared array. It is reset after a failed test, so that the failure does not cascade."""
    failed_before = request.session.testsfailed
    yield one_array
    if request.session.testsfailed != failed_before:
        await one_array.start_afresh()
