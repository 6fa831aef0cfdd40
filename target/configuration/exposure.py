"""The refusal of a configuration that would offer lasting data to a network without a rule or a certificate."""

from storage_model.errors import UserError
from target.configuration.config import ArrayConfig
from target.configuration.remote_copy import is_local


def check_exposure(config: ArrayConfig) -> None:
    """Raise UserError if a portal or the link of the final ``config`` would admit every machine that reaches it."""
    _check_portals(config)
    _check_link(config)


def _check_portals(config: ArrayConfig) -> None:
    portal = next((address for address, _ in config.tagged_portals if not is_local(address)), None)
    volume = next((each for each in config.volumes if each.is_lasting), None)
    if config.access or portal is None or volume is None:
        return

    raise UserError(
        f"portal {portal}: without an access rule, every machine could read and overwrite volume {volume.name}",
        fix="admit each host with --access initiator=IQN or an [[access]] section, or everybody with"
        " --access 'initiator=*'",
    )


def _check_link(config: ArrayConfig) -> None:
    link = config.remote_copy
    if link is None or not link.lacks_tls:
        return

    for key, address in (("listen", link.listen), ("peer", link.peer), ("second_peer", link.second_peer)):
        if address is not None and not is_local(address):
            raise UserError(
                f"{link.origin.label(key)} = '{address}': without certificates, every machine could pose as the peer",
                fix="set certificate_file, private_key_file and ca_file at both sites; or, on a network that only the"
                " arrays can reach, set insecure = true",
            )
