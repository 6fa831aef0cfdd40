"""Let the arrays, shims and resource agent of 0.6.0 write the samples of ``tests.upgrade.test_earlier_cluster``.

Run ``python -m tests.upgrade.writers.pacemaker_cluster``. That release's own test helpers drive its programs.
"""

from pathlib import Path
from tempfile import TemporaryDirectory

from tests.upgrade.freeze import TAR_OPTIONS
from tests.upgrade.frozen import FrozenVersion, run_tar
from tests.upgrade.history import export_release, run_script

_RELEASE = "0.6.0"
_RUN_CLUSTER = """
import asyncio, contextlib, json, pathlib, sys
from tests.support.fake_kernel import DATA, running_kernel
from tests.support.quorum_sites import QuorumSites
from tests.upgrade import freeze, frozen

async def main(directory, ending):
    async with frozen.installation_in(directory) as sites, contextlib.AsyncExitStack() as cleanup:
        with freeze._generating_test_keys():
            await freeze._set_up(sites)
        lab = QuorumSites(sites, cleanup)
        await lab.run("volume add quorum 1M --quorum")
        await lab.run("volume add data 1M --group quorum")

        (secret := directory / "secret").write_text(frozen.CHAP_SECRET)
        secret.chmod(0o600)
        hosts = {}
        for name, site in ("node1", "berlin"), ("node2", "paris"):
            options = f"--group quorum --chap-user {name} --chap-secret-file {secret}"
            hosts[name] = await lab.add_host(name, site, options)
        (directory / "tokens.json").write_text(json.dumps({name: host.token for name, host in hosts.items()}))
        await lab.run("pair wait quorum in-sync")

        async with running_kernel(hosts["node1"], sites.paris) as owner:
            assert await owner.run("start") == 0 and not owner.is_fenced(DATA.near)
            await lab.run("pair wait quorum in-sync")
            if ending == "killed":
                await asyncio.gather(sites.berlin.kill(), sites.paris.kill())

asyncio.run(main(pathlib.Path(sys.argv[1]), sys.argv[2]))
"""


def main() -> None:
    with TemporaryDirectory() as scratch:
        code = export_release(_RELEASE, Path(scratch), paths=(".",))
        for ending in ("stopped", "killed"):
            (directory := Path(scratch, ending)).mkdir()
            run_script(code, _RUN_CLUSTER, directory, ending)
            sample = FrozenVersion.of(_RELEASE).path / f"cluster-{ending}.tar.gz"
            run_tar(directory, *TAR_OPTIONS, "--file", sample, "berlin", "paris", "witness", "tokens.json")


if __name__ == "__main__":
    main()
