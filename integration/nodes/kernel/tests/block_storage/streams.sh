#!/bin/bash
# Runs on a node of the kernel VM that has the thin pool pve/data and the ZFS dataset rpool/data. See streams.rs.
set -euxo pipefail
grep -qw quorate.vm=1 /proc/cmdline
cd "$(mktemp -d)"

# fails TEXT COMMAND...
fails() {
    if "${@:2}" 2>error; then return 1; fi
    grep "$1" error || { cat error && return 1; }
}
volumes() { lvs --noheadings -o lv_name pve && zfs list -H -t all -o name; }
mounted() { echo "/proc/$(cat "$QUORATE_ROOT/run/quorate/guestd.pid")/root$(pct mount "$1" | cut -d "'" -f 2)"; }

pvesm add lvmthin thin --vgname pve --thinpool data --content images,rootdir
pvesm add zfspool zfs --pool rpool/data --sparse 1 --content images,rootdir

# A disk with a hole goes from ZFS to LVM-thin and back.
head -c 2M /dev/urandom >disk.raw
truncate -s 8M disk.raw
qm create 100 --memory 16 --vga none --kvm 0 --virtio0 "zfs:0,import-from=$PWD/disk.raw"
vzdump 100 --stdout --compress 0 | tee vm.vma | qmrestore - 101 --storage thin
vzdump 101 --stdout | qmrestore - 102 --storage zfs
cmp disk.raw "$(pvesm path zfs:vm-102-disk-0)"

# So does a container, and each copy is changed from the host.
mkdir -p root/{bin,sbin,dev,proc,sys}
cp "$(command -v busybox)" root/bin
ln -s busybox root/bin/sh
printf '#!/bin/sh\nexec busybox sleep 9000\n' >root/sbin/init
chmod -R 755 root
mkdir -p "$QUORATE_ROOT/var/lib/vz/template/cache"
tar -C root -cf "$QUORATE_ROOT/var/lib/vz/template/cache/idle.tar" .
pct create 200 local:vztmpl/idle.tar --unprivileged 0 --rootfs zfs:0.016 --mp0 thin:0.016,mp=/data,backup=1
echo zfs >"$(mounted 200)/note"
fails mounted pct start 200
pct unmount 200
vzdump 200 --stdout --compress 0 | tee ct.tar | pct restore 201 - --storage thin
echo thin >"$(mounted 201)/data/note"
pct unmount 201
pct start 201
vzdump 201 --stdout --mode snapshot | pct restore 202 - --storage zfs
pct stop 201

# A stream that ends early leaves no volume, and replaces none.
before="$(volumes)"
for number in 1:thin 2:zfs; do
    fails ARCHIVE_UNUSABLE qmrestore - "10${number%:*}" --force --storage "${number#*:}" < <(head -c 1M vm.vma)
    fails ARCHIVE_UNUSABLE pct restore "20${number%:*}" - --force --storage "${number#*:}" < <(head -c 1M ct.tar)
done
[ "$(volumes)" = "$before" ]
cmp disk.raw "$(pvesm path zfs:vm-102-disk-0)"

# Under cgroup 2, a BPF program admits exactly the configured devices.
pct set 202 --dev0 /dev/net/tun --dev1 /dev/loop-control,deny-write=1
pct start 202
[ "$(pct exec 202 -- busybox cat /note /data/note)" = $'zfs\nthin' ]
pct exec 202 -- sh -c ': <>/dev/net/tun </dev/loop-control'
fails 'not permitted' pct exec 202 -- sh -c ': <>/dev/loop-control'
fails 'not permitted' pct exec 202 -- sh -c 'busybox mknod /dev/other b 7 0 && : </dev/other'
pct stop 202

for number in 0 1 2; do
    qm destroy "10$number"
    pct destroy "20$number"
done
[ "$(volumes | xargs)" = "data rpool rpool/data" ]
