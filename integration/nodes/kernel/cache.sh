# shellcheck shell=sh
# Shared by the scripts that build a test system from Debian's packages and keep it in the cache.

PATH="$PATH:/usr/sbin:/sbin"

# unavailable REASON: this machine lacks a prerequisite. Callers turn status 77 into NOT TESTED.
unavailable() {
    echo "$1" >&2
    exit 77
}

# require PROGRAM...
require() {
    for program; do
        command -v "$program" >/dev/null || unavailable "$program is not installed (scripts/install-deps system)"
    done
}

# require_debian: the packages come from the host's apt sources, and must fit the host's libraries.
require_debian() {
    grep -qx ID=debian /etc/os-release 2>/dev/null || unavailable "the host does not run Debian"
    [ "$(dpkg --print-architecture)" = amd64 ] || unavailable "the host is not amd64"
}

# cached NAME FUNCTION FILE...: prints the cache directory for the recipe in FILE... and the host's Debian release.
# If it is missing, FUNCTION OUT WORK fills OUT first. Concurrent callers wait; an interrupted build leaves no entry.
cached() {
    name="$1" builder="$2"
    shift 2
    cache="${QUORATE_CACHE:-${HOME:-/nonexistent}/.cache/quorate}"
    { mkdir -p "$cache" 2>/dev/null && [ -w "$cache" ]; } || unavailable "cannot write to $cache; set QUORATE_CACHE"
    cache="$(realpath "$cache")"
    entry="$cache/$name-$(cat /etc/os-release "$@" | sha256sum | cut -c 1-12)"
    [ -d "$entry" ] || (
        flock 9
        [ ! -d "$entry" ] || exit 0
        echo "$name: building $entry (once)"
        work="$cache/$name.partial"
        rm -rf --one-file-system "$work"
        trap 'rm -rf --one-file-system "$work"' EXIT
        trap 'exit 130' HUP INT TERM
        mkdir -p "$work/out"
        "$builder" "$work/out" "$work"
        sync -f "$work/out"
        mv "$work/out" "$entry"
    ) 9>"$cache/$name.lock" >&2 </dev/null
    echo "$entry"
}

# add_modules SYSTEM DIRECTORY MODULE...: copies modules and their dependencies from SYSTEM into an initramfs tree.
add_modules() (
    system="$1" tree="$2"
    shift 2
    release="$(ls "$system/lib/modules")"
    files="$(modprobe -C /dev/null -d "$system" -S "$release" --show-depends -a "$@")"
    mkdir -p "$tree/lib/modules/$release"
    cd "$system/lib/modules/$release" || exit
    echo "$files" | sed -n "s|^insmod .*/lib/modules/$release/\([^ ]*\).*|\1|p" | sort -u |
        xargs cp --parents -t "$tree/lib/modules/$release" modules.order modules.builtin modules.builtin.modinfo
    depmod -b "$tree" "$release"
)

# make_initramfs SYSTEM INIT OUTPUT MODULE...: an uncompressed initramfs with busybox, the script INIT and the modules.
make_initramfs() (
    system="$1" init="$2" output="$3" tree="$3.tree"
    shift 3
    mkdir -p "$tree/bin" "$tree/dev" "$tree/proc" "$tree/sys"
    cp "$system/bin/busybox" "$tree/bin/"
    install -m 755 "$init" "$tree/init"
    add_modules "$system" "$tree" "$@"
    (cd "$tree" && find . | bin/busybox cpio -o -H newc -R 0:0 2>/dev/null) >"$output"
    rm -r "$tree"
)
