"""The commands of ``pairvol cci``, which have the options, tables and exit statuses of Hitachi's CCI. [IO]"""

from dataclasses import replace
from functools import partial

from target.cli.commands.cci import pairs, states, takeover
from target.management.pair_control.cci import translate_cci_options

COMMANDS = [
    replace(
        command,
        translate=partial(translate_cci_options, name=command.name.removeprefix("cci ")),
        unreachable_status=command.error_status,
    )
    for command in (*pairs.COMMANDS, *states.COMMANDS, *takeover.COMMANDS)
]
