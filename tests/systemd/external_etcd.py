"""A control-plane host whose etcd runs on other hosts. It has kubeadm's files, but no kubelet."""

import json

from harness import (
    IDENTITY,
    address,
    await_archive,
    await_health,
    check,
    cluster,
    diagnose,
    follow,
    newest_snapshot,
    run,
)

ETCD_HOSTS = ("e1", "e2")
INSTALL = """cd /shared; etcdr agent install --repository /shared/backups \
    --recipient keys/recipient.txt --signing-key keys/signing.key --yes"""
RECOVER = (
    f"{IDENTITY} etcdr recover --repository file:///shared/backups"
    " --public-key /shared/keys/signing.pub"
)
SECRET_KEY = "0123456789abcdef"
KEY_FILE = "/etc/kubernetes/encryption/keys.json"


def make_control_plane(host):
    members = run("e1", "etcdctl member list").stdout.splitlines()
    [member] = [line.split(",")[0] for line in members if address(host) in line]
    run("e1", f"until etcdctl member remove {member}; do sleep 1; done")

    servers = ",".join(f"http://{address(it)}:2379" for it in ETCD_HOSTS)
    flags = [f"--etcd-servers={servers}", f"--encryption-provider-config={KEY_FILE}"]
    pod = {"spec": {"containers": [{"command": ["kube-apiserver", *flags]}]}}
    provider = {"aescbc": {"keys": [{"name": "key1", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}}
    config = {"resources": [{"resources": ["secrets"], "providers": [provider]}]}
    run(
        host,
        f"""systemctl stop etcd; dpkg --purge etcd-server; rm -rf /var/lib/etcd /etc/default/etcd
        umask 077; mkdir -p /etc/kubernetes/{{manifests,pki,encryption}}; cd /etc/kubernetes
        echo '{json.dumps(pod)}' > manifests/kube-apiserver.yaml
        echo '{json.dumps(config)}' > {KEY_FILE}
        for name in ca.crt ca.key sa.key; do echo $name > pki/$name; done""",
    )


def drill_outcome(code):
    await_archive()
    report = json.loads(run("e1", f"{IDENTITY} etcdr drill now -o json", [code]).stdout)
    checks = report["scenarios"][0]["checks"]
    return next(it["outcome"] for it in checks if it["name"] == "cluster.files")


def roll_back_and_lose_a_host():
    secret = "etcdctl get /registry/secrets/default/a --keys-only | grep ."
    with_key = f"export {IDENTITY}"
    run("e1", "etcdr snapshot save --agent unix:///run/etcdr/agent.sock --warnings-ok")
    run("e1", "etcdctl del /registry/secrets/default/a")
    roll_back = f"{RECOVER} --to {newest_snapshot('e1')} --restore"
    report = diagnose("e1", ["healthy", "objects_deleted"], roll_back)
    check("--clients-stopped" in str(report["instructions"]), "the API servers may keep running")
    follow(report, *ETCD_HOSTS, before=with_key)
    run("e2", secret)

    await_archive()
    cluster("power-off", "e2")
    follow(diagnose("e1", ["quorum_lost"], RECOVER), "e1", before=with_key)
    cluster("wipe", "e2")
    run("e2", "echo '# template' > /etc/default/etcd")
    follow(diagnose("e2", ["member_lost"], RECOVER), "e2", before=with_key)
    run("e2", f"{secret}; {INSTALL}")


def external_etcd():
    make_control_plane("e3")
    key = SECRET_KEY.encode().hex()
    run(
        "e1",
        f"""etcdctl put /registry/namespaces/kube-system '{{}}'
        {{ printf k8s:enc:aescbc:v1:key1:{SECRET_KEY}
           printf '{{}}' | openssl enc -aes-128-cbc -K {key} -iv {key}; }} |
        etcdctl put /registry/secrets/default/a""",
    )

    for host in ETCD_HOSTS:
        printed = run(host, INSTALL).stdout
        check("key1" in printed and "control-plane host" in printed, f"no note: {printed}")
    check(drill_outcome(3) == "warning", "the missing key is not reported")
    preview = f"{RECOVER} --to now --restore --clients-stopped --others-stopped 2>&1"
    check("key1" in run("e1", preview, None).stdout, "recover does not name the missing key")

    printed = run("e3", INSTALL).stdout
    check("key1" not in printed, f"a needless note: {printed}")
    check(drill_outcome(0) == "passed", "the key is not found")
    check("key1" not in run("e1", preview, None).stdout, "recover does not find the key")

    for host in ETCD_HOSTS:
        run(host, "systemctl kill -s KILL etcd; systemctl stop etcd")
    report = diagnose("e3", ["etcd_elsewhere"], RECOVER)
    check("--yes" not in json.dumps(report["instructions"]), "this host is to be changed")
    for host in ETCD_HOSTS:
        run(host, "systemctl reset-failed; systemctl start --no-block etcd")
    await_health("e1")
    roll_back_and_lose_a_host()

    run("e3", "systemctl stop etcdr-agent; mv /etc/kubernetes /root/lost")
    report = diagnose("e3", ["etcd_elsewhere"], RECOVER)
    check("etcd on this host" not in str(report["found"]), "a remote member is called local")
    follow({"instructions": report["instructions"][:1]}, "e3", before=f"export {IDENTITY}")
    run("e3", "diff -r -x etcdr-recovery /etc/kubernetes /root/lost; systemctl start etcdr-agent")
