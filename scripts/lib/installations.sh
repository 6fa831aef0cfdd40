# Functions with which scripts/install examines installations, and replaces files that are in use (POSIX sh).

# python_of ENVIRONMENT: prints the interpreter that created a virtual environment, or nothing.
python_of() {
    [ ! -d "$1/bin" ] || find "$1/bin/" -name 'python*' -lname '/*' -printf %l -quit
}

# list_bindings ENVIRONMENT: prints the bindings that its volumes may need, even if its Python no longer runs.
list_bindings() (
    [ -d "$1/lib" ] || return 0
    # The distribution's bindings fit any Python of their version. An upgrade of the distribution changes both.
    minor=$(find "$1/lib" -maxdepth 1 -name 'python3.*' -printf %f -quit) && minor=${minor#python3.}
    case $(realpath -mq -- "$(python_of "$1")") in /usr/bin/*) minor='*' ;; esac
    find "$1"/lib/*/site-packages /usr/lib/python3/dist-packages /usr/lib64/python3*/site-packages -maxdepth 1 \
        \( -name "libnbdmod.cpython-3$minor-*" -printf 'nbd\n' -o -name "rbd.cpython-3$minor-*" -printf 'ceph\n' \) \
        2>/dev/null | sort -u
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

# list_writable GID ARGUMENT OF FIND...: prints the files that others than root and that group's members can write.
list_writable() (
    group=$1
    shift
    # The mode of a link has no meaning. With an ACL, which ls marks with a +, the group's bits are those of its users.
    find "$@" \( ! -uid 0 -o ! -type l \( -perm -002 -o -perm -020 ! -gid 0 ! -gid "$group" \) \) -print
    find "$@" ! -type l -perm -020 -exec ls -ld {} + | sed -n 's|^.\{10\}+ [^/]*||p'
)

# find_exposed_part PYTHON GID: prints a part of an interpreter or its libraries that a user other than root can change,
# or nothing. It runs none of that code. The members of the group GID count as root.
find_exposed_part() (
    program=$(realpath -- "$1")
    library=$(dirname -- "$(dirname -- "$program")")/lib
    case $program in */python3.[0-9]*) version=3.${program##*/python3.} ;; *) version='3.*' ;; esac
    {
        # In a sticky directory, only the owner of an entry can replace it.
        { list_route "$1" && list_route "$library"; } | while IFS= read -r path; do
            [ ! -e "$path" ] || list_writable "$2" "$path" -maxdepth 0 ! \( -uid 0 -type d -perm -1000 \)
        done
        [ ! -e "$library" ] || list_writable "$2" -H "$library" -maxdepth 0
        for path in "$library"/python$version "$library"64/python$version "$library"/lib*.so*; do
            [ ! -e "$path" ] || list_writable "$2" -H "$path"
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
