# Sourced by scripts that need another Debian suite than the machine's. Changes to a temporary directory.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# unpack_debian SUITE PACKAGE...: unpack the packages and their dependencies in ./root, from the machine's mirror.
unpack_debian() {
    local mirrors package apt=(
        apt-get -qq -o APT::Sandbox::User="$(id -un)" -o Acquire::Languages=none -o Dir::State::status=/dev/null
        -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=/dev/null
        -o Dir::State="$work" -o Dir::Cache="$work"
    )
    mirrors=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 'Label: Debian')
    echo "deb ${mirrors%%$'\n'*} $1 main" >sources.list
    "${apt[@]}" update
    "${apt[@]}" install --download-only --no-install-recommends "${@:2}"
    for package in archives/*.deb; do dpkg -x "$package" root; done
}

# in_root PROGRAM ARGUMENT...: run a program of ./root with its own libraries.
in_root() {
    local libraries=$work/root/usr/lib/x86_64-linux-gnu
    "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$work/root/$1" "${@:2}"
}
