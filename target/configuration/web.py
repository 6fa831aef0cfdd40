"""Settings of the web UI: the ``[http]`` section, and the ``--http`` options that override its keys."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.secret import SecretSource
from target.configuration.table import ConfigTable, parse_address

_OPTIONS = {"listen": "--http", "token_file": "--http-token-file", "other": "--http-other"}


@dataclass(frozen=True, slots=True)
class WebConfig:
    """The web UI's settings. Without ``token``, no password is required. ``peer_url`` is the peer's web UI, or ""."""

    address: Address
    token: SecretSource | None = None
    peer_url: str = ""


def parse_web(source: str, values: dict[str, Any]) -> WebConfig | None:
    """Parse ``[http]``; ``token_file`` is relative to the directory of the file ``source``. Raises UserError."""
    table = ConfigTable(source, "http", values)
    listen, token_file, peer_url = (table.take(key, str) for key in _OPTIONS)
    table.reject_unknown_keys()
    return _apply(None, listen, token_file and table.resolve_path(token_file), peer_url, table.key_location)


def override_web(
    web: WebConfig | None, listen: str | None, token_file: str | None, peer_url: str | None
) -> WebConfig | None:
    """Replace each setting for which the command line has an option, and keep the others. Raises UserError."""
    return _apply(web, listen, token_file, peer_url, _OPTIONS.__getitem__)


def _apply(
    web: WebConfig | None, listen: str | None, token_file: str | None, peer_url: str | None, where: Callable[[str], str]
) -> WebConfig | None:
    if listen is not None:
        address = parse_address(listen, where("listen"))
        web = WebConfig(address) if web is None else replace(web, address=address)
    if web is None:
        if token_file is not None or peer_url is not None:
            given = where("other" if token_file is None else "token_file")
            raise UserError(f"{given} requires {where('listen')}")
        return None
    if token_file is not None:
        web = replace(web, token=SecretSource(file=token_file, key_label=where("token_file")))
    if peer_url is not None:
        if not peer_url.startswith(("http://", "https://")):
            raise UserError(f"{where('other')}: {peer_url!r} is not a URL such as http://192.0.2.1:8080")
        web = replace(web, peer_url=peer_url)
    return web
