"""Races for a quorum disk with automatic failover. The simulator runs the same nodes and the same checker."""
