"""CHAP command-line options, shared by ``pairctl`` and ``pairvol-shim``. [IO]"""

import argparse

from initiator_shim.initiator.chap import ChapCredentials
from storage_model.errors import UserError
from storage_model.options.secret import Secret, SecretSource
from storage_model.process.secret_files import read_secret

_OPTION_HELP = {
    "--chap-user": ("NAME", "log in to the array with CHAP under this name"),
    "--chap-secret-file": ("FILE", "and the secret in this file, which only its owner may read"),
    "--chap-secret-env": ("NAME", "or in this variable of the environment"),
    "--mutual-user": ("NAME", "the array must prove itself, too, under this name (mutual CHAP)"),
    "--mutual-secret-file": ("FILE", "the array's secret"),
    "--mutual-secret-env": ("NAME", "the array's secret"),
}


def add_chap_arguments(parser: argparse.ArgumentParser, default: str | None = None) -> None:
    for flag, (metavar, text) in _OPTION_HELP.items():
        parser.add_argument(flag, metavar=metavar, help=text, default=default)


def load_chap_credentials(args: argparse.Namespace) -> ChapCredentials | None:
    """Load the credentials that the CHAP options specify. Returns None without --chap-user. Raises UserError."""
    own = _load_account("--chap", args.chap_user, args.chap_secret_file, args.chap_secret_env)
    target = _load_account("--mutual", args.mutual_user, args.mutual_secret_file, args.mutual_secret_env)
    if own is None:
        if target is not None:
            raise UserError("--mutual-user: an array proves itself only to who does, too: --chap-user is missing")
        return None
    try:
        return ChapCredentials(*own, *(target or (None, None)))
    except UserError as error:
        raise UserError(f"--mutual-secret: {error}") from None


def _load_account(flag: str, user: str | None, file: str | None, variable: str | None) -> tuple[str, Secret] | None:
    if user is None:
        if file is not None or variable is not None:
            raise UserError(f"{flag}-user is missing: a secret is somebody's")
        return None
    if (file is None) == (variable is None):
        raise UserError(f"{flag}-secret-file or {flag}-secret-env must say where the secret is")
    key = "file" if variable is None else "env"
    return user, read_secret(SecretSource(file, variable, f"{flag}-secret-{key}", separator=" "))
