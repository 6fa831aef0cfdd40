"""The configuration files of a test cluster. Tests compare them with those of ``target/docs/pacemaker.md``."""

from collections.abc import Mapping

GROUP = "shop"
"""The name of the cluster, of pairvol's group and of Pacemaker's resource group."""
DATA_DEVICE = "/dev/pairvol/data"


def format_corosync_conf(addresses: Mapping[str, str], *, has_quorum_disk: bool) -> str:
    """Return ``corosync.conf`` for the nodes with these names and addresses.

    Without a quorum disk, it has the changes that the page requires for STONITH. Two settings are only for two nodes.
    """
    lines = ["totem {", "  version: 2", f"  cluster_name: {GROUP}"]
    is_pair = len(addresses) == 2
    lines += ["  consensus: 300", "}"] if has_quorum_disk and is_pair else ["}"]

    lines += ["quorum {", "  provider: corosync_votequorum"]
    lines += ["  two_node: 1", "}"] if is_pair and not has_quorum_disk else ["}"]

    lines += ["nodelist {"]
    for number, (name, address) in enumerate(addresses.items(), 1):
        lines += ["  node {", f"    name: {name}", f"    nodeid: {number}", f"    ring0_addr: {address}", "  }"]
    return "\n".join([*lines, "}", ""])


def format_resources(mount_point: str | None) -> str:
    """Return ``shop.crm`` without the resource ``server``, and without ``files`` if there is no ``mount_point``.

    The result is the XML that crmsh would load, because crmsh itself takes 3 s for that.
    """
    files = "" if mount_point is None else _format_files(mount_point)
    return f"""
        <configuration>
          <crm_config>
            <cluster_property_set id="cib-bootstrap-options">
              {_format_pairs("cib-bootstrap-options", {"stonith-enabled": "false", "no-quorum-policy": "ignore"})}
            </cluster_property_set>
          </crm_config>
          <resources>
            {_format_agent("challenge", {"multiple-active": "stop_unexpected"})}
            <group id="{GROUP}">{_format_agent("quorum", {"failure-timeout": "60s"})}{files}</group>
          </resources>
          <constraints>
            <rsc_colocation id="challenge-with-quorum" score="INFINITY" rsc="challenge" with-rsc="quorum"/>
            <rsc_order id="challenge-starts-first" kind="Mandatory" symmetrical="false"
              first="challenge" first-action="start" then="quorum" then-action="start"/>
            <rsc_order id="challenge-stops-last" kind="Optional" symmetrical="false"
              first="quorum" first-action="stop" then="challenge" then-action="stop"/>
          </constraints>
          <rsc_defaults>
            <meta_attributes id="rsc-options">
              {_format_pairs("rsc-options", {"resource-stickiness": "100", "failure-timeout": "20s"})}
            </meta_attributes>
          </rsc_defaults>
        </configuration>"""


def _format_agent(name: str, meta: Mapping[str, str]) -> str:
    return f"""
        <primitive id="{name}" class="ocf" provider="pairvol" type="{name}">
          {_format_set(name, "instance_attributes", {"group": GROUP})}
          {_format_set(name, "meta_attributes", meta)}
          <operations>
            <op id="{name}-start-0s" name="start" timeout="60s" interval="0s"/>
            <op id="{name}-stop-0s" name="stop" timeout="60s" interval="0s"/>
            <op id="{name}-monitor-5s" name="monitor" interval="5s" timeout="60s"/>
          </operations>
        </primitive>"""


def _format_files(mount_point: str) -> str:
    parameters = {"device": DATA_DEVICE, "directory": mount_point, "fstype": "ext4", "force_unmount": "safe"}
    return f"""
        <primitive id="files" class="ocf" provider="heartbeat" type="Filesystem">
          {_format_set("files", "instance_attributes", parameters)}
          <operations>
            <op id="files-start-0s" name="start" timeout="60s" interval="0s"/>
            <op id="files-stop-0s" name="stop" timeout="120s" interval="0s"/>
            <op id="files-monitor-20s" name="monitor" interval="20s" timeout="60s">
              {_format_set("files-monitor-20s", "instance_attributes", {"OCF_CHECK_LEVEL": "20"})}
            </op>
          </operations>
        </primitive>"""


def _format_set(parent: str, tag: str, values: Mapping[str, str]) -> str:
    return f'<{tag} id="{parent}-{tag}">{_format_pairs(f"{parent}-{tag}", values)}</{tag}>'


def _format_pairs(parent: str, values: Mapping[str, str]) -> str:
    return "".join(f'<nvpair id="{parent}-{name}" name="{name}" value="{value}"/>' for name, value in values.items())
