"""The machines of the guides as Linux hosts, at the addresses of their examples. Arrays run there under systemd."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from target.testing.linux.host import SYSTEM_PATH, LinuxHost
from target.testing.linux.network import LinuxHostFactory
from tests.support.page_commands import PLACEHOLDERS, Command, list_commands, parse_setup_line

ADDRESSES = {
    "berlin": "192.0.2.1",
    "paris": "192.0.2.2",
    "oslo": "192.0.2.7",
    "witness": "192.0.2.9",
    "lab": "192.0.2.1",
}
IQN_PREFIX = "iqn.1993-08.org.debian:"
WAIT_SECONDS = 300.0
_HOST_REJECTED = 3
"""The exit status of a setup script that needs ``host reattach``."""
_INSTALL = """
cat >/etc/systemd/system/address.service <<END
[Unit]
Before=network-online.target corosync.service
[Service]
Type=oneshot
ExecStart=ip address replace $ADDRESS/24 dev vec0
[Install]
WantedBy=multi-user.target
END
systemctl enable --quiet --no-reload address
systemctl start address
echo InitiatorName=$INITIATOR >/etc/iscsi/initiatorname.iscsi
rm /etc/multipath.conf
systemctl restart multipathd
"""
"""The fixture's multipath.conf goes, because a new installation of Debian has none."""


def run_as_typed(
    host: LinuxHost, text: str, *, input: str = "", check: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run commands as in root's shell, with both streams merged. pairvol is the installation that a service can run."""
    return host.run(f"exec 2>&1\n{text}", input=input, env={"PATH": SYSTEM_PATH}, check=check, timeout=WAIT_SECONDS)


def write_file(host: LinuxHost, path: str, text: str) -> None:
    host.run(["install", "-D", "--mode=644", "/dev/stdin", path], input=text)


def get_guide_address(host: LinuxHost) -> str:
    """Return the address that the manual gives to a machine."""
    return ADDRESSES.get(host.name) or host.address.replace("10.0.2.", "192.0.2.")


class GuideHosts:
    """Machines by name, and a reader who replaces each placeholder with the value that an array has printed last."""

    def __init__(self, linux_host: LinuxHostFactory) -> None:
        self.values: dict[str, str] = {}
        self._linux_host = linux_host
        self._hosts: dict[str, LinuxHost] = {}

    def __getitem__(self, name: str) -> LinuxHost:
        return self._hosts[name]

    def boot(self, *names: str, **options: Any) -> list[LinuxHost]:
        """Boot newly installed machines, with the options of ``linux_host``. Start the witness on ``witness``."""
        for name in names:
            self._hosts[name] = self._linux_host(name, **({"memory": "256MiB"} if name == "witness" else options))
        with ThreadPoolExecutor() as threads:
            return list(threads.map(self._install, names))

    def _install(self, name: str) -> LinuxHost:
        host = self[name]
        address = get_guide_address(host)
        host.run(_INSTALL, env={"ADDRESS": address, "INITIATOR": IQN_PREFIX + name})
        if name == "witness":
            self.start_witness(address)
        return host

    def start_witness(self, address: str) -> None:
        serve = list_commands("Start the witness and the sites")[0]
        text, *shown = (line.replace(ADDRESSES["witness"], address) for line in (serve.text, *serve.shown))
        printed = self.enter(Command(serve.machine, text, tuple(shown)))
        self.values["WITNESS_TOKEN"] = max(printed.split(), key=len)

    def run(self, machine: str, command: str) -> str:
        """Run a command that must succeed, and return its output."""
        return self.enter(Command(machine, command))

    def query(self, site: str, arguments: str) -> Any:
        """Return the JSON result of a ``pairvol`` command."""
        return json.loads(self[site].run(f"pairvol {arguments} --json", timeout=WAIT_SECONDS).stdout)

    def enter(self, command: Command, status: int = 0) -> str:
        """Run a command of a page, check its exit status and the lines shown, and return its output."""
        text = re.sub(r"(?<![A-Z_])[A-Z_]+\b", lambda word: self.values.get(word[0], word[0]), command.text)
        machine, script, text = command.machine, "", text.removeprefix("sudo ")
        if setup := parse_setup_line(text):
            script = self[machine].run(setup[0], env={"PATH": SYSTEM_PATH}).stdout
            machine, text = setup[1], "sh"
            status = _HOST_REJECTED if "host reattach" in "".join(command.shown) else status

        typed = f"set +e; {text}" if text.endswith("echo $?") else text  # such a line shows a failure's status
        result = run_as_typed(self[machine], typed, input=script, check=False)
        command.check(result.returncode - status, result.stdout)
        if text.startswith("pairvol "):
            self.values |= {
                name: found[0] for name, each in PLACEHOLDERS.items() if (found := each.search(result.stdout))
            }
        return result.stdout

    def follow(self, heading: str) -> None:
        for command in list_commands(heading):
            self.enter(command)

    def set_up_sites(self) -> None:
        """Run ``init`` at berlin and ``join`` at paris, and wait until they are healthy."""
        for command in list_commands("Set up two sites")[:2]:
            self.enter(command)
        self.until_health("berlin", "HEALTHY")  # "volume add" waits only 5 s for the first connection

    def set_up_host(self, site: str, name: str, options: str = "") -> str:
        """Pipe the script of ``host add`` into a host's sh, and return its output."""
        return self.run(site, f"pairvol host add {IQN_PREFIX}{name} {options} --script | ssh {name} sh")

    def until_health(self, site: str, level: str) -> None:
        """Wait until the report of ``pairvol health`` starts with ``level``."""
        self[site].wait_until(f"pairvol health | tee /dev/stderr | sed -n 1p | grep '^{level}'", WAIT_SECONDS)

    def until_protected(self) -> None:
        """Wait until both sites are healthy, so that either can be lost."""
        for site in ("berlin", "paris"):
            self.until_health(site, "HEALTHY")

    def kill_array(self, site: str) -> None:
        """Kill the array of a site. It stays down until ``systemctl start pairvol``."""
        self[site].run("systemctl kill --signal=KILL pairvol; systemctl stop pairvol")

    def destroy(self, site: str) -> None:
        """Kill the array and erase its state, which leaves an empty machine at the same address."""
        self.kill_array(site)
        self[site].run("rm -r /var/lib/pairvol")

    def check_logs(self, *sites: str) -> None:
        for site in sites:
            assert "Traceback" not in self[site].run("journalctl --unit pairvol --output cat").stdout
