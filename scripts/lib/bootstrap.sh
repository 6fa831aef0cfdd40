# Creates a virtual environment with pip from a Python that may have neither pip nor ensurepip, as Debian's python3.
# It needs no root, and installs no system package. scripts/install and environment.sh source this file (POSIX sh).
# Python always runs with -I, because root must not import modules from the current directory.

pairvol_say() { printf 'pairvol: %s\n' "$*" >&2; }

# Prints the path of PYTHON, or else of Python 3.15, or else of the first interpreter that is new enough. Of those, the
# distribution's comes first, because its profile-guided build is a quarter faster than what version managers compile.
# Each candidate is run, because a pyenv shim can exist and still fail.
pairvol_base_python() (
    set -- python3.15 /usr/bin/python3 python3 python3.14 python3.13 python3.12 python3.11
    [ -z "${PYTHON:-}" ] || set -- "$PYTHON"
    for candidate; do
        if "$candidate" -I -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; then
            command -v "$candidate"
            return 0
        fi
    done
    pairvol_say "no Python 3.11 or later found (tried $*); install one, or set PYTHON=/path/to/it"
    return 1
)

# pairvol_download_pip DIRECTORY: puts Debian's wheel of pip there. apt uses the machine's mirror and proxy, and checks
# the package against the signed index. The package lists are private, because the system's may be missing or stale.
pairvol_download_pip() (
    cd "$1" && mkdir -p lists/partial || return 1
    [ "$(id -u)" != 0 ] || chown _apt . # apt downloads as this user
    set -- -qq -o "Dir::State::Lists=$1/lists" -o "Dir::Cache=$1" -o Acquire::Languages=none -o Acquire::Retries=3
    apt-get "$@" update || true # an unrelated source may fail, such as the installation DVD
    apt-get "$@" download python3-pip-whl && dpkg-deb -x ./*.deb . && mv usr/share/python-wheels/pip-*.whl .
)

# pairvol_find_pip PYTHON SCRATCH_DIRECTORY: prints the path of a wheel of pip, which Python can run as it is.
# The wheel comes from ensurepip, from an installed pip's package index or from apt, in that order.
pairvol_find_pip() (
    scratch=$2
    "$1" -I 2>/dev/null <<'END' && return 0
import ensurepip, pathlib, sysconfig
folders = sysconfig.get_config_var("WHEEL_PKG_DIR"), pathlib.Path(ensurepip.__file__).with_name("_bundled")
print(next(wheel for folder in folders if folder for wheel in pathlib.Path(folder).glob("pip-*.whl")))
END
    pairvol_say "downloading pip, because $1 has no ensurepip"
    if ! "$1" -I -m pip download --no-cache-dir --only-binary pip --dest "$scratch" pip >/dev/null 2>&1 &&
        ! pairvol_download_pip "$scratch" >"$scratch/log" 2>&1; then
        cause=$(grep -m 1 '^[EW]: ' "$scratch/log" || tail -n 1 "$scratch/log")
        pairvol_say "cannot download pip ($cause); check the network and apt's sources, or install python3-venv"
        return 1
    fi
    printf '%s\n' "$scratch"/pip-*.whl
)

# pairvol_create_venv DIRECTORY: creates the environment, and deletes what the directory has.
# If there is no Python or no pip, an existing environment stays as it is.
pairvol_create_venv() (
    python=$(pairvol_base_python) || return 1
    pairvol_say "creating $1 with $python ($("$python" --version))"
    scratch=$(mktemp -d) || return 1
    trap 'rm -rf "$scratch"' EXIT
    trap 'exit 130' INT TERM HUP
    wheel=$(pairvol_find_pip "$python" "$scratch") || return 1
    "$python" -I -m venv --without-pip --clear "$1" || return 1
    PIP_CONFIG_FILE=/dev/null "$1/bin/python" -I "$wheel/pip" --isolated install --quiet --disable-pip-version-check \
        --no-cache-dir --no-index --no-compile "$wheel"
) </dev/null >&2

# pairvol_pip_install DIRECTORY ARGUMENT...: runs pip in that environment, with the user's index, proxy and CA.
pairvol_pip_install() (
    python=$1/bin/python
    shift
    "$python" -I -m pip install --quiet --disable-pip-version-check --no-input "$@" && return 0
    pairvol_say "pip has failed (see above); it needs access to PyPI, or to a mirror that pip.conf names"
    return 1
) </dev/null >&2
