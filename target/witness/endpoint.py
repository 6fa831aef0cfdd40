"""The address of a member of the witness's etcd cluster."""

from typing import NamedTuple


class Endpoint(NamedTuple):
    """The host and port of an etcd member. ``tls`` selects HTTPS."""

    host: str
    port: int
    tls: bool = False
