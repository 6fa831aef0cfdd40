"""A ``linux_host`` and an array that the tests share, and the machines of the guides."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
import pytest_asyncio

from target.testing.linux.host import LinuxHost
from target.testing.linux.network import LinuxNetwork
from tests.support.guide_hosts import GuideHosts
from tests.system.linux.linux_array import TARGET, LinuxArray
from tests.system.linux.linux_pair import LinuxPair
from tests.system.linux.shell import PACKAGES, Shell


@pytest.fixture
def machines(linux_host) -> GuideHosts:
    return GuideHosts(linux_host)


@pytest.fixture(scope="session")
def shared_host() -> Iterator[LinuxHost]:
    with LinuxNetwork() as network:
        yield network.add_host(packages=PACKAGES)


@pytest.fixture
def shell(shared_host: LinuxHost) -> Iterator[Shell]:
    with closing(Shell(shared_host)) as shell:
        yield shell


@pytest.fixture
def new_shell(linux_host) -> Callable[[], Shell]:
    """A function that boots another host, for a test that would leave its traces in the shared one."""
    return lambda: Shell(linux_host(packages=PACKAGES))


@pytest_asyncio.fixture(loop_scope="session")
async def pair(tmp_path: Path) -> AsyncIterator[LinuxPair]:
    async with LinuxPair(tmp_path) as pair:
        yield pair


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def one_array(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LinuxArray]:
    array = await LinuxArray(tmp_path_factory.mktemp("array")).start()
    yield array
    await array.stop()
    assert "Traceback" not in array.log, array.log


@pytest_asyncio.fixture(loop_scope="session")
async def array(request: pytest.FixtureRequest, one_array: LinuxArray, shell: Shell) -> AsyncIterator[LinuxArray]:
    """The shared array, as the target of ``shell``. It is reset after a failed test, which could affect others."""
    shell.use(one_array.portals[1], TARGET, "_2")
    shell.use(one_array.portals[0], TARGET)
    failed_before = request.session.testsfailed
    yield one_array
    if request.session.testsfailed != failed_before:
        await one_array.start_afresh()
