# shellcheck shell=bash
# Runs, times and reports the steps of .ci/run and .ci/full.

# A fresh checkout is built once.
export CARGO_INCREMENTAL=0
# The tests' build compiles every target, so it can replace `cargo clippy`, which would check all dependencies again.
export RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/rustc-with-clippy

failures=$(mktemp)

clean_up() {
    local job
    for job in $(jobs -p); do
        kill -- "-$job" 2>/dev/null || true
    done
    rm "$failures"
}
trap clean_up EXIT

# step COMMAND...: runs a command, and records its failure.
step() {
    local TIMEFORMAT="== $*: %0R s (user %0U s, system %0S s)"
    time "$@" || echo "failed: $*" >>"$failures"
}

# with_panics COMMAND...: runs tests, and keeps their panics for the summary, since the steps' output is interleaved.
with_panics() {
    local log status=0
    log=$(mktemp)
    "$@" | tee "$log" || status=$?
    if ((status)); then
        grep -a -A 3 'panicked at' "$log" | cut -c -500 >>"$failures"
    fi
    rm "$log"
    return "$status"
}

# Job control gives the step a process group to end.
background_step() {
    set -m
    step "$@" </dev/null &
    set +m
}

# Waits for all steps, and fails if any of them has failed.
finish() {
    wait
    echo "== $0: $SECONDS s"
    cat "$failures" >&2
    [[ ! -s $failures ]]
}
