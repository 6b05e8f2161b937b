#!/bin/sh
# What run-tests does inside of the container. Any line that fails ends it.
set -eu
touch /started
start="$(date +%s)"
step() { echo "systemd: [$(($(date +%s) - start)) s] $*"; }
fail() {
    echo "systemd: FAILED: $*"
    systemctl --no-pager --full status 'quorate-*' 2>&1 | tail -n 60
    exit 1
}
. /wait.sh
is() { [ "$(systemctl show --property "$2" --value "$1")" = "$3" ] || fail "$2 of $1 is not '$3'"; }
has() { printf '%s\n' "$1" | grep -q -- "$2" || fail "no '$2' in: $1"; }
# An address that every node of a network would have.
ip link set lo up
ip address add 192.0.2.11/32 dev lo

step "the package installs, and starts nothing before this node is configured"
dpkg --install /quorate.deb || fail "dpkg --install"
# The units of the daemons.
UNITS="$(dpkg --listfiles quorate | sed -n 's|^.*/lib/systemd/system/\(.*d\)\.service$|\1|p')"
[ "$(echo "$UNITS" | wc -l)" -ge 4 ] || fail "services are missing: $UNITS"
systemctl start quorate.target
for unit in $UNITS; do is $unit ActiveState inactive; is $unit UnitFileState enabled; done
pvecm --version
[ "$(command -v membershipd)" = /usr/sbin/membershipd ]
for unit in quorate.target quorate-ha-shutdown.service $(for unit in $UNITS; do echo "$unit.service"; done); do set -- "$@" "$unit"; done
systemd-analyze verify --man=no "$@" || fail "systemd-analyze verify"
for target in poweroff reboot; do is $target.target JobTimeoutUSec '1d 1h'; done

step "configured, all services start, and say when they are ready"
printf 'name = "hp1"\naddress = "192.0.2.11"\n' >/etc/quorate/node.toml
systemctl start quorate.target
for unit in $UNITS quorate-ha-shutdown; do until_true systemctl is-active $unit; done
until_true pvecm create lab
until_true pvecm status
systemctl is-active corosync pve-cluster

step "systemctl status corosync, pve-cluster"
has "$(systemctl --no-pager status corosync)" 'active (running)'
has "$(systemctl --no-pager status corosync)" 'Status: "serving"'
has "$(systemctl --no-pager status pve-cluster)" 'active (running)'

step "journalctl -b -u corosync has the log of the ring, as under its own name"
has "$(journalctl --no-pager -b -u corosync)" 'membershipd'
has "$(journalctl --no-pager -b -u pve-cluster)" 'configd'
has "$(journalctl --no-pager -b -u pve-manager)" 'guestd'
has "$(journalctl --no-pager -b -u pve-ha-crm)" 'had'
has "$(journalctl --no-pager -b -u quorate-membershipd)" 'membershipd'

step "the bundle of pvecm doctor has the end of the journal of every daemon"
pvecm doctor --bundle /tmp/bundle.tar || true
for unit in $UNITS; do
    tar -tf /tmp/bundle.tar | grep -q "^log/${unit#quorate-}.log\$" || fail "no log of $unit in the bundle"
done

step "the API has the units, the journal, the disks and the pending updates"
api() { path="$1"; shift; pvesh get "/nodes/hp1/$path" "$@" --output-format json 2>&1 || true; }
has "$(api services/corosync/state)" '"state":"running".*"unit-state":"enabled"'
has "$(api services)" '"name":"systemd-journald"'
has "$(api syslog --service pve-cluster --since 2020-01-01 --until 2100-01-01)" 'starting configd'
! api syslog --service pve-cluster | grep 'starting guestd' || fail "the log of another service"
cursor="$(api journal --lastentries 1 | cut -d '"' -f 2)"
printf 'binary \377\n' | systemd-cat --identifier marker
has_marker() { api journal "$@" | grep -q 'hp1 marker.*: binary'; }
until_true has_marker --startcursor "$cursor"
! has_marker --endcursor "$cursor" || fail "an entry after the cursor"
has "$(api journal --endcursor "$cursor" --until "$(date +%s)")" 'starting configd'
# The container has no device files.
has "$(api disks/list)" '^\[\(.*"health":"UNKNOWN".*\)\?\]$'
has "$(api apt/update)" 'apt has no package lists'
mkdir /srv/updates
printf 'Package: zstd\nVersion: 99\nArchitecture: all\nFilename: x.deb\nSize: 1\nDescription: new\n' >/srv/updates/Packages
echo 'deb [trusted=yes] file:/srv/updates ./' >/etc/apt/sources.list
apt-get --quiet=2 update
has "$(api apt/update)" '"Package":"zstd".*"Version":"99"'
apt-mark hold zstd
has "$(api apt/update)" '"Held":1'

step "the API has the time zone and the firewall's log; the tools for monitoring checks run"
has "$(api time)" '"timezone":'
has "$(api firewall/log)" '^\['
has "$(corosync-quorumtool -s)" 'Quorate: *Yes'
has "$(corosync-cfgtool -s)" 'Local node ID 1'
has "$(pveversion)" '^pve-manager/'

step "pvereport can read every source, and has a manual page"
pvereport >/tmp/report.txt
! grep -B 1 '^# unavailable' /tmp/report.txt || fail "the report is incomplete"
api report | grep -q 'starting membershipd' || fail "no journal in the report of the API"
has "$(dpkg --listfiles quorate)" 'man1/pvereport.1.gz'

step "host accounts log in through PAM, whose modules run outside the sandbox"
log_in() { pvesh create /access/ticket --username "$1@pam" --password "$2" --output-format json 2>&1 || true; }
useradd carl
printf 'carl:his secret\nroot:another secret\n' | chpasswd
pveum user add carl@pam
has "$(log_in carl 'his secret')" '"ticket":"PVE:carl@pam'
has "$(log_in carl 'another secret')" 'authentication fail'
usermod --expiredate 1 carl
has "$(log_in carl 'his secret')" 'authentication fail'
printf '@include other\naccount required pam_exec.so /usr/bin/touch /home/pam-ran\n' >/etc/pam.d/quorate
has "$(log_in root 'another secret')" '"ticket":"PVE:root@pam'
rm /home/pam-ran /etc/pam.d/quorate
has "$(pveum realm add corp --type ad --domain a.invalid --server1 127.0.0.1 --mode ldap --check-connection 1 2>&1 || true)" 'Connection refused'

step "/etc/pve is mounted for everybody"
until_true grep -q 'cluster_name: lab' /etc/pve/corosync.conf

step "systemctl restart corosync: a new process, and the node is quorate again"
before="$(systemctl show --property MainPID --value corosync)"
systemctl restart corosync
systemctl --no-pager status corosync >/dev/null
[ "$(systemctl show --property MainPID --value corosync)" != "$before" ] || fail "the same process"
until_true pvecm status
is quorate-configd NRestarts 0

step "systemctl stop pve-cluster, stop corosync, start pve-cluster"
systemctl stop pve-cluster
! systemctl is-active quorate-configd >/dev/null || fail "configd runs on"
! mountpoint -q /etc/pve || fail "/etc/pve is still mounted"
systemctl is-active quorate-membershipd >/dev/null || fail "stopping pve-cluster stopped the ring"
systemctl stop corosync
! systemctl is-active quorate-membershipd >/dev/null || fail "membershipd runs on"
has "$(api services/corosync/state)" '"active-state":"inactive"'
pvereport | grep -q '^quorate-configd: dead' || fail "no report without configd"
systemctl start pve-cluster
until_true pvecm status
until_true grep -q 'cluster_name: lab' /etc/pve/corosync.conf

step "pmxcfs -l: not beside pve-cluster, which it names"
has "$(pmxcfs -l 2>&1 || true)" 'configd is running (process'

step "pmxcfs -l, rm corosync.conf, killall pmxcfs: the node is on its own, and can create another cluster"
systemctl stop pve-cluster
systemctl stop corosync
has "$(pmxcfs -l)" 'writable without quorum; mount: /etc/pve'
rm /etc/pve/corosync.conf
rm /etc/corosync/*
killall pmxcfs
systemctl start pve-cluster
until_true test -L /etc/pve/local
[ ! -e /etc/pve/corosync.conf ] || fail "corosync.conf is back"
echo alone >/etc/pve/own || fail "it cannot be written"
has "$(pvecm status 2>&1 || true)" 'not part of a cluster'
until_true pvecm create mine
until_true grep -q 'cluster_name: mine' /etc/pve/corosync.conf
until_true pvecm status

step "configd's cgroup is killed during writes: its watcher ends with it, and it restarts without a timeout"
before="$(systemctl show --property MainPID --value quorate-configd)"
until_true systemctl is-active "configd-watcher-$before"
until_true mkdir -p /etc/pve/busy
for name in a b c d; do
    until [ -e /tmp/killed ]; do
        { true >/etc/pve/busy/$name && mv /etc/pve/busy/$name /etc/pve/busy/$name.moved; } || sleep 0.2
    done 2>/dev/null &
done
until_true test -e /etc/pve/busy/d.moved
# Requests now stay unanswered, so an invalidation that waits for one is stuck.
systemctl kill --signal STOP quorate-configd
systemctl kill --signal KILL quorate-configd
touch /tmp/killed
until_true sh -c "! systemctl is-active configd-watcher-$before"
until_true sh -c 'systemctl is-active "configd-watcher-$(systemctl show --property MainPID --value quorate-configd)"'
! journalctl --no-pager -b -u quorate-configd | grep 'Watchdog timeout' || fail "only the watchdog noticed the kill"
wait
until_true test -d /etc/pve/busy
until_true pvecm status

step "a daemon that is killed is started again"
systemctl kill --signal KILL quorate-quorumd
until_true sh -c '[ "$(systemctl show --property NRestarts --value quorate-quorumd)" = 1 ]'
until_true pvecm status

# The watchdog takes 15 s to notice this. The steps that need no gateway run in the meantime.
systemctl kill --signal STOP quorate-gatewayd

step "every service may open more than 1,024 files"
for unit in $UNITS; do is $unit LimitNOFILESoft 65536; done

step "the package has completions for every command, the protos and the handbook"
for name in pvecm qm pct pveam pvenode pvereport pvesh pvesm pvesr pveum pveversion ha-manager pve-firewall vzdump qmrestore playground; do
    has "$("$name" --version)" "^$name "
    has "$(bash -c ". /usr/share/bash-completion/completions/$name && complete -p $name")" " $name\$"
    [ -s "/usr/share/zsh/vendor-completions/_$name" ] && [ -s "/usr/share/fish/vendor_completions.d/$name.fish" ] ||
        fail "a completion of $name is missing"
done
[ -s /usr/share/quorate/proto/quorate/gateway/v1/gateway.proto ] || fail "the protos are missing"
[ -s /usr/share/doc/quorate/docs/README.md ] || fail "the handbook is missing"
[ -s /usr/share/doc/quorate/html/index.html ] || fail "the site of the manual is missing"

step "the playground of the package runs a cluster for a user without privileges"
as_nobody() { setpriv --reuid nobody --regid nogroup --clear-groups env QUORATE_PLAYGROUND=/tmp/play "$@"; }
as_nobody playground up --nodes 1 || fail "playground up"
as_nobody playground exec hp1 -- pvecm create play || fail "pvecm create on the playground"
as_nobody playground exec hp1 -- qm list || fail "qm list on the playground"
as_nobody playground down

step "man corosync.conf"
zcat /usr/share/man/man5/corosync.conf.5.gz | grep -q 'token_coefficient'

step "how exposed each service is, of 10"
for unit in $UNITS; do systemd-analyze --no-pager security $unit | tail -n 1; done

step "a daemon that hangs is noticed by the watchdog and started again"
until_true sh -c '[ "$(systemctl show --property NRestarts --value quorate-gatewayd)" = 1 ]'
has "$(journalctl --no-pager -b -u quorate-gatewayd)" 'Watchdog timeout'
until_true pvecm status

step "a configuration that makes no sense is told once, and tried no more"
echo 'address = "nowhere"' >/etc/quorate/node.toml
systemctl restart quorate-quorumd && fail "it started"
is quorate-quorumd ActiveState failed
is quorate-quorumd ExecMainStatus 64
has "$(systemctl --no-pager --full status quorate-quorumd || true)" 'invalid IP address'
printf 'name = "hp1"\naddress = "192.0.2.11"\n' >/etc/quorate/node.toml
systemctl start quorate-quorumd
until_true pvecm status

step "a ring address that does not resolve: the log has the words of corosync and the cause, and the ring comes up once it is mended"
systemctl stop quorate-membershipd
cp /etc/corosync/corosync.conf /root/corosync.conf
sed -i 's/ring0_addr: .*/ring0_addr: nohost.invalid/' /etc/corosync/corosync.conf
systemctl start quorate.target
LOG='journalctl --no-pager --output short -b -u corosync'
until_true sh -c "$LOG | grep -F 'does not resolve'"
LOG="$($LOG)"
has "$LOG" 'corosync\[[0-9]*\]: .*\[QUORUM\] Quorum provider: corosync_votequorum failed to initialize\.'
has "$LOG" "\\[SERV \\] Service engine 'corosync_quorum' failed to load for reason 'configuration error: nodelist or quorum.expected_votes must be configured!'"
has "$(pvecm status 2>&1 || true)" "'nohost.invalid' of node 'hp1' does not resolve"
cp /root/corosync.conf /etc/corosync/corosync.conf
until_true pvecm status

step "a corosync.conf without nodes: all services wait for a better one"
sed -i '/^nodelist {/,/^}/d' /etc/corosync/corosync.conf
systemctl restart quorate.target
has "$(journalctl --no-pager -b -u quorate-quorumd)" 'nodelist.node: is missing'
until_true sh -c "systemctl --no-pager status pve-cluster | grep 'waiting for a valid corosync.conf'"
cp /root/corosync.conf /etc/corosync/corosync.conf
until_true pvecm status

step "a VM and the config store are backed up to a restic storage, for the recovery after the purge"
mkdir /srv/vault
echo secret >/srv/password
until_true pvesm add restic vault --repository /srv/vault --password-file /srv/password
until_true qm create 100 --memory 16 --scsi0 local:0.001,format=raw
disk="$(pvesm path local:100/vm-100-disk-0.raw)"
dd if=/dev/urandom of="$disk" bs=64K count=1 conv=notrunc status=none
cp "$disk" /srv/disk.raw
has "$(vzdump 100 --storage vault 2>&1)" 'the config store is saved'
qm destroy 100 || fail "qm destroy"
pvesm remove vault || fail "pvesm remove"

step "installed again over itself, the services run again"
before="$(systemctl show --property MainPID --value quorate-quorumd)"
dpkg --install /quorate.deb || fail "dpkg --install, again"
[ "$(systemctl show --property MainPID --value quorate-quorumd)" != "$before" ] || fail "the same process"
until_true systemctl is-active quorate-clusterd
until_true pvecm status

step "a rolling update installs the package from outside the sandbox of clusterd, and outlasts its restart"
# A second node with two votes keeps the cluster quorate.
ip address add 192.0.2.12/32 dev lo
mkdir -p /tmp/hp2/etc/quorate
printf 'name = "hp2"\naddress = "192.0.2.12"\ngateway_port = 8007\nmount = false\n' >/tmp/hp2/etc/quorate/node.toml
systemd-run --quiet --unit hp2 quorate-node --root /tmp/hp2
until_true test -S /tmp/hp2/run/quorate/gatewayd.sock
pvecm --root /tmp/hp2 add 192.0.2.11 --votes 2 --token "$(pvecm token create)" || fail "pvecm add"
# It leaves clusterd stopped, as an upgrade does that fails halfway.
echo 'update_command = "dpkg --install /quorate.deb && systemctl stop quorate-clusterd"' >>/etc/quorate/node.toml
until_true pvecm rolling-update start --nodes hp1 --dry-run
before="$(systemctl show --property MainPID --value quorate-clusterd)"
log="$(timeout 120 pvecm rolling-update start --nodes hp1 --reboot never 2>&1)" || fail "the rolling update: $log"
has "$log" 'hp1> Setting up quorate'
has "$log" '1 of 1 nodes updated'
[ "$(systemctl show --property MainPID --value quorate-clusterd)" != "$before" ] || fail "the same process"
systemctl stop hp2

step "removed, it keeps what the node knows; purged, nothing stays"
touch /etc/corosync/qdevice.pem /etc/corosync/authkey.prepared
dpkg --remove quorate
! systemctl is-active quorate-membershipd >/dev/null || fail "membershipd runs on"
[ -d /var/lib/quorate/configd ] && [ -e /etc/quorate/node.toml ] || fail "removal took more than programs"
dpkg --purge quorate
for path in /var/lib/quorate /var/cache/quorate /etc/quorate /etc/default/quorate /etc/corosync /run/quorate /etc/systemd/system/corosync.service; do
    [ ! -e $path ] && [ ! -L $path ] || fail "$path is still there"
done

step "removed and installed again, it is enabled again; in between its aliases do not hide corosync's unit"
dpkg --install /quorate.deb >/dev/null
dpkg --remove quorate >/dev/null
[ ! -L /etc/systemd/system/corosync.service ] || fail "the alias corosync.service outlives the package"
dpkg --install /quorate.deb >/dev/null
for unit in $UNITS; do is $unit UnitFileState enabled; done
is corosync Id quorate-membershipd.service

step "purging keeps files in /etc/corosync that were written after the removal"
echo ours >/etc/corosync/corosync.conf
echo ours >/etc/corosync/qdevice.pem
dpkg --remove quorate >/dev/null
echo theirs >/etc/corosync/corosync.conf
echo theirs >/etc/corosync/authkey
dpkg --purge quorate
[ "$(cat /etc/corosync/corosync.conf /etc/corosync/authkey | uniq -c | xargs)" = "2 theirs" ] || fail "purge took them"
[ ! -e /etc/corosync/qdevice.pem ] || fail "our own key is still there"

step "purging keeps the files that a corosync installed afterwards has taken over"
dpkg --install /quorate.deb >/dev/null
dpkg --remove quorate >/dev/null
dpkg --unpack /corosync.deb >/dev/null
dpkg --purge quorate
[ "$(cat /etc/corosync/corosync.conf /etc/corosync/authkey | uniq -c | xargs)" = "2 theirs" ] || fail "purge took them"
dpkg --purge corosync >/dev/null
rm -rf /etc/corosync

step "installed once more, for the end of the machine: guestd must notice that it is no end of guestd alone"
dpkg --install /quorate.deb >/dev/null
printf 'name = "hp1"\naddress = "192.0.2.11"\n' >/etc/quorate/node.toml
mkdir -p /etc/systemd/system/quorate-guestd.service.d
printf '[Service]\nStandardOutput=append:/guestd.log\nStandardError=append:/guestd.log\n' \
    >/etc/systemd/system/quorate-guestd.service.d/log.conf
systemctl daemon-reload
systemctl start quorate.target
until_true pvecm create lab
until_true pvecm status
systemctl restart quorate-guestd
! grep 'the host is shutting down' /guestd.log || fail "it was stopped alone"

step "in its sandbox, clusterd has run ssh-keygen for root, shares the keys, and links the local files to the shared ones"
has "$(dpkg-query --show --showformat '${Recommends}' quorate)" openssh-client
[ "$(stat --format %a /root/.ssh/id_ed25519)" = 600 ] || fail "root has no private SSH key with mode 600"
key="$(ssh-keygen -y -f /root/.ssh/id_ed25519)"
grep -qxF "$key" /etc/pve/priv/authorized_keys || fail "root's key is not shared"
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
pvecm updatecerts --link-ssh || fail "pvecm updatecerts --link-ssh"
[ "$(readlink /root/.ssh/authorized_keys)" = /etc/pve/priv/authorized_keys ] || fail "authorized_keys is not linked"
ssh-keygen -F hp1 -f /etc/ssh/ssh_known_hosts >/dev/null || fail "the host key is not in ssh_known_hosts"

step "pvecm recover reads that storage in the sandbox of clusterd, and names the limits of that"
cp -a /srv/vault /home/vault
has "$(pvecm recover /home/vault --password-file /srv/password --dry-run 2>&1 || true)" 'none below /home'
pvecm recover /srv/vault --password-file /srv/password --force || fail "pvecm recover"
cmp "$disk" /srv/disk.raw || fail "the recovered disk differs"
has "$(pveum user list)" carl@pam
touch /passed
