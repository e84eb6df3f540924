"""The chart's agent on a host with Talos's paths, owners and modes. podman stands in for the kubelet."""

import json
import subprocess

import podman
from harness import IDENTITY, PROJECT, SHARED, check, cluster, retry, run

SECRETS = "/system/secrets/etcd"
START_ETCD = f"""mkdir -p {SECRETS}; cd {SECRETS}
    key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365'
    openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.crt
    openssl req -x509 $key -subj /CN=talos -keyout admin.key -out admin.crt -CA ca.crt \
        -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
    chown -R 60:60 .; chmod 400 *; chmod 700 .
    systemd-run etcd --data-dir /var/lib/talos --client-cert-auth --trusted-ca-file $PWD/ca.crt \
        --cert-file $PWD/admin.crt --key-file $PWD/admin.key \
        --{{listen,advertise}}-client-urls=https://127.0.0.1:2379"""
ETCDCTL = f"""command etcdctl --endpoints https://127.0.0.1:2379 --cacert {SECRETS}/ca.crt \
    --cert {SECRETS}/admin.crt --key {SECRETS}/admin.key"""
ETCDR = f"{IDENTITY} ETCDR_REPOSITORY=file:///var/mnt/backups etcdr"
# The client checks the file before it connects, and nothing listens on this port.
TALOS_CONFIG = {"context": "test", "contexts": {"test": {"endpoints": ["127.0.0.1:1"]}}}


def render_chart():
    values = {
        "platform": "talos",
        "image": {"repository": "docker.io/library/etcdr", "tag": "local"},
        "repository": {"url": "file:///backups"},
        "recipients": [(SHARED / "keys/recipient.txt").read_text().split()[-1]],
        "extraVolumes": [{"name": "backups", "hostPath": {"path": "/var/mnt/backups"}}],
        "extraVolumeMounts": [{"name": "backups", "mountPath": "/backups"}],
    }
    helm = [PROJECT / ".cache/podman/bin/helm", "template", "etcdr", PROJECT / "charts/etcdr"]
    parts = ["-s", "templates/config.yaml", "-s", "templates/daemonset.yaml", "-f", "-"]
    rendered = subprocess.check_output([*helm, *parts], input=json.dumps(values), text=True)
    python = PROJECT / ".cache/podman/bin/python"
    convert = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(sys.stdin))))"
    objects = json.loads(subprocess.check_output([python, "-c", convert], input=rendered, text=True))
    config_map, daemon_set = sorted(filter(None, objects), key=lambda it: it["kind"])
    return config_map["data"]["agent.yaml"], daemon_set["spec"]["template"]["spec"]


def run_pod(config, pod):
    """Prepares the volumes as the kubelet does, and starts the only container."""
    [container] = pod["containers"]
    context = pod["securityContext"]
    check(container["securityContext"]["capabilities"] == {"drop": ["ALL"]}, container)
    (SHARED / "agent.yaml").write_text(config)

    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    flags = f"--user {context['runAsUser']}:{context['runAsGroup']} --cap-drop ALL --read-only"
    for mount in container["volumeMounts"]:
        volume, source = volumes[mount["name"]], f"/var/lib/pod/{mount['name']}"
        if "hostPath" in volume:
            source = volume["hostPath"]["path"]
            run("e1", f"test -e {source} || mkdir -p {source}")
        else:
            run("e1", f"install -d -m 2770 -g {context['fsGroup']} {source}")
        if "projected" in volume:
            run("e1", f"install -m 440 /shared/agent.yaml {source}/etcdr.yaml")
        flags += f" -v {source}:{mount['mountPath']}{':ro' * mount.get('readOnly', False)}"
    command = f"{container['image']} {' '.join(container['args'])}"
    run("e1", f"podman run -d --name agent --net host --read-only-tmpfs=false {flags} {command}")
    return flags


def bootstrap(file):
    config = SHARED / "talosconfig"
    config.write_text(json.dumps(TALOS_CONFIG))
    talosctl = f"{podman.PREFIX}/bin/talosctl --talosconfig /shared/talosconfig -n 127.0.0.1"
    result = run("e1", f"timeout 20 {talosctl} bootstrap --recover-from {file}", None)
    return result.stdout + result.stderr


def container_of_the_chart_on_talos():
    cluster("power-off", "e2", "e3")
    podman.install("e1")
    podman.load_etcdr_image("e1")
    run("e1", f"{START_ETCD}; install -d -o 60 -g 60 /var/mnt/backups")
    retry("e1", f"{ETCDCTL} put /key first")

    flags = run_pod(*render_chart())
    check("ca.key" not in flags and f"{SECRETS}:" not in flags, f"the CA's key is visible: {flags}")
    retry("e1", "podman exec agent etcdr init")
    retry("e1", "podman exec agent etcdr status")
    run("e1", f"{ETCDCTL} put /key last")
    retry("e1", f"{ETCDR} snapshot get now /key | grep last")

    export = f"{ETCDR} snapshot export now /root/whole.db --bump-revision"
    run("e1", f"{export}; etcdr verify --file /root/whole.db; head -c 9000 /root/whole.db >/root/cut.db")
    accepted, rejected = bootstrap("/root/whole.db"), bootstrap("/root/cut.db")
    check("revision 1000000" in accepted, f"talosctl does not accept the export: {accepted}")
    check("recovering from" not in rejected, f"talosctl accepts a truncated file: {rejected}")
