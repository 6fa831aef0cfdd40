"""The argument parser of ``pairvol`` and ``pairvol-array``. [IO]"""

import argparse
from typing import NoReturn

from storage_model.errors import UserError, did_you_mean


class OneLineParser(argparse.ArgumentParser):
    """An argument parser that raises a one-line UserError instead of printing the usage text."""

    def error(self, message: str) -> NoReturn:
        _, unknown, unrecognized = message.partition("unrecognized arguments: ")
        guess = did_you_mean(unrecognized.split()[0], self._option_string_actions) if unknown else ""
        raise UserError(f"{message}{guess} (see {self.prog} --help)")
