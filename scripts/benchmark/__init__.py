"""The benchmark: pairvol under the loads of a cluster, against tgt in the same run and with the same client."""
