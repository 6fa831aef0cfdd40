"""The definitions that the ``pairvol`` argument parser needs, apart from the code that runs the commands."""

LINK_PORT = 3262
WITNESS_PORT = 3263
VAULT_PORT = 3264
DEFAULT_RETENTION = "12,all:1d,48h,30d,12w"
