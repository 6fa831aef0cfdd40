# Functions with which scripts/install examines installations, and replaces files that are in use (POSIX sh).

# python_of ENVIRONMENT: prints the interpreter that created a virtual environment, or nothing.
python_of() {
    [ ! -d "$1/bin" ] || find "$1/bin/" -name 'python*' -lname '/*' -printf %l -quit
}

# list_bindings ENVIRONMENT: prints the bindings that its volumes may need, even if its Python no longer runs.
list_bindings() (
    case $(realpath -mq -- "$(python_of "$1")") in
        /usr/bin/*) set -- "$1"/lib/*/site-packages /usr/lib/python3/dist-packages /usr/lib64/python3*/site-packages ;;
        *) set -- "$1"/lib/*/site-packages ;;
    esac
    find "$@" -maxdepth 1 \( -name nbd.py -printf 'nbd\n' -o -name 'rbd.*.so' -printf 'ceph\n' \) 2>/dev/null | sort -u
)

# list_route PATH: prints each file and directory that decides where an absolute path leads.
list_route() (
    while [ "$1" != / ]; do
        printf '%s\n' "$1"
        parent=$(dirname -- "$1")
        if [ -L "$1" ] && [ -e "$1" ]; then
            list_route "$(cd -P "$parent" && realpath --no-symlinks -- "$(readlink -- "$1")")"
        fi
        set -- "$parent"
    done
)

# find_exposed_part PYTHON GID: prints a part of an interpreter or its library that a user other than root can change,
# or nothing. It runs none of that code. The members of the group GID count as root.
find_exposed_part() (
    python=$1
    library=$(dirname -- "$(dirname -- "$(realpath -- "$1")")")/lib
    # In a sticky directory, only the owner of an entry can replace it. The mode of a link has no meaning.
    set -- \( ! -uid 0 -o ! -type l ! -perm -1000 \( -perm -002 -o -perm -020 ! -gid 0 ! -gid "$2" \) \) -print -quit
    {
        { list_route "$python" && list_route "$library"; } | while IFS= read -r path; do
            [ ! -e "$path" ] || find "$path" -maxdepth 0 "$@"
        done
        for path in "$library"/python3.* "$library"64/python3.* "$library"/libpython3*; do
            [ ! -e "$path" ] || find -H "$path" "$@"
        done
    } | sed -n 1p
)

# is_named_by_process TEXT...: succeeds if the command line or a mapped file of any process contains one of the texts.
is_named_by_process() {
    # shellcheck disable=SC2062 # the texts come from standard input, because grep would find them in its own arguments
    printf '%s\n' "$@" | grep -aqsF -f - /proc/[0-9]*/cmdline /proc/[0-9]*/maps
}

# replace_link TARGET PATH: creates or changes a symbolic link, which exists at every moment.
replace_link() {
    ln -sfT "$1" "$2.new" && mv -T "$2.new" "$2"
}

# replace_file MODE PATH: replaces a file with standard input, so that a reader gets one whole version.
replace_file() (
    draft=$(dirname -- "$2")/.${2##*/}.new # systemd and Pacemaker ignore hidden files
    install -D -m "$1" /dev/stdin "$draft" && sync "$draft" && mv -T "$draft" "$2"
)
