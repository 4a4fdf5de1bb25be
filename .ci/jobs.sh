# Sourced by .ci/run. Background jobs that end with the script, together with all their processes.

# shellcheck shell=bash
CLEAN_UP_S=60 # for pytest, which stops the servers of its fixtures after an interrupt

# Run a command in the background, in its own process group. $! is then the id of both.
start_job() {
    set -m
    "$@" </dev/null &
    set +m
}

# Interrupt the jobs as Ctrl-C would, and kill what is left of them after a while.
end_jobs() {
    local group give_up_at=$((SECONDS + CLEAN_UP_S))
    for group in $(jobs -pr); do
        kill -INT -- "-$group" || continue
        while kill -0 -- "-$group" && ((SECONDS < give_up_at)); do
            sleep 0.2
        done
        kill -KILL -- "-$group" || true
    done 2>/dev/null
    wait # for commands that were not started as jobs
}

trap end_jobs EXIT
