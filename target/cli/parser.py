"""The argument parser of ``pairvol`` and ``pairvol-array``. [IO]"""

import argparse
from collections.abc import Iterable
from typing import Any, NoReturn

from storage_model.errors import UserError, did_you_mean


class OneLineParser(argparse.ArgumentParser):
    """An argument parser that raises a one-line UserError instead of printing the usage text."""

    def parse_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        options, unknown = self.parse_known_args(args, namespace)
        if unknown:
            guess = did_you_mean(unknown[0], self._option_string_actions)
            self.error(f"unrecognized arguments: {' '.join(unknown)}{guess}")
        return options

    def error(self, message: str) -> NoReturn:
        raise UserError(f"{message} (see {self.prog} --help)")
