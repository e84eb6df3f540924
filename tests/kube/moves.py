"""The scenarios in which a control plane comes back on other machines, or at other addresses.

They change the hosts for good, so a kept cluster cannot be reused after them.
"""

import json
import time

from harness import (
    OPERATOR,
    SUCCESS,
    Command,
    Host,
    Writer,
    agent_is_ready,
    await_archive,
    await_host_files,
    check,
    cluster,
    diagnose,
    log,
    power_off,
    power_on,
    until,
    wipe,
)

cp1, cp2, cp3, cp4 = (Host(f"cp{number}") for number in range(1, 5))
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
SAVE = "etcdr snapshot save --agent unix:///run/etcdr/agent.sock"
PKI = "/etc/kubernetes/pki"
EXPIRE_CA = f"openssl x509 -in /opt/ca.crt -key {PKI}/ca.key -days -1 -out {PKI}/ca.crt"
REFUSED = (21,)


def printed_command(host, situation):
    """Returns the only command of a diagnosis, once the old cluster's archive is silent."""
    until("a command that recovers", lambda: "--yes" in host.run("etcdr recover", SUCCESS))
    steps = diagnose(host, situation)["instructions"]
    commands = [command for step in steps for command in step["commands"]]
    check(len(commands) == 1, f"not one command: {commands}")
    return commands[0]


def execute(host, command):
    began = time.monotonic()
    with Command(host, command) as running:
        report = running.finish()
    log(f"TIME {time.monotonic() - began:.0f} s; the checklist: {json.dumps(report['next'])}")
    return report


def move(host, situation):
    return execute(host, printed_command(host, situation))


def renumber(host, address):
    power_off(host)
    (OPERATOR / f"{host}.address").write_text(address)
    power_on(host)


def await_lease(host, node):
    def renewed_at():
        return json.loads(host.api("GET", f"{LEASES}/{node}"))["spec"]["renewTime"]

    before = renewed_at()
    until(f"a new lease of {node}", lambda: renewed_at() != before)


def join_worker(worker, control_plane):
    wipe(worker)
    join = control_plane.run("kubeadm token create --print-join-command").strip()
    worker.run(f"{join} --ignore-preflight-errors=all")


def start_application(worker):
    """Runs a pod on the worker, and returns a function that reads its PID."""
    container = {"name": "a", "image": "registry.example/busybox:1", "command": ["sleep", "86399"]}
    spec = {"nodeName": worker.name, "containers": [container]}
    cp1.api("POST", "/api/v1/namespaces/default/pods", {"metadata": {"name": "a"}, "spec": spec})
    return lambda: worker.run("pgrep -xf 'sleep 86399'")


def another_machine():
    """cp2 takes the place of cp1, and cp4 is the worker."""
    cp1.run("kubeadm init phase addon kube-proxy --config " + str(OPERATOR / "kubeadm.yaml"))
    join_worker(cp4, cp1)
    read_pid = start_application(cp4)
    pid = until("the application", read_pid)
    cp1.run("sed -i 's/- kube-scheduler$/&\\n    - --v=3/' /etc/kubernetes/manifests/*scheduler*")
    cp1.run(SAVE, SUCCESS)

    wipe(cp2)
    cp2.run("etcdr recover --move-from cp1 --give-up cp1 --restore --yes", REFUSED)
    check(not cp2.path(PKI).exists(), "a move beside the old host has written files")
    marker, _ = cp1.write()
    await_archive(cp1)
    power_off(cp1)

    for step in move(cp2, "no_saved_files")["instructions"]:
        if step.get("host") == cp4.name:
            log(f"{cp4}$ {step['commands']}")
            cp4.run(" && ".join(step["commands"]))
    for node in (cp1, cp4):
        await_lease(cp2, node)
    check(marker in cp2.config_maps(), "the last write is lost")
    cp2.run("pgrep -f '^kube-scheduler --v=3'")
    maps = cp2.kubectl("get", "configmaps", "-A", "-o", "yaml")
    check(cp1.address not in maps, "a ConfigMap has the old address")
    join_worker(cp3, cp2)
    until("the agent", lambda: agent_is_ready(cp2), timeout=300)
    check(read_pid() == pid, "the application was restarted")
    return [cp2]


def another_machine_without_endpoint():
    return another_machine()


def renumbered_without_endpoint():
    """The move is refused three times, then made, and undone when the old address is back."""
    cluster_id, manifests = cp1.status()["header"]["cluster_id"], cp1.manifests()
    with Writer(cp1) as writer:
        until("20 acknowledged writes", lambda: len(writer.acknowledged) >= 20)
        renumber(cp1, "10.99.0.111")
    command = printed_command(cp1, "address_changed")

    obstacles = [
        # With the identity, etcdr would restore the saved key.
        (f"mv {PKI}/ca.key /opt; unset ETCDR_IDENTITY", f"mv /opt/ca.key {PKI}", "external CA"),
        (f"cp {PKI}/ca.crt /opt; {EXPIRE_CA}", f"mv /opt/ca.crt {PKI}", "has expired"),
        ("PATH=/opt/etcdr:/usr/local/bin:/usr/sbin:/usr/bin", "true", "Install kubeadm"),
    ]
    for create, remove, reason in obstacles:
        output = cp1.run(f"{create}; {command} 2>&1", REFUSED)
        check(reason in " ".join(output.split()) and cp1.manifests() == manifests, output)
        cp1.run(remove)

    execute(cp1, command)
    await_lease(cp1, cp1)
    writer.tick()
    writer.check_kept(cp1)

    renumber(cp1, "10.99.0.11")
    execute(cp1, "etcdr recover --undo --yes")
    await_lease(cp1, cp1)
    writer.check_kept(cp1)
    check(cp1.manifests() == manifests, "the old manifests are not back")
    check(cp1.status()["header"]["cluster_id"] == cluster_id, "the cluster has another ID")


def one_moves_and_one_joins():
    """The first machine loses power when it has the files, but not the data."""
    await_host_files((cp1, cp2, cp3))
    marker, _ = cp1.write()
    await_archive(cp1)
    power_off(cp1, cp2, cp3)

    wipe(cp4)
    command = printed_command(cp4, "no_saved_files")
    with Command(cp4, command) as running:
        check(any(step.startswith("Wrote") for step in running.steps()), "no files were written")
    power_off(cp4)
    cluster("power-on", cp4)
    until("the static pods", lambda: cp4.run("pgrep -x kube-scheduler"))
    cp4.run("! pgrep -x etcd && ! pgrep -x kube-apiserver")
    execute(cp4, command)

    # The second machine has the address of cp3, but not its name.
    (OPERATOR / "cp2.address").write_text(cp3.address)
    wipe(cp2)
    move(cp2, "member_lost")
    for host in (cp4, cp2):
        check(marker in host.config_maps(), f"{host} lacks the last write")
        await_lease(host, host.member_name)
    return [cp4, cp2]


def saved_certificates_expired():
    config = (
        "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n"
        "certificateValidityPeriod: 1m\nkubernetesVersion: $(kubeadm version -o short)"
    )
    kubelet = "/var/lib/kubelet/pki/kubelet-client-current.pem"
    marker, _ = cp1.write()
    cp1.run(
        f"""set -e; echo "{config}" > short.yaml; kubeadm certs renew all --config short.yaml
        openssl req -new -key {kubelet} -subj /O=system:nodes/CN=system:node:cp1 |
            openssl x509 -req -CA {PKI}/ca.crt -CAkey {PKI}/ca.key -days -1 > expired.pem
        openssl pkey -in {kubelet} >> expired.pem; cat expired.pem > {kubelet}"""
    )
    cp1.run(SAVE, SUCCESS)
    wipe(cp1)
    time.sleep(60)

    move(cp1, "quorum_lost")
    check(marker in cp1.config_maps(), "the last write is lost")
    await_lease(cp1, cp1)
    cp1.run("kubectl get nodes")


# Each scenario with its number of hosts.
SCENARIOS = (
    (1, another_machine),
    (1, another_machine_without_endpoint),
    (1, renumbered_without_endpoint),
    (1, saved_certificates_expired),
    (3, one_moves_and_one_joins),
)
