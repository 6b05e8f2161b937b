# shellcheck shell=sh
# Prints what identifies a volume on a Proxmox VE host, and changes nothing. Run by `sh -e`.
# Source: stat(1), lvs(8), ceph(8), rbd(8), and "Ceph RADOS Block Devices" in the administration guide.

export LC_ALL=C

# Argument: the path. Prints the inode and the time of its last change, or nothing if the file does not exist.
of_file() {
    [ ! -e "$1" ] || stat --dereference --cached=never --format '%i %.9Z' -- "$1"
}

# Argument: GROUP/NAME.
of_lvm() {
    lvs --noheadings --options lv_uuid -- "$1"
}

# Arguments: the storage, the user, the monitors or nothing, and the image. Prints the fsid, and the image's description.
of_rbd() {
    pve=${QUORATE_ROOT-}/etc/pve
    own=$pve/priv/ceph/$1 monitors=$3 image=$4
    set -- --id "$2"
    conf=$pve/ceph.conf
    if [ -n "$monitors" ]; then
        set -- "$@" -m "$monitors"
        conf=$own.conf
        [ -e "$conf" ] || conf=/dev/null
        [ -e "$own.keyring" ] || set -- "$@" --auth_client_required none
    fi
    [ ! -e "$own.keyring" ] || set -- "$@" --keyring "$own.keyring"
    timeout --verbose 45 ceph --conf "$conf" "$@" fsid
    timeout --verbose 45 rbd --conf "$conf" "$@" info --format json -- "$image"
}

"$@"
