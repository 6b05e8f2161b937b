# For scripts what support/src/skip.rs is for tests in Rust.

# not_tested PART WHY: says so; with QUORATE_NO_SKIP=1 the script fails.
not_tested() {
    echo "$1: NOT TESTED, $2" >&2
    [ "${QUORATE_NO_SKIP:-}" != 1 ] || { echo "$1: QUORATE_NO_SKIP=1 forbids that" >&2; exit 1; }
    [ -z "${QUORATE_SKIP_LOG:-}" ] || printf '%s\t%s\n' "$1" "$(printf %s "$2" | tr '\n\t' '  ')" >>"$QUORATE_SKIP_LOG"
}
