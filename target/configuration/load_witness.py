"""The witness's files are read from where the configuration says they are. [IO]"""

import logging
import ssl

from storage_model.address import is_loopback
from storage_model.errors import UserError
from storage_model.process.secret_files import check_private_key, read_secret
from target.configuration.witness import WitnessConfig
from target.runtime.machine_identity import is_this_machine
from target.witness.etcd import Etcd
from target.witness.registers import KeyValueStore, NoWitness

log = logging.getLogger("pairvol.witness")

_HERE = "it is on this array's machine, and would be lost with it"
_MIN_PASSWORD_BYTES = 1


def load_witness(config: WitnessConfig, other_host: str) -> KeyValueStore:
    """Read now; the other array is at ``other_host``. Raises UserError, which names places and never a secret."""
    hosts = [endpoint.host for endpoint in config.endpoints]
    if all(map(is_this_machine, hosts)):
        # It counts where all is tried on one machine, and behind loopback, which may be a tunnel.
        if not is_this_machine(other_host) and not any(host == "localhost" or is_loopback(host) for host in hosts):
            return NoWitness(_HERE)
        log.warning("witness: unless that is a tunnel, %s", _HERE)
    password = None if config.password is None else read_secret(config.password, "etcd password", _MIN_PASSWORD_BYTES)
    tls = _context(config) if any(endpoint.tls for endpoint in config.endpoints) else None
    return Etcd(config.endpoints, tls, config.user, password)


def _context(config: WitnessConfig) -> ssl.SSLContext:
    if config.private_key_file is not None:
        check_private_key(config.private_key_file, config.where + "private_key_file")
    try:
        context = ssl.create_default_context(cafile=config.ca_file)
        if config.certificate_file is not None:
            context.load_cert_chain(config.certificate_file, config.private_key_file, password="")
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
        raise UserError(f"{config.where}ca_file, certificate_file, private_key_file: {reason}") from None
    return context
