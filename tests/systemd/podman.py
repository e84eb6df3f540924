"""Gives a host podman, and images that are made of its own files. Nothing is ever pulled."""

import os
import subprocess

from harness import PROJECT, SHARED, run

PREFIX = "/shared/podman"
# The hosts' cgroups have no controllers, and their root is an overlay itself.
CONFIG = f"""[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "k8s-file"
pids_limit = 0
[engine]
runtime = "runc"
events_logger = "file"
lock_type = "file"
pull_policy = "never"
compose_warning_logs = false
conmon_path = ["{PREFIX}/bin/conmon"]
helper_binaries_dir = ["{PREFIX}/lib/podman", "/usr/lib/podman"]
[network]
firewall_driver = "nftables"
"""
STORAGE = """[storage]
driver = "vfs"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
"""
POLICY = '{"default": [{"type": "insecureAcceptAnything"}]}'
# This build has its own prefix in the place of /etc.
WRAPPER = f"""#!/bin/sh
export HOME=/root CONTAINERS_CONF=/root/.config/containers/containers.conf
export CONTAINERS_STORAGE_CONF=/root/.config/containers/storage.conf
exec {PREFIX}/bin/podman "$@"
"""
API_UNIT = "[Service]\nExecStart=/usr/local/bin/podman system service --time 0\nKillMode=process"


def install(host):
    """Installs podman and the image `localhost/etcd`. The package's etcd stays for the drills."""
    if not (SHARED / "podman").exists():
        subprocess.run(["cp", "-al", PROJECT / ".cache/podman", SHARED], check=True)
    run(
        host,
        f"""for deb in {PREFIX}/debs/*.deb; do dpkg --fsys-tarfile $deb | tar -xhC /; done
        # runc runs a copy of itself, which finds no library beside it.
        cp -P {PREFIX}/lib/libseccomp.so.* /usr/local/lib; ldconfig
        ln -s {PREFIX}/bin/{{runc,docker-compose}} /usr/local/bin
        echo '{WRAPPER}' | install /dev/stdin /usr/local/bin/podman
        mkdir -p /root/.config/containers; cd /root/.config/containers
        echo '{CONFIG}' > containers.conf; echo '{STORAGE}' > storage.conf
        echo '{POLICY}' > policy.json
        mount --bind /proc/sys/net /proc/sys/net; mount -o remount,rw /proc/sys/net
        echo '{API_UNIT}' > /etc/systemd/system/podman.service
        mkdir /run/podman; systemctl start podman

        systemctl kill -s KILL etcd || true; systemctl disable --now etcd
        tar -ch /usr/bin/etcd $(ldd /usr/bin/etcd | grep -o '/[^ ]*') |
            podman import - localhost/etcd
        echo '# template' > /etc/default/etcd; systemctl reset-failed""",
    )


def load_etcdr_image(host):
    """Builds the release's image around the binary under test, and tags it `etcdr`."""
    binary = run(host, "command -v etcdr").stdout.strip()
    run(host, f"mkdir /shared/dist; cp {binary} /shared/dist")
    subprocess.run(["cp", *PROJECT.glob("LICENSE-*"), SHARED / "dist"], check=True)
    script = [PROJECT / "scripts/dist-image", SHARED / "dist", "0", os.uname().machine]
    environment = {**os.environ, "ETCDR_DIST_LEVEL": "1", "SOURCE_DATE_EPOCH": "0"}
    subprocess.run([*script, SHARED / "image.tar"], env=environment, check=True)
    run(
        host,
        """podman tag $(podman load -qi /shared/image.tar | sed 's/.*: //') \
            docker.io/library/etcdr docker.io/library/etcdr:local""",
    )
