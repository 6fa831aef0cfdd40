"""The commands that the manual shows, each with the machine of its prompt."""

import re
from typing import NamedTuple

from tests.support.pages import find_section, is_printed

PLACEHOLDERS = {
    "JOIN_TOKEN": re.compile(r"\bpv1[a-z0-9]{40,}"),
    "VAULT_TOKEN": re.compile(r"(?<=backup add NAME )[a-z0-9]{40,}"),
    "WWID": re.compile(r"\b3[0-9a-f]{32}\b"),
}
"""The words that stand for a value in an earlier output, with the pattern of that value."""


class Command(NamedTuple):
    """A command of a guide, with the machine in its prompt and the lines of output that the guide shows."""

    machine: str
    text: str
    shown: tuple[str, ...] = ()

    def check(self, status: int, output: str) -> None:
        """Assert that the command has succeeded, and has printed the lines shown. ``…`` matches any text."""
        assert status == 0, f"{self.machine}$ {self.text}\n{output}"
        for line in self.shown:
            assert is_printed(line, output), f"the page shows {line!r}, not\n{output}"


def list_commands(heading: str) -> list[Command]:
    """Return the commands between ``heading``, which must be unique in the manual, and the next heading."""
    commands = []
    for block in (each for each in find_section(heading).blocks if each.language == "console"):
        for line in map(str.strip, block.text.replace("\\\n", " ").splitlines()):
            if prompt := re.fullmatch(r"(\w*)\$ (.+)", line):
                commands.append(Command(prompt[1], prompt[2]))
            elif line not in ("", "…"):
                commands[-1] = commands[-1]._replace(shown=(*commands[-1].shown, line))
    assert commands, heading
    return commands


def parse_setup_line(text: str) -> tuple[str, str] | None:
    """Return the array's command and the host's name, if ``text`` is a line that sets up a host through ssh."""
    line = re.fullmatch(r"(.* --script) +\| +ssh (\w+) sh", text)
    return (line[1], line[2]) if line else None
