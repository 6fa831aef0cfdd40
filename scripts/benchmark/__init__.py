"""The benchmark: pairvol against Debian's iSCSI targets and an NBD server, in one run and with the same clients."""
