# shellcheck shell=sh
# A playground in network namespaces, for suites whose tests run inside one of them.

# A suite may redefine this to export variables that depend on $LAB to its nodes.
lab_environment() { :; }

# lab_up SUITE OPTION...: runs `playground up --netns --real-time OPTION...` in $LAB/nodes. The playground is removed when the script
# exits; after a failure, its logs are kept.
lab_up() {
    lab_suite="$1"
    shift
    LAB="$(mktemp -d "${TMPDIR:-/tmp}/quorate-lab-XXXXXX")"
    # The users of unprivileged containers pass through it.
    chmod 711 "$LAB"
    export LAB QUORATE_PLAYGROUND="$LAB/nodes"
    trap lab_down EXIT
    trap 'exit 130' HUP INT TERM
    lab_environment
    playground up --netns --real-time "$@" >/dev/null
}

lab_down() {
    lab_status=$?
    if [ $lab_status != 0 ]; then
        lab_logs="$(mktemp -d "${TMPDIR:-/tmp}/quorate-$lab_suite-logs-XXXXXX")"
        for lab_node in "$LAB"/nodes/hp*; do cp -R "$lab_node/var/log/quorate" "$lab_logs/${lab_node##*/}" || true; done
        echo "$lab_suite: the logs of the nodes are in $lab_logs" >&2
    fi
    playground down >/dev/null || true
    rm -rf --one-file-system "$LAB"
}
