"""The LUs and ports that a test names by number, with errors that list the existing ones. [IO]"""

from collections.abc import Sequence

from storage_model.errors import UserError
from target.array.array import Array
from target.scsi.unit.logical_unit import LogicalUnit


def find_unit(array: Array, lun: int) -> LogicalUnit:
    """Return the LU at ``lun``. Raises UserError."""
    if lun not in array.units:
        raise UserError(
            f"no LUN {lun}: the array has {_describe_numbers('LUN', sorted(array.units))}",
            fix="give one of those",
        )
    return array.units[lun]


def select_units(array: Array, lun: int | None) -> list[LogicalUnit]:
    """Return the LU at ``lun``, or all of them for None."""
    return list(array.units.values()) if lun is None else [find_unit(array, lun)]


def check_port(array: Array, port: int) -> None:
    """Raise UserError unless the array has this target port."""
    if port not in array.server.port_groups:
        ports = array.server.port_groups.numbers
        raise UserError(f"no port {port}: the array has {_describe_numbers('port', ports)}", fix="give one of those")


def _describe_numbers(noun: str, numbers: Sequence[int]) -> str:
    """Return, for example, ``LUN 0``, ``LUNs 0 to 3`` or ``LUNs 0, 5``."""
    if len(numbers) > 1 and numbers[-1] - numbers[0] == len(numbers) - 1:
        return f"{noun}s {numbers[0]} to {numbers[-1]}"
    return f"{noun}{'s' * (len(numbers) > 1)} {', '.join(map(str, numbers))}" if numbers else f"no {noun}"
