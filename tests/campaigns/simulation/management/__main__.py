"""Command line of the sweep, ``scripts/verify interrupt``."""

import argparse
import os
import sys
from collections import Counter

from tests.campaigns.simulation.management.cell import Fault
from tests.campaigns.simulation.management.invocations import INVOCATIONS
from tests.campaigns.simulation.management.mutants import MUTANTS
from tests.campaigns.simulation.management.stops import StopFault
from tests.campaigns.simulation.management.sweep import Selection, Verdict, sweep

_FAILED = 1
_INTERRUPTED = 130


def _parse_arguments() -> tuple[argparse.Namespace, Selection]:
    parser = argparse.ArgumentParser(
        prog="scripts/verify interrupt",
        description="Interrupts each management command after each of its durable steps, under the simulator and while"
        " a host writes. After the repair, the sites must be in the state before the command or in that after it.",
        epilog=f"commands: {', '.join(each.name for each in INVOCATIONS)}. faults: {', '.join(Fault)}",
    )
    parser.add_argument("cells", nargs="*", metavar="COMMAND[/FAULT[/STEP]]", help="shell patterns (default: all)")
    parser.add_argument(
        "--stops",
        action="store_true",
        help="interrupt planned stops instead, and check that the hosts are served. A stop's name is"
        f" MODE-PRIMARY-WITNESS-BACKGROUND-HOST, and its faults are {', '.join(StopFault)}",
    )
    parser.add_argument("--sample", type=int, default=0, metavar="N", help="run N random cells of each command")
    parser.add_argument("--seed", type=int, default=0, metavar="S", help="select another sample")
    parser.add_argument("--variant", choices=MUTANTS, help="apply a mutant")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, metavar="N", help="processes (default: CPUs)")
    parser.add_argument("--log", action="store_true", help="print the journal of each cell")
    options = parser.parse_args()
    patterns = tuple(options.cells) or ("*",)
    selection = Selection(patterns, options.sample, options.seed, options.variant, are_stops=options.stops)
    if not selection.list_subjects():
        parser.error("no command or stop matches; see --help")
    if options.jobs < 1:
        parser.error("--jobs must be 1 or more")
    return options, selection


def _format_counts(verdicts: Counter[Verdict]) -> str:
    shown = (each for each in Verdict if verdicts[each] or each is Verdict.FAILED)
    return f"{verdicts.total()} cells: " + ", ".join(f"{verdicts[each]} {each.lower()}" for each in shown)


def main() -> int:
    options, selection = _parse_arguments()
    total: Counter[Verdict] = Counter()
    excuses: Counter[str] = Counter()
    results_by_subject = sweep(selection, options.jobs, verbose=options.log)
    try:
        for subject, results in zip(selection.list_subjects(), results_by_subject, strict=True):
            verdicts = Counter(each.verdict for each in results)
            total += verdicts
            excuses.update(each.problem for each in results if each.verdict is Verdict.EXCUSED)
            print(f"{subject.name}: {_format_counts(verdicts)}", flush=True)
            for each in results:
                if each.verdict is Verdict.FAILED:
                    print(f"  {each.verdict} {each.name}: {each.problem}", flush=True)
    except KeyboardInterrupt:
        return _INTERRUPTED
    for excuse, count in excuses.most_common():
        print(f"{count} excused: {excuse}")
    print(_format_counts(total))
    return _FAILED if total[Verdict.FAILED] else 0


if __name__ == "__main__":
    sys.exit(main())
