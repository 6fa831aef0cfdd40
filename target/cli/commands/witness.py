"""The commands ``pairvol witness set`` and ``remove``. [IO]"""

import argparse
from pathlib import Path

from storage_model.errors import UserError
from storage_model.management.witness import WITNESS_REMOVE, WITNESS_SET, WitnessResult, WitnessSettings
from storage_model.options.secret import SecretSource
from storage_model.process.secret_files import read_secret_file
from target.cli.client import array_command

_MAX_FILE_BYTES = 16 << 10


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("endpoints", nargs="+", metavar="URL", help="the members of one etcd cluster")
    parser.add_argument("--ca", metavar="FILE", help="the CA that signed etcd's certificate (default: the system's)")
    parser.add_argument("--certificate", metavar="FILE", help="the client certificate for both sites")
    parser.add_argument("--private-key", metavar="FILE", help="its private key")
    parser.add_argument("--user", metavar="NAME", help="the etcd user")
    parser.add_argument("--password-file", metavar="FILE", help="the file with that user's password")
    parser.add_argument(
        "--keep-credentials", action="store_true", help="for each omitted option, keep each site's current setting"
    )


def _build_request(args: argparse.Namespace) -> WitnessSettings:
    """Return the settings with the contents of their files, which the array's user may be unable to read."""
    if bool(args.certificate) != bool(args.private_key):
        raise UserError("--certificate and --private-key must be given together")
    if bool(args.user) != bool(args.password_file) and not args.keep_credentials:
        raise UserError("--user and --password-file must be given together")
    return WitnessSettings(
        tuple(args.endpoints),
        args.keep_credentials,
        args.user,
        _read("--ca", args.ca),
        _read("--certificate", args.certificate),
        _read("--private-key", args.private_key, is_secret=True),
        _read("--password-file", args.password_file, is_secret=True),
    )


def _read(option: str, path: str | None, *, is_secret: bool = False) -> str | None:
    if path is None:
        return None
    try:
        if is_secret:
            data = read_secret_file(SecretSource(path, key_label=option), _MAX_FILE_BYTES + 1)
        else:
            with Path(path).open("rb") as file:
                data = file.read(_MAX_FILE_BYTES + 1)
        if len(data) > _MAX_FILE_BYTES:
            raise UserError(
                f"{option}: {path} is larger than {_MAX_FILE_BYTES >> 10} KiB", fix="remove what is not needed"
            )
        return data.decode()
    except OSError as error:
        raise UserError(f"{option}: {path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UserError(
            f"{option}: {path} is not UTF-8 text", fix="certificates and keys must be in PEM format"
        ) from None


def _format(result: WitnessResult) -> str:
    lines = [
        f"the witness of both sites is {', '.join(result.endpoints)}" if result.endpoints else "there is no witness"
    ]
    lines += [f"protected: {', '.join(result.protected)}"] if result.protected else []
    return "\n".join(lines + [f"{name}: NOT PROTECTED: {reason}" for name, reason in result.unprotected.items()])


COMMANDS = [
    array_command(WITNESS_SET, "replace the witness at both sites", _format, _add_arguments, _build_request),
    array_command(WITNESS_REMOVE, "remove the witness at both sites", _format),
]
