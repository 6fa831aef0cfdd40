"""Advised commands. Each is a request with the losses that it accepts, and becomes a command line only for printing."""

import shlex
from collections.abc import Iterable
from dataclasses import replace
from typing import Self

from storage_model.formats import Message
from storage_model.shell import format_command
from target.api.plan import Loss, LossKind, format_accept

RESYNC = "pair resync"
TAKEOVER = "pair takeover"

_COMMANDS_ON_STORES = ("volume accept", "volume move", "volume remove", "volume set")
"""The commands that give up snapshots or a WWID only together with the data of a store."""
_NOUNS_FROM_PEER = ("backup", "config", "host", "init", "site", "snapshot", "token", "volume", "witness")
"""The commands that the peer may advise. ``run``, for example, would execute its arguments."""


class AdvisedOption(Message, frozen=True):
    """The option ``--NAME VALUE``. A flag has no value."""

    name: str
    value: str = ""


class Advice(Message, frozen=True):
    """One request of ``command``, such as "pair resync". ``operands`` are its positional arguments."""

    command: str
    operands: tuple[str, ...] = ()
    options: tuple[AdvisedOption, ...] = ()
    accepted: tuple[Loss, ...] = ()

    @property
    def discards_data(self) -> bool:
        """True if the request would be harmful once the situation has changed, so that it must expire."""
        kinds = {loss.kind for loss in self.accepted}
        if LossKind.DATA in kinds or self.has_option("overwrite"):
            return True
        return self.command in _COMMANDS_ON_STORES and bool(kinds & {LossKind.SNAPSHOTS, LossKind.HOST_DISK})

    def get_option(self, name: str) -> str | None:
        return next((option.value for option in self.options if option.name == name), None)

    def has_option(self, name: str) -> bool:
        return self.get_option(name) is not None

    def with_options(self, **values: str | bool) -> Self:
        """Return the request with further options. True is a flag, and False or "" omits the option.

        ``new_wwid`` stands for ``--new-wwid``, and ``from_`` for ``--from``.
        """
        options = list(self.options)
        for keyword, value in values.items():
            if value:
                name = keyword.rstrip("_").replace("_", "-")
                options.append(AdvisedOption(name, "" if value is True else value))
        return replace(self, options=tuple(options))

    def accepting(self, kind: LossKind, name: str) -> Self:
        """Return the request with the confirmation of a loss of the object ``name``."""
        return self.accepting_all([Loss(kind, name, "")])

    def accepting_all(self, losses: Iterable[Loss]) -> Self:
        # Without their texts, the losses that share a confirmation are equal.
        added = (Loss(loss.kind, loss.object, "") for loss in losses)
        return replace(self, accepted=tuple(dict.fromkeys((*self.accepted, *added))))

    def format(self) -> str:
        words = [format_command("pairvol {:option}", self.command.split())]
        words += (format_command("{}", operand) for operand in self.operands)
        for option in self.options:
            words.append(format_command("--{} {}" if option.value else "--{}", option.name, option.value))
        words += (format_accept(loss.kind, loss.object) for loss in self.accepted)
        return " ".join(words)


class Fix(Message, frozen=True):
    """A complete command, and the condition under which to run it, such as "If berlin is certainly off".

    ``command`` is the printed form of ``requests``. A fix may omit those if it discards no data and is the same for
    all volumes of its finding, such as a command for a host's shell.
    """

    condition: str
    command: str
    requests: tuple[Advice, ...] = ()

    @classmethod
    def of(cls, condition: str, *requests: Advice) -> Self:
        """Return the fix that runs ``requests`` in order."""
        return cls(condition, format_chain(requests), requests)

    @property
    def operands(self) -> set[str]:
        """The names of the volumes, groups and other objects that the requests select."""
        return {operand for request in self.requests for operand in request.operands}


def advise(command: str, *operands: str, **options: str | bool) -> Advice:
    """Return a request that accepts no loss. For ``options``, see :meth:`Advice.with_options`."""
    return Advice(command, operands).with_options(**options)


def format_chain(requests: Iterable[Advice], advice_id: str = "") -> str:
    """Return the command line that runs ``requests`` until one fails.

    Only the first has the ``advice_id``, because it changes the situation for the others.
    """
    commands = [request.format() for request in requests]
    if advice_id:
        commands[0] += format_command(" --advice {}", advice_id)
    return " && ".join(commands)


def rebuild_command(line: str) -> str:
    """Split a command line from the peer into words, and quote those again.

    Returns "" unless the line is a chain of management commands, as from :func:`format_chain`.
    """
    try:
        words = shlex.split(line)
    except ValueError:
        return ""

    commands: list[list[str]] = [[]]
    for word in words:
        if word == "&&":
            commands.append([])
        else:
            commands[-1].append(word)

    for command in commands:
        if len(command) < 2 or command[0] != "pairvol" or command[1] not in _NOUNS_FROM_PEER:
            return ""
    return " && ".join(format_command("{:option}", command) for command in commands)
