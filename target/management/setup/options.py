"""The definitions that the ``pairvol`` argument parser needs, apart from the code that runs the commands."""

LINK_PORT = 3262
WITNESS_PORT = 3263
VAULT_PORT = 3264
DEFAULT_RETENTION = "48h,30d,12w"
WITNESS_OPTIONS = {
    "ca_file": ("--witness-ca", "FILE", "the CA certificate of etcd (default: the system's CAs)"),
    "certificate_file": ("--witness-certificate", "FILE", "a client certificate for etcd"),
    "private_key_file": ("--witness-key", "FILE", "the private key of the client certificate"),
    "user": ("--witness-user", "NAME", "an etcd user"),
    "password_file": ("--witness-password-file", "FILE", "the password of the etcd user"),
}
"""The option, its metavar and its help text, by key of the ``[witness]`` section."""
