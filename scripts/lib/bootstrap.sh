# Finds or fetches a Python, and creates a virtual environment with pip, although Debian's python3 lacks pip and
# ensurepip. It needs no root, and installs no system package. scripts/install and environment.sh source this file
# (POSIX sh), and set PAIRVOL_ROOT. Python always runs with -I, because root must not import from the current directory.

PAIRVOL_PYTHONS="3.14 3.15" # the supported versions; the first is the default

pairvol_say() { printf 'pairvol: %s\n' "$*" >&2; }

# pairvol_try_python MINIMUM CANDIDATE...: prints the path of the first interpreter that has at least that version.
# Each candidate is run, because a pyenv shim can exist and still fail.
pairvol_try_python() (
    check="import sys; assert sys.version_info >= (${1%.*}, ${1#*.}); print(sys.executable)"
    shift
    for candidate; do
        "$candidate" -I -c "$check" 2>/dev/null && return 0
    done
    return 1
)

# pairvol_check_python PYTHON: prints the path of the interpreter that the user has chosen, if it is new enough.
pairvol_check_python() {
    pairvol_try_python "${PAIRVOL_PYTHONS%% *}" "$1" && return 0
    pairvol_say "$1 is not Python ${PAIRVOL_PYTHONS%% *} or later; set PYTHON to the path of one, or leave it unset"
    return 1
}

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

# pairvol_fetch_python VERSION DIRECTORY OLD_PYTHON...: installs conda-forge's build there, or changes nothing.
pairvol_fetch_python() (
    advice="install Python $1, for example with uv python install $1, and set PYTHON=/path/to/it"
    if ! old=$(shift 2 && pairvol_try_python 3.10 "$@"); then
        pairvol_say "this machine lacks Python $1, and fetching it needs 3.10 or later; $advice"
        return 1
    fi
    pairvol_say "fetching Python $1 from conda-forge into $2 (about 200 MB); PYTHON=/path/to/it selects your own"
    scratch=$(mktemp -d "$2.XXXX") || return 1 # not in /tmp, which may be mounted with noexec
    downloads=$(mktemp -d) || return 1 # apt's own user must reach this one
    trap 'rm -rf "$scratch" "$downloads"' EXIT
    trap 'exit 130' INT TERM HUP
    if ! wheel=$(pairvol_find_pip "$old" "$downloads") ||
        ! PIP_ROOT_USER_ACTION=ignore "$old" -I "$wheel/pip" install --quiet --disable-pip-version-check --no-input \
            --no-cache-dir --no-compile --only-binary :all: --target "$scratch/tools" 'py-rattler>=0.30,<0.31' ||
        ! cp "$PAIRVOL_ROOT/scripts/lib/fetch_python.py" "$scratch/tools/__main__.py" ||
        ! "$old" -I "$scratch/tools" "$1" "$2" "$scratch"; then
        pairvol_say "cannot fetch Python $1, which needs access to PyPI and conda-forge (see above); $advice"
        return 1
    fi
) </dev/null >&2

# pairvol_create_venv PYTHON DIRECTORY [OPTION OF VENV...]: creates the environment, or changes nothing without a pip.
pairvol_create_venv() (
    python=$1
    shift
    pairvol_say "creating $1 with $python ($("$python" --version))"
    scratch=$(mktemp -d) || return 1
    trap 'rm -rf "$scratch"' EXIT
    trap 'exit 130' INT TERM HUP
    wheel=$(pairvol_find_pip "$python" "$scratch") || return 1
    "$python" -I -m venv --without-pip "$@" || return 1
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
