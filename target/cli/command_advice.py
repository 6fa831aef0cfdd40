"""The advice for an unknown command: a synonym of its verb, the correction of a typing error, or the choices. [IO]"""

from collections.abc import Sequence

from storage_model.errors import UserError
from target.cli.table import WORDS, load_commands
from target.command_framework.command import Command
from target.command_framework.spelling import find_corrections

_MAX_DESCRIBED_COMMANDS = 3
_SYNONYMS = {
    "add create grant": "add create new make mk spawn define",
    "create run": "take now",
    "remove delete cancel revoke": "remove delete destroy rm del drop",
    "list show": "list ls l show info display get describe dump cat",
    "status list": "status state",
    "set": "modify change edit update alter configure convert enable disable",
    "grow": "resize extend expand enlarge",
    "move": "migrate",
    "restore": "rollback revert recover merge",
    "verify check": "verify check scrub fsck validate",
    "export": "mount",
    "unexport": "unmount umount",
    "split": "suspend pause disconnect",
    "resync reconnect": "resync resume sync connect invalidate",
    "swap": "switch switchover secondary demote",
    "reload": "adjust",
    "cancel": "kill abort",
    "serve": "start up",
}
"""Verbs of pairvol, and the words that can mean one of them. A synonym only selects the advice, and runs nothing."""
_VERBS_BY_SYNONYM = {word: verbs.split() for verbs, words in _SYNONYMS.items() for word in words.split()}


def explain_command(words: Sequence[str]) -> UserError:
    """Return the error for ``words``, which name no command. They are at most a valid noun and one other word."""
    if not words:
        return UserError("no command is given", fix="to start an array, use pairvol serve (see pairvol --help)")

    problem = f"unknown command {' '.join(words).partition('=')[0]!r}"  # a value may be a secret
    typed = words[-1]
    if words[0] in WORDS:
        # Only this noun's commands are advised: the same verb of another noun would act on other data.
        commands = load_commands(words[0])
        known = [_get_verb(command) for command in commands]
        choices = f"pairvol {words[0]} has {', '.join(known)}"
    else:
        commands = load_commands()
        known = list(WORDS)
        choices = f"pairvol has {', '.join(known)}"

    verbs = (typed, *_VERBS_BY_SYNONYM.get(typed, ()))
    if meant := [command for command in commands if _get_verb(command) in verbs]:
        return UserError(problem, fix=_format_suggestions(meant))
    if corrections := find_corrections(typed, known):
        return UserError(f"{problem}: did you mean {' or '.join(corrections)}? ({choices})", fix="")
    return UserError(problem, fix=choices)


def _get_verb(command: Command) -> str:
    return command.name.split()[-1]


def _format_suggestions(commands: Sequence[Command]) -> str:
    """Return the advice to use one of ``commands``. A few are described, because a synonym may do more or less."""
    if len(commands) > _MAX_DESCRIBED_COMMANDS:
        return "use " + " or ".join(f"pairvol {command.name}" for command in commands)
    return "use " + " or ".join(f"pairvol {command.name} ({command.help})" for command in commands)
