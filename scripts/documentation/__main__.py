"""Build the documentation site into .site/. A broken link or a page that is not in the navigation fails the build."""

import argparse
import shutil
import subprocess
import sys
from contextlib import suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.documentation.navigation import INDEX, Navigation, find_pages
from scripts.documentation.sources import write_sources
from target.testing.harness.processes import ROOT

SITE = ROOT / ".site"
DEFAULT_PORT = 8000


def build(navigation: Navigation) -> None:
    """Replace the site, or exit after Sphinx has printed its warnings.

    Each build starts from nothing, because an incremental one does not repeat the warnings of unchanged pages.
    """
    shutil.rmtree(SITE, ignore_errors=True)
    with TemporaryDirectory() as scratch:
        sources = Path(scratch, "pairvol")
        write_sources(sources, navigation)
        command = [sys.executable, "-m", "sphinx", "--quiet", "--fail-on-warning", "--jobs", "auto"]
        command += ["--conf-dir", str(Path(__file__).parent), "--doctree-dir", f"{scratch}/doctrees"]
        done = subprocess.run([*command, sources, SITE], stderr=subprocess.PIPE, text=True, check=False)
    sys.stderr.write(done.stderr.replace(f"{sources}/", ""))  # the copies have the paths and lines of the pages
    if done.returncode:
        sys.exit("scripts/docs: FAILED")
    shutil.copy(SITE / "README.html", SITE / "index.html")


def serve(port: int) -> None:
    """Serve the site to this machine until Ctrl-C."""
    try:
        server = ThreadingHTTPServer(("127.0.0.1", port), partial(SimpleHTTPRequestHandler, directory=SITE))
    except OSError as error:
        sys.exit(f"scripts/docs: cannot listen on port {port}: {error.strerror}; give another port to --serve")
    with server, suppress(KeyboardInterrupt):
        print(f"scripts/docs: serving http://127.0.0.1:{server.server_port}/ until Ctrl-C", flush=True)
        server.serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/docs", description=__doc__)
    parser.add_argument(
        "--serve",
        nargs="?",
        type=int,
        const=DEFAULT_PORT,
        metavar="PORT",
        help=f"then serve the site at 127.0.0.1 (default port: {DEFAULT_PORT})",
    )
    arguments = parser.parse_args()
    navigation = Navigation.from_index(ROOT, find_pages(ROOT))
    if navigation.missing:
        names = ", ".join(str(each.relative_to(ROOT)) for each in navigation.missing)
        sys.exit(f"scripts/docs: not in the navigation: {names}; add a link to {INDEX}")
    build(navigation)
    print(f"scripts/docs: built {SITE / 'index.html'}")
    if arguments.serve is not None:
        serve(arguments.serve)


if __name__ == "__main__":
    main()
