"""CHAP command-line options, shared by the shim and the commands that log in to an array. [IO]"""

import argparse

from initiator_shim.initiator.chap import ChapCredentials
from storage_model.errors import UserError
from storage_model.options.secret import Secret, SecretSource
from storage_model.process.secret_files import read_secret

_OPTION_HELP = {
    "--chap-user": ("NAME", "CHAP user name for logging in to the array"),
    "--chap-secret-file": ("FILE", "read the CHAP secret from this file, which other users must not be able to read"),
    "--chap-secret-env": ("NAME", "read the CHAP secret from this environment variable"),
    "--mutual-user": ("NAME", "require mutual CHAP: the array must authenticate with this user name"),
    "--mutual-secret-file": ("FILE", "read the array's mutual CHAP secret from this file"),
    "--mutual-secret-env": ("NAME", "read the array's mutual CHAP secret from this environment variable"),
}


def add_chap_arguments(parser: argparse._ActionsContainer, *, is_brief: bool = False) -> None:
    """Add the CHAP options. If ``is_brief``, the help lists only the two that most logins need."""
    for flag, (metavar, text) in _OPTION_HELP.items():
        is_hidden = is_brief and flag not in ("--chap-user", "--chap-secret-file")
        parser.add_argument(flag, metavar=metavar, help=argparse.SUPPRESS if is_hidden else text)


def load_chap_credentials(args: argparse.Namespace) -> ChapCredentials | None:
    """Load the credentials that the CHAP options specify. Returns None without --chap-user. Raises UserError."""
    own = load_account("--chap", args.chap_user, args.chap_secret_file, args.chap_secret_env)
    target = load_account("--mutual", args.mutual_user, args.mutual_secret_file, args.mutual_secret_env)
    if own is None:
        if target is not None:
            raise UserError(
                "--mutual-user requires --chap-user", fix="add --chap-user with the name of the account, such as admin"
            )
        return None

    try:
        return ChapCredentials(*own, *(target or (None, None)))
    except UserError as error:
        raise UserError(f"--mutual-secret: {error}", fix="give the target a secret of its own") from None


def load_account(flag: str, user: str | None, file: str | None, variable: str | None) -> tuple[str, Secret] | None:
    """Return the user and the secret from the options that start with ``flag``, if any. Raises UserError."""
    if user is None:
        if file is not None or variable is not None:
            raise UserError(f"{flag}-secret-{'env' if file is None else 'file'} requires {flag}-user")
        return None

    if (file is None) == (variable is None):
        raise UserError(f"{flag}-user requires exactly one of {flag}-secret-file and {flag}-secret-env")
    key = "file" if variable is None else "env"
    return user, read_secret(SecretSource(file, variable, f"{flag}-secret-{key}", separator=" "))
