"""Parsing and error messages of ``[[portal_groups]]``, ``--portal`` and ``--advertise``."""

from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.standards.scsi_target_port_groups import AccessState
from target.configuration.portals import PortalGroupConfig, all_portal_groups
from target.testing.harness.processes import ROOT
from tests.support.configuration import load_configuration, parse_config

HEAD = '[array]\nportals = ["127.0.0.1:3260"]\n[[volumes]]\nname = "v"\nsize = "1MiB"\n'
GOOD = (
    HEAD
    + """
[[portal_groups]]
tag = 7
portals = ["127.0.0.1:3270", "[::1]:3270"]
alua = "standby"
redirect = "[2001:db8::1]:3260"

[[portal_groups]]
tag = 1
alua = "active/non-optimized"
advertise = "203.0.113.5:3260"
"""
)


def groups_of(text: str) -> tuple[PortalGroupConfig, ...]:
    config = parse_config(text, "f.toml")
    return all_portal_groups(config.portals, config.portal_groups)


def test_valid_groups_are_parsed() -> None:
    assert groups_of(GOOD) == (
        PortalGroupConfig(
            tag=1,
            portals=(Address("127.0.0.1", 3260),),
            access_state=AccessState.ACTIVE_NON_OPTIMIZED,
            advertise=("203.0.113.5:3260",),
        ),
        PortalGroupConfig(
            tag=7,
            portals=(Address("127.0.0.1", 3270), Address("::1", 3270)),
            access_state=AccessState.STANDBY,
            redirect="[2001:db8::1]:3260",
        ),
    )  # fmt: skip


def test_group_1_is_the_default() -> None:
    assert groups_of(HEAD) == (PortalGroupConfig(tag=1, portals=(Address("127.0.0.1", 3260),)),)


def test_port_0_is_not_a_duplicate_address() -> None:
    text = HEAD.replace("3260", "0") + '[[portal_groups]]\ntag = 2\nportals = ["127.0.0.1:0", "127.0.0.1:0"]\n'
    assert len(groups_of(text)[1].portals) == 2


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("tag = 7", "tag = 0", "f.toml: portal_groups[0].tag = 0 must be 1 to 65535"),
        ("tag = 7", "tag = 65536", "f.toml: portal_groups[0].tag = 65536 must be 1 to 65535"),
        ("tag = 7\n", "",
         "f.toml: portal_groups[0].tag is missing; add it; pairvol config example site-a prints a complete file"),
        ("tag = 1\n", "tag = 7\nportals = ['h:1']\n",
         "f.toml: portal_groups[1].tag = 7 is used twice; change one of them"),
        ("tag = 1\n", "tag = 1\nportals = ['h:1']\n",
         "f.toml: portal_groups[1].portals: set the portals of group 1 in array.portals instead"),
        ("tag = 1\n", "tag = 2\n", "f.toml: portal_groups[1].portals must name 1 to 64 addresses"),
        ('"127.0.0.1:3270"', '"127.0.0.1:3260"',
         "f.toml: portal_groups[0].portals: '127.0.0.1:3260' belongs to portal group 1 already;"
         " " 'choose another address or port'),
        ('"127.0.0.1:3270"', '"127.0.0.1"', "f.toml: portal_groups[0].portals: '127.0.0.1' is not an address"
         ": the port is missing; give HOST:PORT, such as 192.0.2.1:3260 or [2001:db8::1]:3260"),
        ('"standby"', '"offline"', "f.toml: portal_groups[0].alua = 'offline' must be one of active/optimized,"
         " active/non-optimized, standby, unavailable"),
        ('"standby"', "2", "f.toml: portal_groups[0].alua = 2 must be text"),
        ('"[2001:db8::1]:3260"', '"h:0"',
         "f.toml: portal_groups[0].redirect = 'h:0': initiators cannot connect to port 0; give the actual port"),
        ('"[2001:db8::1]:3260"', '"[::1]:3270"',
         "f.toml: portal_groups[0].redirect = '[::1]:3270' is a portal of the group itself;"
         " " 'give a portal of another group'),
        ('alua = "active/non-optimized"', 'redirect = "127.0.0.1:3260"',
         "f.toml: portal_groups[1].redirect = '127.0.0.1:3260' is a portal of the group itself;"
         " " 'give a portal of another group'),
        ('"203.0.113.5:3260"', '"0.0.0.0:3260"', "f.toml: portal_groups[1].advertise = '0.0.0.0:3260':"
         " wildcard address; give the address that initiators connect to"),
        ('"203.0.113.5:3260"', '["203.0.113.5:0"]',
         "f.toml: portal_groups[1].advertise = '203.0.113.5:0': initiators cannot connect to port 0;"
         " give the actual port"),
        ('"203.0.113.5:3260"', "3260", "f.toml: portal_groups[1].advertise: '3260' is not an address"
         ": the port is missing; give HOST:PORT, such as 192.0.2.1:3260 or [2001:db8::1]:3260"),
        ('"203.0.113.5:3260"', '"a.example,b.example:3260"', "f.toml: portal_groups[1].advertise:"
         " 'a.example,b.example:3260' is not an address: the host must be a name or an IP address;"
         " give HOST:PORT, such as 192.0.2.1:3260 or [2001:db8::1]:3260"),
        ('alua = "standby"', 'aula = "standby"',
         "f.toml: portal_groups[0].aula is not a known key: did you mean alua?"),
    ],
)  # fmt: skip
def test_invalid_group_gives_the_exact_error(old: str, new: str, message: str) -> None:
    assert GOOD.count(old) == 1
    with pytest.raises(UserError) as caught:
        parse_config(GOOD.replace(old, new), "f.toml")
    assert str(caught.value) == message


def test_too_many_groups_are_rejected() -> None:
    sections = "".join(f'[[portal_groups]]\ntag = {tag}\nportals = ["h:{tag}"]\n' for tag in range(2, 68))
    with pytest.raises(UserError, match=r"f\.toml: 66 portal_groups, at most 64 are possible"):
        parse_config(HEAD + sections, "f.toml")


def parse_portals(*portals: str) -> dict[int, tuple[tuple[str, int], ...]]:
    arguments = [argument for portal in portals for argument in ("--portal", portal)]
    config, _ = load_configuration(["--volume", "1MiB", *arguments])
    return {group.tag: group.portals for group in all_portal_groups(config.portals, config.portal_groups)}


def test_portals_on_the_command_line() -> None:
    assert parse_portals() == {1: (("127.0.0.1", 3260),)}
    assert parse_portals("127.0.0.1:1", "[::1]:2,1", "127.0.0.1:3,5") == {
        1: (("127.0.0.1", 1), ("::1", 2)),
        5: (("127.0.0.1", 3),),
    }
    assert parse_portals("127.0.0.1:3,5") == {5: (("127.0.0.1", 3),)}  # group 1 gets no default portal


@pytest.mark.parametrize("tag", ["", "0", "65536", "x", "1,2", "-1"])
def test_invalid_tag_on_the_command_line_is_rejected(tag: str) -> None:
    with pytest.raises(UserError, match="is not a portal group tag"):
        parse_portals(f"127.0.0.1:1,{tag}")


def test_the_command_line_replaces_the_portals_of_the_groups_it_names(tmp_path: Path) -> None:
    file = tmp_path / "a.toml"
    file.write_text(GOOD)
    config, _ = load_configuration(["--config", str(file), "--portal", "127.0.0.1:9,7"])
    one, seven = all_portal_groups(config.portals, config.portal_groups)
    assert one.portals == (("127.0.0.1", 3260),)
    assert (seven.portals, seven.access_state) == ((("127.0.0.1", 9),), AccessState.STANDBY)


def advertised(*arguments: str) -> dict[int, tuple[str, ...]]:
    config, _ = load_configuration(["--volume", "1MiB", *arguments])
    return {group.tag: group.advertise for group in all_portal_groups(config.portals, config.portal_groups)}


def test_advertised_addresses_on_the_command_line() -> None:
    assert advertised() == {1: ()}
    assert advertised("--advertise", "203.0.113.5:3260", "--advertise", "[2001:db8::5]:3260,1") == {
        1: ("203.0.113.5:3260", "[2001:db8::5]:3260")
    }
    two = advertised("--portal", "127.0.0.1:0", "--portal", "127.0.0.1:0,2", "--advertise", "array.example:3260,2")
    assert two == {1: (), 2: ("array.example:3260",)}


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        ("203.0.113.5", "--advertise: '203.0.113.5' is not an address"),
        ("[::]:3260", r"--advertise = '\[::\]:3260': wildcard address"),
        ("203.0.113.5:0", "initiators cannot connect to port 0; give the actual port"),
        ("203.0.113.5:3260,2", r"there is no portal group 2 \(--portal HOST:PORT,2 creates it\)"),
        ("203.0.113.5:3260,x", "--advertise 203.0.113.5:3260,x: 'x' is not a portal group tag"),
    ],
)
def test_invalid_advertise_option_is_rejected(argument: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        advertised("--advertise", argument)


def test_example_file_is_valid() -> None:
    sample = ROOT / "scripts" / "examples" / "two-ports.toml"
    config = parse_config(sample.read_text(encoding="utf-8"), "two-ports.toml")
    states = {group.tag: group.access_state for group in all_portal_groups(config.portals, config.portal_groups)}
    assert states == {1: AccessState.ACTIVE_OPTIMIZED, 2: AccessState.ACTIVE_NON_OPTIMIZED}
