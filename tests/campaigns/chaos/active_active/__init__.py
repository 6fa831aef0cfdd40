"""Chaos test of active/active pairs: I/O at both arrays, fault injection, and a linearizability check."""
