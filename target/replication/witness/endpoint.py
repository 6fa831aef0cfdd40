"""The address of a member of the witness's etcd cluster."""

from typing import NamedTuple

from storage_model.options.address import format_address


class Endpoint(NamedTuple):
    """The host and port of an etcd member. ``tls`` selects HTTPS."""

    host: str
    port: int
    tls: bool = False

    @property
    def url(self) -> str:
        return f"{'https' if self.tls else 'http'}://{format_address((self.host, self.port))}"
