"""The migration of a state directory from format 10, of release 0.7.0, to format 11. [IO]"""

from target.migrations.state.conversion import StateConversion


def convert(state: StateConversion) -> None:
    """Convert nothing, because format 11 only adds an enum value, and fields that have defaults.

    A pair's epoch gets its write cache setting once both arrays have agreed on it, because they compare their epochs.
    """
