"""Mutants for the drills: one deliberate bug in each guarantee of the recovery, and a drill that catches it."""

from tests.matrix.mutants import Mutant

MUTANTS: list[Mutant] = []
