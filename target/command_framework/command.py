"""The declaration of a command, from which its help, its manual page and its shell completion are generated. [IO]"""

import argparse
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field

from storage_model.errors import ErrorCode, UserError
from storage_model.quoting import escape_controls
from target.management.pair_control.exit_codes import UNREACHABLE, USER_ERROR

SURPLUS_WORD = ""
"""The key of ``replaced_options`` for a positional argument too many."""
type AddArguments = Callable[[argparse.ArgumentParser], object]


class UsageError(UserError):
    """Invalid arguments. Some commands report a result in the usual exit status, and so have another for errors."""

    def __init__(self, error: UserError, exit_status: int) -> None:
        super().__init__(error.problem, fix=error.fix, code=ErrorCode.INVALID_REQUEST)
        self.exit_status = exit_status


@dataclass(frozen=True, slots=True)
class Command(ABC):
    """One row of the command table. ``name`` is a verb, such as ``status``, or a noun and a verb: ``volume add``."""

    name: str
    help: str
    _: KW_ONLY
    description: str | None = None
    """The paragraph at the top of the command's --help, instead of the line ``help``."""
    epilog: str | None = None
    error_status: int = USER_ERROR
    """The exit status for invalid arguments or a refusal."""
    unreachable_status: int = UNREACHABLE
    translate: Callable[[list[str]], list[str]] = list
    """Rewrites the arguments that argparse cannot parse, such as CCI's ``-fcx``."""
    replaced_options: Mapping[str, str] = field(default_factory=dict)
    """The advice for each option that users may expect from a related command, and for ``SURPLUS_WORD``."""

    @abstractmethod
    def declare(self, parser: argparse.ArgumentParser) -> None:
        """Add the command's arguments to its parser."""

    @abstractmethod
    def execute(self, args: argparse.Namespace) -> int:
        """Run the command, print its output, and return its exit status. Raises PairvolError."""


@dataclass(frozen=True, slots=True)
class LocalCommand(Command):
    """A command that does not log in to an array."""

    run: Callable[[argparse.Namespace], int]
    add_arguments: AddArguments

    def declare(self, parser: argparse.ArgumentParser) -> None:
        self.add_arguments(parser)

    def execute(self, args: argparse.Namespace) -> int:
        return self.run(args)


def print_error(text: str) -> None:
    print(f"pairvol: {escape_controls(text)}", file=sys.stderr)
