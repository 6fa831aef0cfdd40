# Shell functions that set up the project's virtual environment. The scripts in scripts/ source this file (bash):
#
#   . "$(dirname "${BASH_SOURCE[0]}")/lib/environment.sh"
#   pairvol_venv test                   # extras of pyproject.toml, separated by commas; may be empty
#   "$PAIRVOL_PYTHON" -m target --help  # the environment's interpreter; its bin/ is also first on PATH
#
# Sets PAIRVOL_ROOT, PAIRVOL_CACHE and, after pairvol_venv, PAIRVOL_PYTHON. Reads:
#   PYTHON          the interpreter that creates the environment, or its version; a missing version is fetched
#   PAIRVOL_VENV    the location of the environment, instead of <checkout>/.venv
# It writes only to the environment and to PAIRVOL_CACHE. Messages go to stderr.

PAIRVOL_ROOT="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"
PAIRVOL_VENV="${PAIRVOL_VENV:-$PAIRVOL_ROOT/.venv}"
PAIRVOL_CACHE="${XDG_CACHE_HOME:-${HOME:-$PAIRVOL_ROOT}/.cache}/pairvol"
# Debian installs daemons such as mosquitto in sbin, which is not on an ordinary user's PATH.
PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"
export PAIRVOL_ROOT PAIRVOL_VENV PATH
# The exact version of each package that the scripts install. scripts/lock writes this file.
PAIRVOL_CONSTRAINTS="$PAIRVOL_ROOT/scripts/lib/constraints.txt"

# shellcheck source=scripts/lib/bootstrap.sh
. "$PAIRVOL_ROOT/scripts/lib/bootstrap.sh"

# Prints the path of the interpreter for new environments. If the machine has none, fetches one into PAIRVOL_CACHE.
pairvol_base_python() {
    local versions="${PYTHON:-$PAIRVOL_PYTHONS}" version candidates
    [[ $versions = 3.1[4-9]* ]] || { pairvol_check_python "$PYTHON"; return; }
    for version in $versions; do # a pyenv shim in PATH fails for any version but that of .python-version
        candidates=({,/usr/bin/,/usr/local/bin/,"$PAIRVOL_CACHE/python$version/bin/"}"python$version")
        pairvol_try_python "${PAIRVOL_PYTHONS%% *}" "${candidates[@]}" && return 0
    done
    version="${versions%% *}"
    mkdir -p "$PAIRVOL_CACHE" && (
        exec 8<"$PAIRVOL_CACHE"
        if command -v flock >/dev/null; then flock 8; fi # stages start at the same time
        [ -d "$PAIRVOL_CACHE/python$version" ] ||
            pairvol_fetch_python "$version" "$PAIRVOL_CACHE/python$version" /usr/bin/python3 python3
    ) && pairvol_check_python "$PAIRVOL_CACHE/python$version/bin/python$version"
}

# pairvol_new_venv DIRECTORY: creates an environment, and deletes what the directory has.
pairvol_new_venv() {
    local python
    python="$(pairvol_base_python)" && pairvol_create_venv "$python" "$1" --clear
}

# Each installed extra has a stamp file with this fingerprint, so that later runs do not call pip.
pairvol_fingerprint() {
    { printf '%s\n' "$PAIRVOL_ROOT" && cat "$PAIRVOL_ROOT/pyproject.toml" "$PAIRVOL_CONSTRAINTS"; } |
        sha256sum | cut -d' ' -f1
}

# pairvol_install_locked DIRECTORY ARGUMENT...: as pairvol_pip_install, with the versions in PAIRVOL_CONSTRAINTS.
# pip's --constraint does not apply to the build backend. PIP_CONSTRAINT does before pip 26.2, and PIP_BUILD_CONSTRAINT
# from 25.3 on. Their value is a URL, because pip would split a path at its spaces.
pairvol_install_locked() {
    local url to_url='import pathlib, sys; print(pathlib.Path(sys.argv[1]).resolve().as_uri())'
    url="$("$1/bin/python" -I -c "$to_url" "$PAIRVOL_CONSTRAINTS")" || return 1
    PIP_CONSTRAINT="$url" PIP_BUILD_CONSTRAINT="$url" pairvol_pip_install "$@"
}

# pairvol_provide_tool NAME: installs the locked version of a program into an environment of its own,
# $PAIRVOL_CACHE/NAME. pyproject.toml must list the program in the dependency group "tools".
pairvol_provide_tool() {
    local environment="$PAIRVOL_CACHE/$1"
    if cmp -s "$PAIRVOL_CONSTRAINTS" "$environment/constraints.txt" && [ -x "$environment/bin/python" ]; then return 0; fi
    pairvol_say "installing $1 into $environment"
    pairvol_new_venv "$environment" && pairvol_install_locked "$environment" "$1" &&
        cp "$PAIRVOL_CONSTRAINTS" "$environment/constraints.txt"
}

# pairvol_provide_conda_tool NAME VERSION: unless the program is on PATH, installs it from conda-forge, and adds it.
pairvol_provide_conda_tool() {
    local prefix="$PAIRVOL_CACHE/$1-$2"
    PATH="$PATH:$prefix/bin"
    if command -v "$1" >/dev/null; then return 0; fi
    command -v micromamba >/dev/null || { pairvol_say "this check needs $1 or micromamba on PATH" && exit 2; }
    pairvol_say "installing $1 into $prefix (first run only)"
    micromamba create -q -y -p "$prefix" -c conda-forge "$1=$2"
}

# pairvol_provide_bindings NAME...: gives the environment of pairvol_venv the bindings nbd or ceph.
pairvol_provide_bindings() { "$PAIRVOL_PYTHON" -I "$PAIRVOL_ROOT/scripts/bindings" "$@"; }

# Succeeds if the environment works and, if PYTHON is set, was created by that interpreter's installation.
pairvol_venv_is_usable() {
    local describe='import sys; assert sys.version_info >= (3, 14); print(sys.base_prefix, sys.version)' found
    found="$("$PAIRVOL_PYTHON" -c "$describe" 2>/dev/null)" && [ -x "$PAIRVOL_VENV/bin/pip" ] || return 1
    [ -z "${PYTHON:-}" ] || [ "$found" = "$("$(pairvol_base_python 2>/dev/null)" -c "$describe" 2>/dev/null)" ]
}

pairvol_replace_venv() {
    if [ -n "$(ls -A "$PAIRVOL_VENV" 2>/dev/null)" ] && [ ! -e "$PAIRVOL_VENV/pyvenv.cfg" ]; then
        pairvol_say "$PAIRVOL_VENV exists and is not a virtual environment; remove it, or set PAIRVOL_VENV"
        return 1
    fi
    pairvol_new_venv "$PAIRVOL_VENV"
}

# pairvol_venv EXTRAS: provides an environment with the project (editable) and these extras, or fails.
pairvol_venv() {
    local extras="${1:-}" fingerprint extra
    PAIRVOL_PYTHON="$PAIRVOL_VENV/bin/python"
    fingerprint="$(pairvol_fingerprint)"
    case ":$PATH:" in *":$PAIRVOL_VENV/bin:"*) ;; *) PATH="$PAIRVOL_VENV/bin:$PATH" ;; esac
    export PAIRVOL_PYTHON PATH
    export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_CACHE_DIR="${PIP_CACHE_DIR:-$PAIRVOL_CACHE/pip}"
    pairvol_is_installed "$fingerprint" "$extras" || (
        # If two scripts start at once, the second waits and finds the work done. The lock file is outside the
        # environment, because creating the environment clears its directory.
        exec 9>"$PAIRVOL_VENV.lock"
        if command -v flock >/dev/null; then flock 9; fi
        pairvol_is_installed "$fingerprint" "$extras" && exit 0
        pairvol_venv_is_usable || pairvol_replace_venv || exit 1
        pairvol_say "installing pairvol${extras:+[$extras]} into $PAIRVOL_VENV (first run only; up to a minute)"
        # The build hook adds nothing to an editable install, but pip would install all dependencies again for it.
        HATCH_BUILD_NO_HOOKS=true pairvol_install_locked "$PAIRVOL_VENV" --no-compile \
            --editable "$PAIRVOL_ROOT${extras:+[$extras]}" 9>&- || exit 1
        # Unlike pip, use all cores, and leave out the sources that are never loaded.
        "$PAIRVOL_PYTHON" -m compileall -qq -j 0 -x '/(mypyc?|pygments/lexers)/' "$PAIRVOL_VENV/lib" || true
        for extra in base ${extras//,/ }; do printf '%s\n' "$fingerprint" >"$PAIRVOL_VENV/.pairvol-stamp-$extra"; done
    ) || return 1
    pairvol_compile
}

# pairvol_is_installed FINGERPRINT EXTRAS
pairvol_is_installed() {
    local extra
    pairvol_venv_is_usable || return 1
    for extra in base ${2//,/ }; do
        [ "$(cat "$PAIRVOL_VENV/.pairvol-stamp-$extra" 2>/dev/null)" = "$1" ] || return 1
    done
}

# Many containers set PYTHONDONTWRITEBYTECODE. Without bytecode, every array of the demo would compile itself.
pairvol_compile() {
    [ -z "${PYTHONDONTWRITEBYTECODE:-}" ] ||
        "$PAIRVOL_PYTHON" -m compileall -qq -j 0 "$PAIRVOL_ROOT"/{storage_model,target,initiator_shim,scripts} || true
}

# pairvol_run_level SCRIPT [STAGE...]: replaces the shell with the runner of that level of testing (tests/levels).
pairvol_run_level() {
    local python
    python="$(pairvol_base_python)" || exit 1
    cd "$PAIRVOL_ROOT" && exec "$python" -B -m tests.levels "$@"
}
