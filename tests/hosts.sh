# shellcheck shell=bash
# What tests/kube/run and tests/systemd/run share. Each sets `suite` to the name of its directory.

# Ends the run on a machine that cannot have test hosts. Exit code 77 marks a skip.
incapable() {
    echo "${suite:?}: NOT TESTED: $1" >&2
    [ -z "${ETCDR_TEST_SKIP_LOG:-}" ] || echo "tests/$suite: $1" >>"$ETCDR_TEST_SKIP_LOG"
    if [ "$suite" = kube ] && [ "${ETCDR_TEST_REQUIRE_KUBE:-}" = 1 ]; then exit 1; fi
    exit 77
}

# Ends the run on a capable machine that lacks something. CI must provide it.
not_set_up() {
    [ "${CI:-}" = true ] || incapable "$1"
    echo "$suite: FAILED: this machine can run the scenarios, but $1" >&2
    exit 1
}

require_namespaces() {
    unshare --mount --net --pid --uts --ipc --cgroup --fork true ||
        incapable "needs root, to create namespaces"
}

# Calls `run_scenario` for each name, or for all of `list_scenarios`, also after a failure.
run_scenarios() {
    local known name failed=()
    # Only an assignment fails with its command, so a broken list is never a run of no scenarios.
    known=$(list_scenarios)
    # shellcheck disable=SC2086 # a list of names
    [ $# -gt 0 ] || set -- $known
    for name in "$@"; do
        grep -qxF -- "$name" <<<"$known" || { echo "$suite: no scenario is named $name" >&2 && exit 2; }
    done

    # As the condition of `if` or `||`, the subshell would ignore its `set -e`.
    set +e
    for name in "$@"; do
        (
            set -e
            run_scenario "$name"
        )
        # shellcheck disable=SC2181 # see above
        [ $? = 0 ] || failed+=("$name")
    done
    [ ${#failed[@]} = 0 ] || { echo "$suite: FAILED: ${failed[*]}" >&2 && exit 1; }
}
