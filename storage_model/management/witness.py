"""The declarations of ``witness set`` and ``witness remove``."""

from storage_model.formats import Message
from storage_model.management.command import CommandSpec, Request


class WitnessSetRequest(Request, frozen=True):
    """The URLs of an etcd cluster, and the contents of the files with its credentials.

    With ``keep_credentials``, each site keeps its current setting for each field that is None.
    """

    endpoints: tuple[str, ...]
    keep_credentials: bool = False
    user: str | None = None
    ca: str | None = None
    certificate: str | None = None
    private_key: str | None = None
    password: str | None = None

    def __repr__(self) -> str:
        return "WitnessSetRequest()"  # without the secrets


class WitnessResult(Message, frozen=True):
    """The witness's URLs, the protected stretched pairs, and the reason for each other stretched pair, by name."""

    endpoints: tuple[str, ...]
    protected: tuple[str, ...]
    unprotected: dict[str, str]


WITNESS_SET = CommandSpec("witness set", WitnessSetRequest, WitnessResult, local_only=True)
WITNESS_REMOVE = CommandSpec("witness remove", Request, WitnessResult)
