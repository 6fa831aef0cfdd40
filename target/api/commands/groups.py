"""The declaration of ``group rename``."""

from storage_model.formats import Message, Request
from target.api.command import CommandSpec


class GroupRenameRequest(Request, frozen=True):
    """The group ``name``, and a name that no group has."""

    name: str
    new_name: str


class GroupRenameResult(Message, frozen=True):
    """The group under its new ``name``. ``warning`` is a caveat, such as no failover."""

    name: str
    volumes: tuple[str, ...]
    warning: str = ""


GROUP_RENAME = CommandSpec("group rename", GroupRenameRequest, GroupRenameResult)
