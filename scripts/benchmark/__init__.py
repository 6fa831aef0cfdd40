"""The benchmark: pairvol under the loads of a cluster, against tgt in the same run and with the same client."""

from tests.support.environment import remove_python_variables

remove_python_variables()
