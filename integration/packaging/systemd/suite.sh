# shellcheck shell=sh
# Shared by the scripts that run Python tests on hosts with systemd. They set `here` to their directory.

# shellcheck source=integration/skip.sh
. "${here:?}/../../skip.sh"
PATH="$PATH:/usr/sbin:/sbin"

# prepare SUITE PROGRAM COMMAND...: checks for root and PROGRAM, and takes the hosts' image from the output of COMMAND.
prepare() {
    suite="$1" program="$2" status=0
    shift 2
    if [ "$(id -u)" != 0 ] || ! command -v "$program" >/dev/null; then
        not_tested "$suite" "that needs root and $program (scripts/install-deps system)"
        exit
    fi
    QUORATE_HOST_IMAGE="$("$@")" || status=$?
    case $status in
    0) export QUORATE_HOST_IMAGE ;;
    77) not_tested "$suite" "the hosts' Debian cannot be built here" && exit ;;
    *) exit $status ;;
    esac
}

# run_suite PACKAGE [UNITTEST_ARGUMENT...]: runs the tests in `here`. Their mounts and networks end with them.
run_suite() {
    QUORATE_PACKAGE="$(realpath -e "$1")"
    QUORATE_HOST_LOGS="$(realpath -m "${CARGO_TARGET_DIR:-$here/../../../target}/host-logs")"
    export QUORATE_PACKAGE QUORATE_HOST_LOGS PYTHONDONTWRITEBYTECODE=1 PYTHONPATH="$here/../../support:$here/../systemd${PYTHONPATH:+:$PYTHONPATH}"
    shift
    cd "$here" || exit
    unshare --mount --net python3 -u -m unittest --verbose "$@" || {
        echo "$suite: the journals of the hosts are in $QUORATE_HOST_LOGS" >&2
        exit 1
    }
}
