"""The priority of background copies over host I/O."""

from enum import StrEnum

from storage_model.errors import UserError


class CopyPriority(StrEnum):
    """The priority of copies, from the lowest to the highest. With "high", they do not yield to hosts."""

    LOW = "low"
    NORMAL = "normal"
    HIGH = "high"


def parse_copy_priority(text: str, where: str) -> CopyPriority:
    """Return the priority with the name ``text``. Raises UserError, prefixed with ``where``."""
    try:
        return CopyPriority(text)
    except ValueError:
        raise UserError(f"{where}: {text!r} is not a priority", fix='use "low", "normal" or "high"') from None
