"""The migration of a state directory from format 9, of releases 0.4.0 to 0.6.0, to format 10. [IO]"""

from target.migrations.state.conversion import StateConversion


def convert(state: StateConversion) -> None:
    """Convert nothing, because format 10 only adds fields that have defaults."""
