"""A command's standard input: a token, and the answer with which an operator confirms its losses. [IO]"""

import signal
import sys

from storage_model.errors import NotConfirmed, UserError
from storage_model.process.user_files import read_limited, require_text
from target.api.plan import Consent, Plan


def read_token(argument: str) -> str:
    """Return the token that ``argument`` gives. Raises UserError.

    "-" reads it from standard input, which other users cannot see.
    """
    if argument != "-":
        return argument
    if sys.stdin is None:
        raise UserError("standard input is closed", fix="pipe the token into this command")
    return require_text(read_limited(sys.stdin.buffer, "standard input"), "standard input")


def can_ask() -> bool:
    """Return True if an operator sees the question, and types the answer."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def confirm_plan(plan: Plan, consent: Consent, *, may_ask: bool = True) -> None:
    """Return if ``consent`` or the operator at the terminal accepts the losses of ``plan``. Raises NotConfirmed."""
    if not (may_ask and can_ask() and plan.list_unaccepted(consent)):
        plan.require_confirmation(consent)
    elif _ask(f"{plan.describe()}\nType yes to accept these losses: ").lower() not in ("y", "yes"):
        fix = f"to run the command, answer yes, or add {plan.format_missing(consent)}"
        raise NotConfirmed("not confirmed, so nothing was changed", fix=fix)


def _ask(question: str) -> str:
    # The handler of asyncio.run only cancels the task, which would not interrupt the read.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        sys.stderr.write(question)
        sys.stderr.flush()
        return sys.stdin.readline().strip()
    finally:
        signal.signal(signal.SIGINT, handler)
