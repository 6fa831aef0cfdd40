"""Chaos test of stretched pairs: I/O at both arrays, fault injection, and a linearizability check."""
