# Functions of the tests on a node. Each test runs there, as root, in an empty folder.
# shellcheck shell=bash
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=${here%/tests/kube}
export PATH="$here:$PATH"
mkdir -p "/run/home/$(basename "$0")"
cd "/run/home/$(basename "$0")"

last=${EPOCHREALTIME/./}
# Says how long the step took that has just ended.
step() {
    local now=${EPOCHREALTIME/./}
    printf '%6d ms  %s\n' $(((now - last) / 1000)) "$*"
    last=$now
}

fail() { echo "FAILED: $*" >&2; exit 1; }

# Runs a command again until it succeeds: within SECONDS COMMAND…
within() {
    local end=$((SECONDS + $1)) seconds=$1
    shift
    until "$@" >within.txt 2>&1; do
        if [ $SECONDS -ge $end ]; then cat within.txt >&2; fail "not within $seconds s: $*"; fi
        sleep 0.5
    done
}

# Prints the blocks of code below the headings of a page, an empty line after each:
# blocks PAGE HEADING…
blocks() {
    python3 - "$root/$1" "${@:2}" <<'END'
import sys
page, *headings = sys.argv[1:]
inside, wanted, found = False, False, []
for line in open(page):
    if line.startswith("```"):
        inside = not inside
        if wanted and not inside:
            found.append("\n")
    elif inside and wanted:
        found.append(line)
    elif not inside and line.startswith(("## ", "### ")):
        wanted = line.lstrip("#").strip() in headings
sys.exit(f"{page} has no block below {headings}") if not found else print("".join(found))
END
}

# Types these blocks into this shell. The bucket in the pages becomes a directory on the host, and the
# path of the chart becomes absolute.
type_in() { eval "$(blocks "$@" | here_and_now)"; }
type_first() { eval "$(blocks "$@" | sed '/^$/,$d' | here_and_now)"; }
here_and_now() {
    sed -e 's|s3://backups/etcd|file:///var/backups/etcd|' \
        -e "s| charts/etcdr | $root/charts/etcdr |"
}

# Whether no process of the node has one of these names.
stopped() { ! ps -eo comm= | grep -qxE "$1"; }
api_answers() { kubectl get --raw /readyz; }
has_snapshots() { ls /var/backups/etcd/prod/manifests/*.json; }
status_says() { (etcdr status || true) | tee status.txt | grep -F "$1" >/dev/null; }
# Prints a Python expression over `report`, the JSON in a file: from_json FILE EXPRESSION
from_json() { python3 -c "import json, sys; report = json.load(sys.stdin); print($2)" <"$1"; }
# Runs `etcdr recover` without --yes into report.json: is_diagnosed SITUATION FLAG…
is_diagnosed() {
    etcdr recover "${@:2}" --warnings-ok -o json | tee report.json &&
        [ "$(from_json report.json 'report["situation"]')" = "$1" ]
}
# Prints the command in report.json, and fails unless there is exactly one.
printed_command() {
    from_json report.json '(lambda only: only)(*[c for i in report["instructions"] for c in i["commands"]])'
}
# Runs a command line of `etcdr recover --yes`, which must report a running control plane.
recover_with() {
    eval "$* --warnings-ok -o json" >recovered.json 2>recover.txt || fail "$(cat recover.txt recovered.json)"
    sed -n '/ s  /,$s/^/    | /p' recover.txt
    [ "$(from_json recovered.json 'report["running"]')" = True ] || fail "$(cat recovered.json)"
}
shown_by_describe() {
    kubectl -n kube-system describe pod -l app.kubernetes.io/name=etcdr | tee described.txt
    grep -qF "$1" described.txt
}

# Prints the last revision of each timeline.
timeline_ends() {
    etcdr stream status --warnings-ok -o json >timelines.json
    from_json timelines.json '*["{history} {last}".format(**it) for it in report["parts"]], sep="\n"'
}
# Whether a timeline has advanced since ends.txt, to a revision or beyond: is_archived CLUSTER REVISION
is_archived() {
    timeline_ends | grep -vxFf ends.txt |
        awk -v own="^0*$1-" -v last="$2" '$1 ~ own && $2 >= last { found = 1 } END { exit !found }'
}
# Writes an object, and waits until a timeline of the running etcd cluster has it.
await_archive() {
    local pki=/etc/kubernetes/pki/etcd cluster revision
    timeline_ends >ends.txt
    revision=$(kubectl create configmap "tick-$SRANDOM" -o 'jsonpath={.metadata.resourceVersion}')
    curl -fsS --noproxy '*' --cacert $pki/ca.crt --cert $pki/peer.crt --key $pki/peer.key -d '{}' \
        https://127.0.0.1:2379/v3/maintenance/status >etcd-status.json
    cluster=$(from_json etcd-status.json 'format(int(report["header"]["cluster_id"]), "x")')
    within 90 is_archived "$cluster" "$revision"
}

# A finished recovery leaves nothing to clean up.
check_day_after() {
    export PATH=/opt/etcdr:$PATH ETCDR_IDENTITY=$PWD/keys/identity.txt
    within 180 etcdr snapshot save --agent unix:///run/etcdr/agent.sock --warnings-ok
    await_archive
    timeline_ends >ends-before.txt
    await_archive
    for command in audit "verify latest" drill; do within 0 eval "etcdr $command"; done
    within 90 etcdr status
    within 0 is_diagnosed healthy
    [ "$(timeline_ends | grep -cvxFf ends-before.txt)" = 1 ] || fail "not one timeline: $(timeline_ends)"
    step "nothing is left to clean up"
}

# Installs the chart with the commands of its page, and makes many objects. before.json has them all as they
# are archived.
install_by_page() {
    local page=docs/how-to/back-up-kubeadm.md
    objects make | kubectl apply -f - >/dev/null
    step "objects made"

    # The repository is a directory on the host, so these credentials are never used.
    printf 'AWS_ACCESS_KEY_ID=writes\n' >store.env
    printf 'AWS_ACCESS_KEY_ID=reads\n' >read.env
    type_in "$page" '1. Generate the encryption key' '2. Store the bucket credentials' \
        '3. Install the chart'
    step installed
    within 30 shown_by_describe '`kubectl -n kube-system exec ds/etcdr -- etcdr init`'
    step "the pod says how to make the repository"
    type_in "$page" '4. Initialize the repository'
    within 60 has_snapshots
    step "first snapshot"
    kubectl -n kube-system rollout status ds/etcdr --timeout=60s >/dev/null
    step "the pod is ready"
    type_in "$page" '5. Verify the installation' >check.txt || { cat check.txt && fail "helm test"; }
    grep -q 'Phase: *Succeeded' check.txt
    step "a snapshot on demand, read back"
    [ "$(stat -c '%a %u' /opt/etcdr/store.env /opt/etcdr/etcdr.yaml | uniq)" = "600 0" ]
    grep -q reads /opt/etcdr/store.env
    [ ! -e /opt/etcdr/identity.txt ]

    # What was written after the last snapshot comes from the archive of changes.
    kubectl -n shop create configmap later --from-literal=a=b >/dev/null
    objects list before.json
    sleep 8
    step "objects listed, and archived"
}
