"""The clusters that the tests of a file share. Each test finds its cluster whole, whichever test has run before."""

from contextlib import ExitStack
from functools import partial

import pytest

from pairvol.testing import LinuxNetwork
from tests.support.clusters.faults import start_service


@pytest.fixture(scope="module")
def shared_service(module_linux_cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("records")
    cluster = module_linux_cluster(files="/srv/shop", shared=directory)
    return cluster, start_service(cluster, directory)


@pytest.fixture
def sites(shared_service):
    return shared_service[0].sites


@pytest.fixture
def service(shared_service, request, record_property):
    """The service on a ``linux_cluster``. A test ends its own faults, so only a failed one needs a repair."""
    cluster, service = shared_service
    service.report = partial(record_property, request.node.name)
    failures = request.session.testsfailed
    assert cluster.nodes  # raises the cause of a failed repair
    yield service
    if request.session.testsfailed > failures:
        cluster.repair()


@pytest.fixture(scope="module")
def module_stack():
    with ExitStack() as stack:
        yield stack, []


@pytest.fixture
def without_shared_machines(module_stack):
    """End the file's machines for a test that builds its own, because an idle cluster needs processor time too."""
    stack, built = module_stack
    built.clear()
    stack.close()


@pytest.fixture
def machines(set_up_machines, module_stack, pairvol_report, request, tmp_path_factory, record_property):
    """The result of the file's fixture ``set_up_machines``. The test after a failed one gets new machines."""
    stack, built = module_stack
    failures = request.session.testsfailed
    if not built:
        stack.close()
        built.append(set_up_machines(stack.enter_context(LinuxNetwork()), tmp_path_factory.mktemp("records")))
    built[0].service.report = partial(record_property, request.node.name)
    yield built[0]
    if request.session.testsfailed > failures:
        built.clear()
