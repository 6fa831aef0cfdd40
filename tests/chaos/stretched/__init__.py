"""Hosts at both arrays of a stretched pair, faults, and a checker of what the hosts have seen."""
