"""Digests of the secret and certificate files, by which a reload notices new contents under an old name. [IO]"""

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from target.configuration.config import ArrayConfig

_TLS_KEYS = ("certificate_file", "private_key_file", "ca_file")


def digest_secrets(config: ArrayConfig) -> dict[str, bytes]:
    """Return the digest of each file that ``config`` names, by configuration key. That of an unreadable file is empty.

    Call this before the files are loaded, so that the next call detects a change in between.
    """
    return {key: _digest(Path(file)) for key, file in _list_files(config) if file is not None}


def changed_secrets(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> list[str]:
    """Return the keys, such as ``remote_copy.ca_file``, that are in both results but have different contents."""
    return [key for key, digest in new.items() if old.get(key, digest) != digest]


def _list_files(config: ArrayConfig) -> Iterator[tuple[str, str | None]]:
    if (link := config.remote_copy) is not None:
        yield from ((f"remote_copy.{key}", getattr(link.tls, key)) for key in _TLS_KEYS if link.tls)
    if (witness := config.witness) is not None:
        yield "witness.password_file", witness.password.file if witness.password else None
        yield from ((f"witness.{key}", getattr(witness, key)) for key in _TLS_KEYS)
    if config.broker is not None:
        yield from ((f"events.{key}", getattr(config.broker, key)) for key in ("password_file", *_TLS_KEYS))
    if config.web is not None:
        yield "http.token_file", config.web.token.file if config.web.token else None
    for rule in (*config.access, config.discovery):
        for key, account in (("chap_secret_file", rule.chap), ("mutual_secret_file", rule.mutual)):
            if account is not None:
                yield f"{key} of user {account.user}", account.secret.file


def _digest(path: Path) -> bytes:
    with suppress(OSError, ValueError):
        if path.is_file():  # do not block on a FIFO
            with path.open("rb") as file:
                return hashlib.file_digest(file, "sha256").digest()
    return b""
