"""Install conda-forge's build of a Python version with rattler. Arguments: VERSION DIRECTORY SCRATCH_DIRECTORY.

The machine's old Python runs this file, so it must suit 3.10. DIRECTORY appears only when it is complete.
"""

import asyncio
import ssl
import subprocess
import sys
from pathlib import Path

import rattler  # type: ignore[import-not-found]  # bootstrap.sh installs it only for this run


async def fetch(version: str, directory: Path, scratch: Path) -> None:
    draft = scratch / "python"
    packages = await rattler.solve(
        ["conda-forge"],
        [f"python {version}.* *_cp{version.replace('.', '')}"],  # not the free-threaded build
        gateway=rattler.Gateway(cache_dir=scratch / "index"),
        virtual_packages=rattler.VirtualPackage.detect(),
    )
    await rattler.install(packages, draft, scratch / "cache", show_progress=False, alternative_target_prefix=directory)

    # The build has its own list of CAs, which would lack those that the administrator has added to the machine.
    authorities = Path(ssl.get_default_verify_paths().openssl_cafile)
    if authorities.exists():
        (draft / "ssl/cert.pem").unlink()
        (draft / "ssl/cert.pem").symlink_to(authorities)

    # A service cannot write bytecode, so it would compile the library at each start.
    library = f"lib/python{version}"
    compiler = draft / f"bin/python{version}", "-I", "-m", "compileall", "-qq", "-j0", "-x", "/(idlelib|test)/"
    subprocess.run([*compiler, "-d", directory / library, draft / library], check=True)
    draft.rename(directory)


if __name__ == "__main__":
    try:
        asyncio.run(fetch(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])))
    except Exception as error:  # rattler's exceptions have no common base
        sys.exit(" ".join(str(error).split()))
