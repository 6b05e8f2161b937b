# shellcheck shell=sh
# Retires a guest on a Proxmox VE host, or gives it back. Run by `sh -e`. Each action can be interrupted anywhere, and repeated.
# Source: qm(1), pct(1), pvesh(1), pvesr(1), ha-manager(1), and "Proxmox Cluster File System" in the administration guide.

action=$1 tool=$2 vmid=$3 token=$4 ha_state=$5 jobs=$6
shift 6
case $tool in
qm) folder=qemu-server api=qemu sid=vm:$vmid ;;
*) folder=lxc api=lxc sid=ct:$vmid ;;
esac
pve=${QUORATE_ROOT-}/etc/pve
config=$pve/$folder/$vmid.conf
saved=$pve/priv/quorate-pull/$vmid-$token.conf
returned=${QUORATE_ROOT-}/run/quorate-pull-$vmid-$token.returned

# An action can outlive its connection, so the next one waits for it.
exec 9>"${QUORATE_ROOT-}/run/quorate-pull-$vmid.lock"
flock 9

# A guest's process must not inherit the lock.
run() {
    "$@" >/dev/null 9>&-
}

# The tests of its result would hide a failure, so the result is in a variable.
observe() {
    text=$(cat "$config")
    case $text in
    *"$token"*) is_marked=1 ;;
    *) is_marked= ;;
    esac
}

observe_status() {
    status=$("$tool" status "$vmid")
}

read_digest() {
    digest=$(pvesh get "/nodes/localhost/$api/$vmid/config" --output-format json)
    digest=$(printf '%s\n' "$digest" | sed -n 's/.*"digest" *: *"\([0-9a-f]*\)".*/\1/p')
}

replace() {
    cat >"$1.tmp.pull"
    mv "$1.tmp.pull" "$1"
}

restore() {
    original=$(cat "$saved")
    printf '%s\n' "$original" | replace "$config"
}

# Arguments: the timeout of the shutdown in seconds, and 1 to power off after it.
retire() {
    # The lock has no queue, so a retirement whose connection has broken can get it after the return.
    [ ! -e "$returned" ] || exit 1
    note="Moved to a Quorate cluster. Its original configuration is /etc/pve/priv/quorate-pull/$vmid-$token.conf."
    observe
    if [ -z "$is_marked" ]; then
        # Removing a job or a resource would delete replicas and rules.
        for job in $jobs; do run pvesr disable "$job"; done
        if [ -n "$ha_state" ]; then
            run ha-manager set "$sid" --state ignored
            for _ in $(seq 30); do
                # Until the manager has noticed, HA would start the guest again.
                grep -s . "$pve/ha/manager_status" | tr -d ' \n' | grep -o "\"$sid\":{[^}]*" | grep -qv ignored || break
                sleep 1
            done
        fi
        # pvesh takes about a second, so the guest waits for it only if the shutdown changes the configuration.
        read_digest
        before=$text
        began=$(date +%s)
        if ! run "$tool" shutdown "$vmid" --timeout "$1" --forceStop "$2"; then
            observe_status
            if [ "$status" != 'status: stopped' ]; then
                [ $(($(date +%s) - began)) -ge "$1" ] || exit 1
                echo timeout
                return
            fi
        fi
        observe
        if [ "$text" != "$before" ]; then
            read_digest
            observe
        fi
        mkdir -p "${saved%/*}"
        printf '%s\n' "$text" | replace "$saved"
        # This waits for a start in progress, and fails if the guest has another lock or has changed since it was saved.
        run "$tool" set "$vmid" --lock migrate --description "$note" --digest "${digest:?}"
    fi
    observe_status
    if [ "$status" != 'status: stopped' ]; then
        restore
        echo "guest $vmid was started again during its shutdown" >&2
        exit 1
    fi
    # Without disks and NICs, the guest can do no harm even if it is unlocked. It keeps its VMID, and thus its volumes' names.
    original=$(cat "$saved")
    name=$(printf '%s\n' "$original" | sed -n '/^\[/q; /^name:/p; /^hostname:/p')
    printf '#%s\n%s\nlock: migrate\nprotection: 1\n' "$note" "$name" | grep . | replace "$config"
    printf 'retired\n%s\n' "$original"
}

check() {
    observe
    observe_status
    if [ -n "$is_marked" ] && [ "$status" = 'status: stopped' ]; then echo retired; else echo changed; fi
}

# Argument: 1 to start the guest.
give_back() {
    : >"$returned"
    observe
    if [ -n "$is_marked" ]; then restore; fi
    observe_status
    if [ "$1" = 1 ] && [ "$status" = 'status: stopped' ]; then run "$tool" start "$vmid"; fi
    if [ -n "$ha_state" ]; then run ha-manager set "$sid" --state "$ha_state"; fi
    for job in $jobs; do run pvesr enable "$job"; done
    rm -f "$saved"
}

"$action" "$@"
