"""The declaration of a management command, which the array and the CLI share."""

from dataclasses import KW_ONLY, dataclass

from storage_model.formats import Request

DRY_RUN = "dry_run"
ACCEPT = "accept"
ADVICE = "advice"
FORCE = "force"
COMMON_ARGUMENTS = (DRY_RUN, ACCEPT, ADVICE, FORCE)
"""The arguments that each command accepts besides its request, unless it is read-only."""
IS_CHANGED = "is_changed"
"""The key that the array adds to the result of such a command. It is False if the plan was empty."""


@dataclass(frozen=True, slots=True)
class CommandSpec[RequestT: Request, ResultT]:
    """A command, such as ``volume add``. The JSON form of ``result`` is an object, which ``--json`` prints.

    A command that is not ``is_read_only`` needs an administrator, is logged, and presents a plan. One that
    is read-only must return no secret, because a read-only token may run it.
    """

    name: str
    request: type[RequestT]
    result: type[ResultT]
    _: KW_ONLY
    is_read_only: bool = False
