"""The declarations of ``witness set`` and ``witness remove``."""

from storage_model.formats import Message, Request
from target.api.command import CommandSpec
from target.catalog.witness import WitnessSettings


class WitnessResult(Message, frozen=True):
    """The witness's URLs, the protected active/active pairs, and the reason for each unprotected one, by name."""

    endpoints: tuple[str, ...]
    protected: tuple[str, ...]
    unprotected: dict[str, str]


WITNESS_SET = CommandSpec("witness set", WitnessSettings, WitnessResult)
WITNESS_REMOVE = CommandSpec("witness remove", Request, WitnessResult)
