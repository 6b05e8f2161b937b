# shellcheck shell=sh
# The wait function of all shell tests. The script that sources this file defines `fail MESSAGE`.

# until_true COMMAND...: repeats a command until it succeeds, for at most PATIENCE_SECONDS (default 60).
until_true() {
    until_deadline=$(($(date +%s) + ${PATIENCE_SECONDS:-60}))
    until until_output="$("$@" 2>&1)"; do
        [ "$(date +%s)" -lt "$until_deadline" ] || fail "timed out waiting for: $*; last output: $until_output"
        sleep 0.2
    done
}
