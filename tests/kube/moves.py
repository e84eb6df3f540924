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
    until(f"the lease of {worker}", lambda: control_plane.api("GET", f"{LEASES}/{worker}"))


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


def there_and_back_without_endpoint():
    """A move with a dead worker, a rollback to before the move, and a move back."""
    cp1.run("kubeadm init phase addon kube-proxy --config " + str(OPERATOR / "kubeadm.yaml"))
    for worker in (cp3, cp4):
        join_worker(worker, cp1)
    until("three pods of kube-proxy", lambda: len(kube_proxy_pods(cp1)) == 3)
    old_pods = kube_proxy_pods(cp1)
    cp1.run(SAVE, SUCCESS)
    point = max(snapshot["id"] for snapshot in cp1.etcdr("snapshot list")["snapshots"])

    def check_announced(host, former):
        maps = host.kubectl("get", "configmaps", "-A", "-o", "yaml")
        check(former.address not in maps, f"a ConfigMap has the address of {former}")

    def take_over(host, former):
        await_archive(former)
        power_off(former)
        wipe(host)
        # Only a move gives this machine settings, even if it has the member's former address.
        host.run(f"etcdr recover --to {point} --yes", exit_codes=REFUSED)
        host.run("test ! -e /etc/kubernetes/pki")
        for step in move(host, "no_saved_files")["instructions"]:
            if step.get("host") == cp4.name:
                cp4.run(" && ".join(step["commands"]))
        await_lease(host, cp4)
        check_announced(host, former)
        until("the agent", lambda: agent_is_ready(host), timeout=300)

    power_off(cp3)
    take_over(cp2, cp1)
    stale = (None, old_pods[cp4.name])
    until("a new kube-proxy", lambda: kube_proxy_pods(cp2).get(cp4.name) not in stale)

    steps = diagnose(cp2, "healthy", f"--to {point} --restore")["instructions"]
    execute(cp2, steps[-1]["commands"][0])
    check_announced(cp2, cp1)
    until("a snapshot", lambda: cp2.run(SAVE, SUCCESS), timeout=300)

    take_over(cp1, cp2)
    return [cp1]


def kube_proxy_pods(host):
    path = "/api/v1/namespaces/kube-system/pods?labelSelector=k8s-app=kube-proxy"
    pods = json.loads(host.api("GET", path))["items"]
    scheduled = [pod for pod in pods if "nodeName" in pod["spec"]]
    return {pod["spec"]["nodeName"]: pod["metadata"]["name"] for pod in scheduled}


def rehearsal_beside_production():
    """The restored data has the chart's agent and an application, but none of their pods run."""
    join_worker(cp4, cp1)
    read_pid = start_application(cp4)
    pid = until("the application", read_pid)
    cp1.run("kubectl create configmap saved; " + SAVE, SUCCESS)

    wipe(cp2)
    [offer] = diagnose(cp2, "no_saved_files")["instructions"][-1]["commands"]
    [step] = cp2.etcdr(offer.removeprefix("etcdr "))["instructions"]
    report = execute(cp2, step["commands"][0])
    [look] = [command for step in report["instructions"] for command in step["commands"]]
    check(not report["next"], f"a rehearsal leaves tasks: {report['next']}")

    kubectl = look.split(" get ")[0]
    cp2.run(f"{kubectl} delete configmap saved")
    check("saved" in cp1.config_maps(), "the rehearsal's kubeconfig leads to production")
    power_off(cp2)
    power_on(cp2)
    check("etcdr" in until("the restored objects", lambda: cp2.run(look)), "the chart is missing")
    time.sleep(30)
    pods = {name.split("_")[1] for name in cp2.run("ls /var/log/pods").split()}
    check(pods == {"etcd-cp1", "kube-apiserver-cp1"}, f"the rehearsal runs {pods}")

    snapshots = cp1.etcdr("snapshot list")["snapshots"]
    check(len({it.get("cluster_id") for it in snapshots}) == 1, "the copy has stored a snapshot")
    await_lease(cp1, cp4)
    check(read_pid() == pid, "production's application was restarted")
    cp2.run("etcdr recover --undo --yes && ! pgrep -x 'etcd|kube-apiserver'")
    power_off(cp2)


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
    (1, there_and_back_without_endpoint),
    (1, rehearsal_beside_production),
    (1, renumbered_without_endpoint),
    (1, saved_certificates_expired),
    (3, one_moves_and_one_joins),
)
