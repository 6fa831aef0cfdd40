"""The framework of commands: their declaration, the parser, and the connection to an array.

It is below the features, so that backups, health and the emulator can declare their own commands without ``cli``.
"""
