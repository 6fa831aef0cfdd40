"""The commands for a host, if their values come from a hostile peer."""

import shlex

from target.api.commands.hosts import HostAddResult, HostPaths, HostShim, HostVolume, Portal, WwidChanges
from target.catalog.catalog import Account
from target.cli.commands.host import _format_added


def list_setup_lines(value: str) -> list[str]:
    volumes = HostVolume(value, 0, value), HostVolume(value, 1, value, needs_shim=True)
    site = HostPaths(value, value, (Portal(value, 1), Portal(value, 2)), volumes, logged_in=False)
    account = Account(value, value)
    host = HostAddResult(value, value, False, (), account, account, (site,), (), None, HostShim(value, value))
    return _format_added(host).split("\n")


def test_control_character_starts_no_line() -> None:
    lines = list_setup_lines("a\nreboot\x1b[2J")
    assert len(lines) == len(list_setup_lines("a"))
    assert all(line.isprintable() for line in lines)


def test_wwid_is_one_word() -> None:
    assert "multipath -a 'a;reboot'" in list_setup_lines("a;reboot")
    for line in WwidChanges({"db": "a;reboot"}, {"db": "b;reboot"}).list_steps():
        assert "reboot" not in shlex.shlex(line, posix=True, punctuation_chars=True)


def test_secret_may_start_with_a_hyphen() -> None:
    assert any(line.endswith(" -n node.session.auth.password -v -abc") for line in list_setup_lines("-abc"))
