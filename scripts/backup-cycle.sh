# shellcheck shell=bash
# The steps that test-arm64, test-ceph, test-nfs and test-store share. They run in a network of
# their own, and in a temporary directory.

fail() { echo "FAILED: $*" >&2 && exit 1; }

# Ends a run that this machine cannot do. CI must provide what it needs.
skip() {
    [ "${CI:-}" != true ] || fail "$1"
    echo "${0##*/}: NOT TESTED: $1" >&2
    [ -z "${ETCDR_TEST_SKIP_LOG:-}" ] || echo "${0##*/}: $1" >>"$ETCDR_TEST_SKIP_LOG"
    [ -z "${WORK:-}" ] || touch "$WORK/skipped"
    exit 0
}

require_packages() {
    ! dpkg --status "$@" >/dev/null 2>&1 || return 0
    # With systemd, the packages would start their servers.
    { [ ! -d /run/systemd/system ] && scripts/apt-install "$@"; } || skip "needs Debian's $*"
}

# Runs this script again with the argument `isolated`, and with $WORK, $PROJECT, $ETCDR_BIN and etcd.
# All its processes end with it.
run_isolated() {
    local isolate=(unshare --user --map-root-user --net --pid --fork --kill-child --mount-proc)
    "${isolate[@]}" true || skip "needs user namespaces"
    if [ -z "${ETCDR_BIN:-}" ]; then
        make binary
        ETCDR_BIN=$(scripts/built-binary)
    fi
    local etcd=${ETCD_BIN_DIR:-}
    [ -n "$etcd" ] || etcd=$(find "$PWD/.cache/etcd/" -name etcdctl -printf '%h\n' | sort -V | tail -n 1)
    WORK=$(mktemp -d)
    trap 'rm -rf "$WORK"' EXIT
    export WORK ETCDR_BIN PROJECT=$PWD PATH=${etcd:+$etcd:}$PATH:/usr/sbin
    "${isolate[@]}" "scripts/${0##*/}" isolated
    [ -e "$WORK/skipped" ] || echo "${0##*/}: passed"
}

enter_directory() {
    ip link set lo up
    cd "$1" || exit
    export XDG_STATE_HOME=$1/state XDG_CACHE_HOME=$1/cache NO_PROXY=127.0.0.1 \
        ETCDR_CONFIG=/dev/null ETCDR_IDENTITY=$1/keys/identity.txt ETCDCTL_COMMAND_TIMEOUT=60s
}

etcdr() { "$ETCDR_BIN" "$@"; }

# Repeats a command until it succeeds.
await() {
    local end=$((SECONDS + 300)) output
    until output=$("$@" 2>&1); do
        [ $SECONDS -lt $end ] || fail "$*: $output $(tail -n 20 ./*.log)"
        sleep 1
    done
}

# start_etcd DATA_DIR
start_etcd() {
    ETCD_UNSUPPORTED_ARCH=arm64 etcd --data-dir "$1" >>etcd.log 2>&1 &
    etcd_pid=$!
    await etcdctl endpoint health
}

# configure_agent NAME REPOSITORY CRON writes NAME/etcdr.yaml.
configure_agent() {
    mkdir "$1"
    cat >"$1/etcdr.yaml" <<END
etcd: {endpoint: "http://127.0.0.1:2379"}
repository: {url: "$2", signing_key: $PWD/keys/signing.key, public_key: $PWD/keys/signing.pub}
schedules: [{name: test, cron: "$3"}]
stream: {enabled: true}
agent: {name: $1, http: "", state_dir: $PWD/$1, admin: {listen: "unix://$PWD/$1/agent.sock"}}
END
}

# has_value NAME VALUE succeeds if /key has that value at that recovery point.
has_value() { etcdr snapshot get "$1" /key | grep -F "$2"; }

put_and_archive() {
    etcdctl put /key "$1"
    await has_value now "$1"
}

# check_restore NAME VALUE replaces the running etcd with one that is restored.
check_restore() {
    kill "$etcd_pid"
    wait "$etcd_pid" || true
    etcdr restore "$1" --data-dir "restored-$1" --public-key keys/signing.pub
    start_etcd "restored-$1"
    [ "$(etcdctl get /key --print-value-only)" = "$2" ] || fail "$1 does not have $2"
}
