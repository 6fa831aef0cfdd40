"""The migration of a state directory to format 1."""

from storage_model.errors import UserError
from target.migrations.state.conversion import StateConversion


def convert(state: StateConversion) -> None:
    """Raise UserError, because this step does not exist yet."""
    raise UserError(f"{state.path}: this format cannot be converted yet", fix="use the release that wrote it")
