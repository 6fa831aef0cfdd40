"""Settings of the web UI: the ``[http]`` section, and the ``--http`` options that override its keys."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from storage_model.errors import UserError
from storage_model.options.address import Address, peer_address
from storage_model.options.secret import SecretSource
from target.configuration.table import ConfigTable, parse_address

_OPTIONS = {"listen": "--http", "token_file": "--http-token-file", "other": "--http-other", "hosts": "--http-host"}


@dataclass(frozen=True, slots=True)
class WebConfig:
    """The web UI's settings. Without ``token``, no password is required. ``peer_url`` is the peer's web UI, or ""."""

    address: Address
    token: SecretSource | None = None
    peer_url: str = ""
    hosts: tuple[str, ...] = field(default=(), compare=False)
    """Further DNS names of the web UI. They are not compared, because a reload may change them."""

    def accepts_host(self, name: str) -> bool:
        """Return whether a request may have the host ``name``. Other names may stem from DNS rebinding."""
        known = map(_normalise_host, ("localhost", self.address.host, *self.hosts))
        return peer_address(name) is not None or _normalise_host(name) in known


def _normalise_host(name: str) -> str:
    return name.lower().removesuffix(".")


def parse_web(source: str, values: dict[str, Any]) -> WebConfig | None:
    """Parse ``[http]``; ``token_file`` is relative to the directory of the file ``source``. Raises UserError."""
    table = ConfigTable(source, "http", values)
    listen, token_file, peer_url = (table.take(key, str) for key in ("listen", "token_file", "other"))
    hosts = table.take("hosts", list)
    table.reject_unknown_keys()
    return _apply(None, listen, token_file and table.resolve_path(token_file), peer_url, hosts, table.key_location)


def override_web(
    web: WebConfig | None, listen: str | None, token_file: str | None, peer_url: str | None, hosts: Sequence[str] | None
) -> WebConfig | None:
    """Replace each setting for which the command line has an option, and keep the others. Raises UserError."""
    return _apply(web, listen, token_file, peer_url, hosts, _OPTIONS.__getitem__)


def _apply(
    web: WebConfig | None,
    listen: str | None,
    token_file: str | None,
    peer_url: str | None,
    hosts: Sequence[str] | None,
    where: Callable[[str], str],
) -> WebConfig | None:
    if listen is not None:
        address = parse_address(listen, where("listen"))
        web = WebConfig(address) if web is None else replace(web, address=address)
    if web is None:
        for key, value in (("token_file", token_file), ("other", peer_url), ("hosts", hosts)):
            if value is not None:
                raise UserError(f"{where(key)} requires {where('listen')}")
        return None
    if token_file is not None:
        web = replace(web, token=SecretSource(file=token_file, key_label=where("token_file")))
    if peer_url is not None:
        if not peer_url.startswith(("http://", "https://")):
            raise UserError(f"{where('other')}: {peer_url!r} is not a URL such as http://192.0.2.1:8080")
        web = replace(web, peer_url=peer_url)
    if hosts is not None:
        for name in hosts:
            if not isinstance(name, str) or not re.fullmatch(r"[\w.-]+", name, re.ASCII):
                raise UserError(f"{where('hosts')}: {name!r} is not a DNS name without a port, such as san.example.org")
        web = replace(web, hosts=tuple(hosts))
    return web
