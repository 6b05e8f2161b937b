# shellcheck shell=sh
# Writes a template of the Debian release $SUITE to standard output, from the archives below the URL $SERVER.
# debian.rs runs it as the first process of new namespaces. Like apt, it starts an error with "E: ".
set -eu
[ $$ = 1 ]
umask 022
keyring=/usr/share/keyrings/debian-archive-keyring.gpg
packages="systemd-sysv dbus libpam-systemd login cron logrotate procps locales tzdata less nano whiptail"
packages="$packages ifupdown iproute2 isc-dhcp-client iputils-ping netbase openssh-server ca-certificates curl wget"

missing() {
    echo "E: the package $1 is not installed; run 'apt install $1' on the node" >&2
    exit 1
}

# sources URL
sources() {
    echo "deb [signed-by=$keyring] $1/debian $SUITE main"
    echo "deb [signed-by=$keyring] $1/debian $SUITE-updates main"
    echo "deb [signed-by=$keyring] $1/debian-security $SUITE-security main"
}

for program in mmdebstrap zstd; do
    command -v "$program" >/dev/null || missing "$program"
done
[ -e "$keyring" ] || missing debian-archive-keyring

# If memory runs out, the kernel ends the build before any guest.
echo 1000 >/proc/self/oom_score_adj
hostname localhost
mount -n -t tmpfs -o "size=${SPACE_MIB}m" template /tmp
# mmdebstrap binds this directory into the new system.
mount -n -t tmpfs -o size=1m template /dev/shm
cd /tmp
sources "$SERVER" | mmdebstrap --mode=root --variant=minbase --architectures=amd64 --include="$packages" \
    --skip=check/signed-by --aptopt='Acquire::Retries "3"' "$SUITE" /tmp/root - >&2

# Nothing of the node or its mirror stays, and nothing that containers must not share.
cd root
rm -f etc/apt/apt.conf.d/99mmdebstrap etc/apt/sources.list.d/* etc/ssh/ssh_host_* var/lib/dbus/machine-id \
    etc/hostname etc/machine-id etc/resolv.conf
sources http://deb.debian.org >etc/apt/sources.list
echo localhost >etc/hostname
touch etc/machine-id etc/resolv.conf
# These fail in a container.
for unit in sys-kernel-config.mount sys-kernel-debug.mount systemd-modules-load.service; do
    ln -s /dev/null "etc/systemd/system/$unit"
done
tar --create --zstd --file - --numeric-owner --one-file-system --xattrs --xattrs-include=security.capability \
    --anchored --exclude='./dev/*' .
