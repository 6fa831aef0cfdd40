"""The parser of ``host:port``."""

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address, parse_address, parse_host


@pytest.mark.parametrize("host", ["192.0.2.1", "a.example", "2001:db8::1", "::", "fe80::1%eth0", "::ffff:192.0.2.1"])
def test_formatted_address_is_parsed_back(host):
    text = str(Address(host, 3261))
    assert parse_address(text, "key") == (host, 3261)
    assert parse_address(text.removesuffix(":3261"), "key", default_port=7) == (host, 7)


@pytest.mark.parametrize("default_port", [None, 3260])
@pytest.mark.parametrize("text", ["2001:db8::1", "::1", "2001:db8::1:3260", "fe80::1%eth0:3260"])
def test_ipv6_address_without_brackets_is_refused(text, default_port):
    with pytest.raises(UserError, match=f"^key: '{text}' is not an address: an IPv6 address must be in brackets"):
        parse_address(text, "key", default_port)


@pytest.mark.parametrize("text", ["", ":1", "[::1", "::1]:1", "[::1]1", "[2001:db8:]:1", "a]:1", "a\nb:1", "a:"])
def test_malformed_address_is_refused(text):
    with pytest.raises(UserError, match="is not an address"):
        parse_address(text, "key", default_port=3260)


def test_incomplete_ipv6_host_is_refused():
    assert parse_host("2001:db8::1", "--address", "--port") == "2001:db8::1"
    with pytest.raises(UserError, match="not an address"):
        parse_host("2001:db8:", "--address", "--port")
