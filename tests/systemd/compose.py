"""The sidecar guide and the Compose examples, under podman."""

import re
import shutil

import podman
from harness import PROJECT, SHARED, check, cluster, retry, run

# Like Docker's client, Compose asks for no terminal when it has none.
IN_APP = """cd /root/app; exec </dev/null
    docker() { podman "$@" || [ $? = 3 ]; }"""
APP = """services:
  etcd:
    image: localhost/etcd
    user: "{owner}"
    command: [/usr/bin/etcd, --data-dir={data}]
    environment:
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd:2379
    ports: ["2379:2379"]
    volumes: [data:/etcd]
{sidecar}volumes:
  data:"""
# The stages of the Dockerfile that have a shell and etcd, made of this host's programs.
PLAYGROUND = """programs=$(type -P etcd etcdctl etcdr sh chown); mkdir -p /data
    sh /shared/copy-libraries /root/libraries $programs
    tar -chf /root/files.tar /bin/sh /data $programs -C /root/libraries $(ls /root/libraries)
    podman import --change WORKDIR=/data /root/files.tar docker.io/library/etcd:playground
    tar --delete -f /root/files.tar data
    podman import --change USER=65532:65532 --change 'ENTRYPOINT=["etcdr"]' /root/files.tar \
        docker.io/library/etcdr:playground"""


def prepare_host():
    cluster("power-off", "e2", "e3")
    podman.install("e1")
    podman.load_etcdr_image("e1")


def add_login(page, sidecar, config):
    """Returns the service and the configuration with the guide's settings for a login."""
    settings = ["user: root", "password_file: /etc/etcdr/password"]
    check(all(f"`{it}`" in page for it in settings), "the guide has other settings")
    (SHARED / "password").write_text("secret\n")
    mount = "    volumes:\n      - /shared/password:/etc/etcdr/password:ro\n"
    config = config.replace("etcd: {", f"etcd: {{{', '.join(settings)}, ")
    return sidecar.replace("    volumes:\n", mount), config


def follow_the_guide(data, owner, has_login):
    page = (PROJECT / "docs/how-to/back-up-compose.md").read_text()
    sidecar, config = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
    if has_login:
        sidecar, config = add_login(page, sidecar, config)
    start, show, restore = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    check(f"| `{data}` | `{owner}` |" in page, "the guide has other values")
    (SHARED / "compose.yaml").write_text(APP.format(owner=owner, data=data, sidecar=sidecar))
    (SHARED / "sidecar.yaml").write_text(config)
    run("e1", "mkdir /root/app; cd /root/app; cp /shared/compose.yaml .")
    run("e1", f"{IN_APP}; cp /shared/sidecar.yaml etcdr.yaml\n{start}")
    retry("e1", f"{IN_APP}\n{show.strip()} | grep -- -r0")
    if has_login:
        run("e1", "etcdctl user add root:secret; etcdctl auth enable")
        (SHARED / "etcdctl-flags").write_text("--user root:secret")
        run("e1", f"{IN_APP}; docker compose exec etcdr etcdr snapshot save")

    get_archived = "etcdr snapshot get now /key --repository file:///root/app/backups"
    get_archived += " --identity /root/app/keys/identity.txt"
    for value, disaster in [("first", "true"), ("second", "docker compose down --volumes")]:
        retry("e1", f"etcdctl put /key {value}")
        retry("e1", f"{get_archived} | grep {value}")
        printed = run("e1", f"{IN_APP}; {disaster}; DATA={data} OWNER={owner}\n{restore}").stdout
        retry("e1", f"etcdctl get /key | grep {value}")
        is_open = run("e1", "command etcdctl get /key", None).returncode == 0
        check(is_open != has_login, "the restore has changed the login")
        receipt = re.search(r"/etcd(/\S*receipt\.txt)", printed)[1]
        volume = "/var/lib/containers/storage/volumes/app_data/_data"
        run("e1", f"test -s {volume}{receipt}")
    run("e1", f"{IN_APP}; docker compose down --volumes; rm -r /root/app")


def container_sidecar_guide():
    prepare_host()
    follow_the_guide("/etcd", "0:0", has_login=False)
    follow_the_guide("/etcd/data", "1001:1001", has_login=True)


def container_examples():
    prepare_host()
    shutil.copytree(PROJECT / "examples/compose", SHARED / "playground")
    shutil.copy(PROJECT / "scripts/copy-libraries", SHARED)
    run("e1", PLAYGROUND)

    agents = "cd /shared/playground; exec </dev/null; podman compose"
    run("e1", f"{agents} up --detach --no-build")
    retry("e1", f"{agents} exec agent1 etcdr verify latest")
    run("e1", f"{agents} down --volumes --timeout 0")

    nodes = f"{agents} -f nodes.yaml"
    run("e1", f"{nodes} up --detach --no-build")
    retry("e1", f"{nodes} exec node3 etcdctl put /key value")
    retry("e1", f"{nodes} exec node3 etcdr verify latest --warnings-ok")
    run("e1", f"{nodes} rm --stop --force node3 init; podman volume rm playground_data3")
    run("e1", f"{nodes} up --detach --no-build")
    retry("e1", f"{nodes} exec node3 etcdctl get /key | grep value")


SCENARIOS = (container_sidecar_guide, container_examples)
