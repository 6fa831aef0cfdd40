"""``pairvol serve`` with a mutant of the simulator, to show that the chaos test detects it.

Methods are patched in this process only; the product contains no mutant code.

Usage: ``python -m tests.campaigns.chaos.quorum.bad_array serve VARIANT ARRAY_ARGUMENT...``
"""

import sys

from target.cli.main import main
from tests.campaigns.simulation.mutants import apply_mutant

if __name__ == "__main__":
    with apply_mutant(sys.argv[2]):
        status = main([sys.argv[1], *sys.argv[3:]])
    sys.exit(status)
