"""The seed that catches each mutant. The seeds move when the protocol changes, and one command finds them again."""

import json
from pathlib import Path

from tests.simulation.campaign import results
from tests.simulation.mutants import MUTANTS
from tests.simulation.stretched_mutants import STRETCHED_MUTANTS
from tests.simulation.world import run_seed

_FILE = Path(__file__).with_suffix(".json")
_MAX_SEEDS = 2000


def _load() -> dict[str, int]:
    seeds: dict[str, int] = json.loads(_FILE.read_text())
    return seeds


def candidate_seeds(name: str, count: int) -> range:
    """Return the mutant's stored seed and those after it that have the same kind of pairs, ``count`` in all."""
    first = _load().get(name, int(name in STRETCHED_MUTANTS))
    return range(first, first + 2 * count, 2)


def refresh_catching_seeds(only: str | None, jobs: int) -> bool:
    """Store a seed for each mutant, or for ``only``, that fails only with it. Return False if a mutant has none."""
    are_all_caught = True
    for name in MUTANTS if only is None else (only,):
        seeds = candidate_seeds(name, _MAX_SEEDS)
        runs = (result for part in (seeds[:1], seeds[1:]) for result in results(part, name, jobs))
        caught = next((run for run in runs if run.violations and not run_seed(run.seed).violations), None)
        runs.close()
        if caught is None:
            print(f"{name}: NOT CAUGHT by {_MAX_SEEDS} seeds", flush=True)
            are_all_caught = False
            continue
        print(f"{name}: seed {caught.seed}: {caught.violations[0].splitlines()[0]}", flush=True)
        stored = _load() | {name: caught.seed}
        _FILE.write_text(json.dumps({each: stored[each] for each in MUTANTS if each in stored}, indent=2) + "\n")
    return are_all_caught
