"""The ``pairvol`` program: its table of commands, and the arguments and output of the core's commands.

This is the top layer, and may import everything. The parts that commands are built from are in ``command_framework``.
"""
