"""The runner of the drills: disasters, and the recovery from each. See tests/campaigns/README.md."""

import argparse
import asyncio
import os
import random
import sys
from collections import Counter

from tests.campaigns.drills.drill import Drill, list_drills
from tests.campaigns.drills.mutants import MUTANTS
from tests.campaigns.drills.mutation import Mutant, is_caught
from tests.campaigns.drills.reporting import matches
from tests.campaigns.drills.runner import run_process_drills, run_seeds, run_simulated_drills
from tests.campaigns.drills.store_faults.drill import StoreDrill, list_store_drills


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/verify drills", description=__doc__)
    parser.add_argument(
        "patterns",
        nargs="*",
        metavar="DRILL",
        help="drills, such as 'disk-*/one-site/file', 'harmless-*' or 'store-hung'; an omitted part matches all",
    )
    parser.add_argument("--list", action="store_true", help="print the selected drills instead of running them")
    parser.add_argument("--simulated", action="store_true", help="omit the drills that need root")
    parser.add_argument("--sample", type=int, metavar="N", help="run N random drills")
    parser.add_argument("--seed", type=int, default=0, help="the seed of --sample, or the first of --random")
    parser.add_argument("--random", type=int, metavar="N", help="instead of drills, simulate N seeds of random faults")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, metavar="N", help="processes (default: CPUs)")
    parser.add_argument("--log", action="store_true", help="print the end of the journal of each simulated drill")
    parser.add_argument("--mutants", action="store_true", help="check that the drills catch a bug in each guarantee")
    return parser.parse_args()


async def _run_mutants(drills: list[Drill | StoreDrill], jobs: int) -> int:
    """Run the mutants that one of ``drills`` must catch, and return the exit status."""
    slots = asyncio.Semaphore(jobs)

    async def run(mutant: Mutant) -> bool:
        async with slots:
            return await is_caught(mutant)

    selected = [mutant for mutant in MUTANTS if any(matches(drill, mutant.drill) for drill in drills)]
    if not selected:
        print("the selected drills have no mutant; see tests/campaigns/drills/mutants.py", file=sys.stderr)
        return 2
    return int(not all(await asyncio.gather(*map(run, selected))))


def main() -> int:
    """Run the selected drills. Return 0 if all pass, 1 if any fails or is broken, and 2 if a pattern matches none."""
    args = _parse_arguments()
    if args.random is not None:
        counts = run_seeds(range(args.seed, args.seed + args.random), args.jobs, is_verbose=args.log)
        violations = counts.pop("violations", 0)
        summary = ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))
        print(f"{args.random} seeds, {violations} with a violation: {summary}")
        return int(violations > 0)
    drills = [each for each in (*list_drills(), *list_store_drills()) if not (args.simulated and each.needs_root)]
    for pattern in args.patterns:
        if not any(matches(drill, pattern) for drill in drills):
            print(f"no drill matches {pattern}; see --list", file=sys.stderr)
            return 2
    drills = [drill for drill in drills if any(matches(drill, pattern) for pattern in args.patterns or ["*"])]
    if args.sample is not None:
        drills = random.Random(args.seed).sample(drills, min(args.sample, len(drills)))
    if args.list:
        print(*drills, sep="\n")
        return 0
    if args.mutants:
        return asyncio.run(_run_mutants(drills, args.jobs))
    real = [each for each in drills if each.needs_processes]
    simulated = [each for each in drills if not each.needs_processes]
    verdicts = Counter(run_simulated_drills(simulated, args.jobs, is_verbose=args.log))
    verdicts.update(run_process_drills(real, args.jobs))
    results = f"{verdicts['ok']} passed, {verdicts['FAILED']} failed, {verdicts['BROKEN']} broken"
    print(f"{len(drills)} drills, {len(real)} of them with processes: {results}")
    return int(verdicts["ok"] < len(drills))


if __name__ == "__main__":
    sys.exit(main())
