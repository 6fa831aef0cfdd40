"""Drills that run one changing command while the store of its volume is full or hung."""
