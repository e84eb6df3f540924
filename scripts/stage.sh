# shellcheck shell=sh
# Defines `stage NAME COMMAND...`, which runs the command, prints its elapsed time and returns its
# status. If ETCDR_STAGE_LOG names a file, the time is also appended to that file.

stage() (
    name=$1
    shift
    started=$(date +%s)
    status=0
    "$@" || status=$?

    outcome=
    [ "$status" = 0 ] || outcome=", FAILED"
    printf '%5d s  %s%s\n' $(($(date +%s) - started)) "$name" "$outcome" |
        tee -a "${ETCDR_STAGE_LOG:-/dev/null}"
    exit "$status"
)
