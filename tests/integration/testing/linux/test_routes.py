"""The addresses that a Linux host may reach, and the names that it knows."""

import pytest

from storage_model.options.address import Address
from target.emulator.storage_network import get_alias
from target.testing.addresses import publishing
from target.testing.linux.routes import Routes

pytestmark = pytest.mark.sample("none")

HOSTS = {"alpha": "10.0.2.101", "beta": "10.0.2.102"}


def test_attached_fixture_is_unreachable_after_its_end():
    routes, address = Routes("alpha", HOSTS, set()), Address("127.0.0.1", 40123)
    with publishing(address, object()):
        assert routes.admit_portal(address) == get_alias(address) != address
    assert address not in routes.list_reachable()


@pytest.mark.parametrize("published", ["127.0.0.1", "0.0.0.0"])
def test_fixture_is_reachable_only_at_the_address_that_a_cut_names(published):
    routes = Routes("alpha", HOSTS, set())
    addresses = [Address(host, port) for host in ("127.0.0.1", "0.0.0.0") for port in (40123, 40124)]
    with publishing(Address(published, 40123), object()):
        assert list(filter(routes.can_reach, addresses)) == [Address("127.0.0.1", 40123)]
    assert not any(map(routes.can_reach, addresses))


def test_attached_portal_that_is_no_fixture_becomes_reachable():
    routes = Routes("alpha", HOSTS, set())
    assert routes.admit_portal(Address("localhost", 40123)) == Address("127.0.0.1", 40123)
    assert Address("127.0.0.1", 40123) in routes.list_reachable()


def test_portal_of_another_host_is_not_routed_to_the_uplink():
    routes, portal = Routes("alpha", HOSTS, set()), Address(HOSTS["beta"], 3260)
    assert routes.admit_portal(Address("beta", 3260)) == routes.admit_portal(portal) == portal
    routes.allow(portal)
    assert portal not in routes.list_reachable()


def test_each_boot_gets_the_names_that_a_crash_may_have_lost():
    hosts = {"alpha": HOSTS["alpha"]}
    routes = Routes("alpha", hosts, set())
    routes.take_setup()
    hosts.update(HOSTS)
    assert "10.0.2.102 beta" in routes.take_updates()
    assert "10.0.2.102 beta" not in routes.take_updates()
    assert "10.0.2.102 beta" in routes.take_setup()
