"""A member with a login under Docker's own engine. Recoveries type only what etcdr prints."""

import json
import subprocess

from containers import type_until_running
from external_etcd import INSTALL
from harness import (
    PROJECT,
    SHARED,
    acknowledged,
    address,
    await_archive,
    await_health,
    check,
    check_cluster,
    cluster,
    diagnose,
    retry,
    run,
    secrets,
    write,
)

PASSWORD = "s3cret-of-root"
LOGIN = "--user root --password-file /etc/etcd-password"
# The hosts have no firewall, and their root is an overlay itself.
DAEMON = {"storage-driver": "vfs", "iptables": False, "ip-masq": False}
UNIT = "[Service]\nExecStart=/usr/sbin/dockerd\nDelegate=yes\nKillMode=process"
# The hosts lack the capability MKNOD.
COMPOSE_FILE = """services:
  etcd:
    image: localhost/etcd
    pull_policy: never
    cap_drop: [MKNOD]
    command: [/usr/bin/etcd, --data-dir=/etcd/data]
    env_file: [config/etcd.env, {path: config/withheld.env, required: false}]
    ports: ["2379:2379"]
    volumes: [data:/etcd]
volumes:
  data:"""
ENV_FILE = f"""ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
ETCD_ADVERTISE_CLIENT_URLS=http://{address("e1")}:2379"""


def install_engine():
    """Installs Docker, the image `localhost/etcd` and root's password. Nothing is ever pulled."""
    for name in ("docker", "podman"):
        if not (SHARED / name).exists():
            subprocess.run(["cp", "-al", PROJECT / ".cache" / name, SHARED], check=True)
    run(
        "e1",
        f"""for deb in /shared/docker/*.deb; do dpkg --fsys-tarfile $deb | tar -xhC /; done
        ldconfig; mkdir -p /etc/docker /usr/local/lib/docker/cli-plugins
        ln -s /shared/podman/bin/docker-compose /usr/local/lib/docker/cli-plugins
        echo '{json.dumps(DAEMON)}' > /etc/docker/daemon.json
        mount --bind /proc/sys/net /proc/sys/net; mount -o remount,rw /proc/sys/net
        echo '{UNIT}' > /etc/systemd/system/docker.service
        systemctl daemon-reload; systemctl start docker
        systemctl kill -s KILL etcd || true; systemctl disable --now etcd
        echo '# template' > /etc/default/etcd; systemctl reset-failed
        echo {PASSWORD} | install -m 600 /dev/stdin /etc/etcd-password""",
    )
    retry("e1", "docker info")
    programs = "/usr/bin/etcd $(ldd /usr/bin/etcd | grep -o '/[^ ]*')"
    run("e1", f"tar -ch {programs} | docker import - localhost/etcd")


def container_of_docker_with_a_login():
    cluster("power-off", "e2", "e3")
    install_engine()
    run(
        "e1",
        f"""mkdir -p /root/app/config; cd /root/app; echo '{COMPOSE_FILE}' > compose.yaml
        echo KEY=AGE-SECRET-KEY-1 > config/withheld.env
        echo '{ENV_FILE}' > config/etcd.env; docker compose up --detach""",
    )
    acknowledged.clear()
    await_health("e1")
    write("/first/", 3)
    run("e1", f"etcdctl user add root:{PASSWORD}; etcdctl auth enable")
    (SHARED / "etcdctl-flags").write_text(f"--user root:{PASSWORD}")
    secrets.append(PASSWORD)

    installed = run("e1", f"{INSTALL} {LOGIN} --warnings-ok")
    check("withheld.env" in installed.stderr, "a file with a private key is saved")
    run("e1", "echo > /root/app/config/withheld.env")
    printed = installed.stdout.splitlines()
    [recover] = [line.strip() for line in printed if line.strip().startswith("etcdr recover ")]
    check(LOGIN in recover, f"the printed command has no login: {recover}")
    recover = recover.replace(" keys/", " /shared/keys/")

    await_archive()
    run("e1", "cd /root/app; docker compose down --volumes")
    type_until_running("e1", diagnose("e1", ["quorum_lost"], recover))
    check_cluster("e1")

    # The agent's saved configuration provides the login that this command lacks.
    await_archive()
    cluster("wipe", "e1")
    install_engine()
    report = type_until_running("e1", diagnose("e1", ["files_lost"], recover.replace(LOGIN, "")))
    check("HashKV" in str(report["steps"]), f"the recovery had no login: {report}")
    check_cluster("e1")
    run("e1", f"{INSTALL} {LOGIN}")


SCENARIOS = (container_of_docker_with_a_login,)
