"""A command that changes pairs, and runs in the client, for an array without an API. [IO]"""

import argparse
from collections.abc import Awaitable, Callable
from contextlib import closing

from initiator_shim.initiator.transport import IscsiSession
from storage_model.formats import Request, to_json_value
from target.api.advice_binding import check_advice
from target.api.command import COMMON_ARGUMENTS, IS_CHANGED, CommandSpec
from target.api.plan import DryRunEnded, Plan
from target.api.prompt import confirm_plan
from target.command_framework.client import Runner, print_plan, print_result
from target.command_framework.confirmation import read_consent
from target.command_framework.progress_view import ProgressView
from target.command_framework.scsi_pairs import ScsiPairs
from target.management.pair_control.access import PairAccess
from target.management.pair_control.commands import Operator
from target.management.pair_control.exit_codes import OK


def run_with_cdbs[RequestT: Request, ResultT](
    spec: CommandSpec[RequestT, ResultT],
    function: Callable[[PairAccess, Operator, RequestT], Awaitable[ResultT]],
    format_result: Callable[[ResultT], str],
) -> Runner:
    """Return a function that runs an API command over an iSCSI session.

    A portal has no API, so the command's logic, ``function``, runs in the client and controls the pairs with SCSI
    commands. The result is the ``run_at_portal`` of an ``array_command``.
    """

    async def run(session: IscsiSession, args: argparse.Namespace) -> int:
        """Run the handler's ``function`` in this process, with the dry run and the confirmations of an API command."""
        arguments = {name: value for name, value in args.request.items() if name not in COMMON_ARGUMENTS}
        consent = read_consent(args)
        pairs = ScsiPairs(session, args.timeout_seconds)
        plan = Plan()

        # ``function`` calls this with its planned changes before it makes them. An exception prevents them.
        async def present(presented: Plan) -> None:
            nonlocal plan
            plan = presented
            if args.advice:
                check_advice((await pairs.report_array()).health, args.advice)
            if args.dry_run:
                raise DryRunEnded(plan)
            confirm_plan(plan, consent, may_ask=not args.json)

        with closing(ProgressView()) as view:
            operator = Operator(spec.name.split()[-1], view.show, present)
            try:
                result = await function(pairs, operator, spec.request.from_json(arguments))
            except DryRunEnded:
                return print_plan(args, plan, plan.format_missing(consent))

        print_result(args, to_json_value(result) | {IS_CHANGED: not plan.is_empty}, format_result(result))
        return OK

    return run
