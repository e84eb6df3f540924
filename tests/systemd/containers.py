"""Members in real containers. Every recovery types only the commands that etcdr prints."""

import json
from concurrent.futures import ThreadPoolExecutor

import podman
from external_etcd import INSTALL, RECOVER
from harness import (
    ALL,
    IDENTITY,
    NOT_COVERED,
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

VOLUME = "/var/lib/containers/storage/volumes/app_data/_data"
PASSWORD = "s3cret-of-the-image"
COMPOSE_FILE = f"""services:
  etcd:
    image: localhost/etcd
    user: "1001"
    command: [/usr/bin/etcd, --data-dir=/etcd/data]
    environment:
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_ADVERTISE_CLIENT_URLS: http://{address("e1")}:2379
      ETCD_ROOT_PASSWORD: {PASSWORD}
    ports: ["2379:2379"]
    volumes: [data:/etcd]
volumes:
  data:"""
WRAPPER = """#!/bin/sh
podman run --replace --name=etcd --net=host --env-file=/etc/member.env \\
    --volume=/var/lib/member:/data localhost/etcd /usr/bin/etcd --data-dir=/data"""
WRAPPER_UNIT = """[Service]
EnvironmentFile=/etc/member.env
ExecStartPre=mkdir -p /var/lib/member
ExecStart=/usr/local/bin/member
ExecStop=/usr/local/bin/podman stop --time 3 etcd"""
DECOY = """podman run --detach --name decoy --publish 2379:2379 localhost/etcd /usr/bin/etcd \
    --listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://0.0.0.0:2379"""


def type_command(host, command):
    """Runs a printed command, and returns its report if it ends with one of `etcdr recover`."""
    has_report = "etcdr recover" in command
    print(f"{host}$ {command}", flush=True)
    output = run(host, f"export {IDENTITY}; {command}{' -o json' * has_report}", (0, 3)).stdout
    return json.loads(output[output.index("{") :]) if has_report else None


def commands_of(report, is_wanted):
    steps = [it for it in report.get("instructions", []) if is_wanted(it.get("host"))]
    return [(it.get("host"), command) for it in steps for command in it["commands"]]


def type_until_running(host, report):
    """Types this host's commands, report after report, and returns the last report."""
    for _ in range(6):
        if report.get("running"):
            return report
        commands = commands_of(report, lambda it, own=report["host"]: it == own)
        check(commands, f"{host} has nothing to type: {report}")
        for _, command in commands:
            report = type_command(host, command) or report
    return check(False, f"the steps of {host} do not end: {report}")


def start_compose():
    cluster("power-off", "e2", "e3")
    podman.install("e1")
    secrets.append(PASSWORD)
    run(
        "e1",
        f"""mkdir /root/app; cd /root/app; echo '{COMPOSE_FILE}' > compose.yaml
        podman compose up --detach""",
    )
    acknowledged.clear()
    await_health("e1")
    write("/first/", 3)
    run("e1", INSTALL)
    record = run("e1", "cat /etc/etcdr-member/member.json").stdout
    check(f"{VOLUME}/data" in record, record)


def point_before_a_mistake():
    await_archive()
    header = json.loads(run("e1", "etcdctl get /tick -w json").stdout)["header"]
    run("e1", "etcdctl put /mistake value")
    await_archive()
    return f"@r{header['revision']}"


def container_with_a_volume():
    start_compose()
    point = point_before_a_mistake()
    rollback = f"{RECOVER} --to {point} --restore"
    run("e1", f"{rollback} --yes", [NOT_COVERED])
    type_until_running("e1", diagnose("e1", ["healthy"], rollback))
    check_cluster("e1")

    await_archive()
    run("e1", "cd /root/app; podman compose down --volumes")
    type_until_running("e1", diagnose("e1", ["quorum_lost"], RECOVER))
    check_cluster("e1")

    await_archive()
    cluster("wipe", "e1")
    podman.install("e1")
    type_until_running("e1", diagnose("e1", ["files_lost"], RECOVER))
    check_cluster("e1")
    run("e1", INSTALL)


def container_and_a_decoy():
    start_compose()
    await_archive()
    run("e1", f"systemctl stop etcdr-agent; podman stop app-etcd-1; {DECOY}")
    await_health("e1")

    refused = run("e1", f"{INSTALL} --update", [NOT_COVERED]).stderr
    check("decoy" in refused, f"the decoy is not named: {refused}")
    report = diagnose("e1", ["quorum_lost"], RECOVER)
    check(report["cause"]["code"] == "port_taken" and "decoy" in report["cause"]["summary"], report)
    run("e1", f"{RECOVER} --restore --yes", [NOT_COVERED])

    run("e1", "podman rm --force decoy")
    for step in diagnose("e1", ["quorum_lost"], RECOVER)["cause"]["steps"]:
        run("e1", " && ".join(step["commands"]))

    # A user's etcd is no candidate, so it makes nothing ambiguous.
    run(
        "e1",
        """cd /tmp; setsid -f setpriv --reuid 1500 --regid 1500 --clear-groups etcd \
            --{listen,advertise}-client-urls=http://127.0.0.1:2479 \
            --listen-peer-urls=http://127.0.0.1:2480 </dev/null &>/dev/null""",
    )
    retry("e1", "etcdctl --endpoints 127.0.0.1:2479 endpoint health")
    check_cluster("e1")
    run("e1", "etcdr agent uninstall --yes")
    run("e1", INSTALL)
    check("app-etcd-1" in run("e1", "cat /etc/etcdr-member/member.json").stdout, "no container")


def start_wrapper_units():
    for host in ALL:
        run(host, f"""{{ tr -d '"' < /etc/default/etcd; echo ETCD_NAME={host}; }} > /etc/member.env""")
        podman.install(host)
    for host in ALL:
        run(
            host,
            f"""echo '{WRAPPER}' | install /dev/stdin /usr/local/bin/member
            echo '{WRAPPER_UNIT}' > /etc/systemd/system/etcd-member.service
            systemctl start etcd-member""",
        )
    acknowledged.clear()
    await_health("e1")
    write("/first/", 3)
    for host in ALL:
        run(host, INSTALL)


def roll_back_three_members():
    report = diagnose("e1", ["healthy"], f"{RECOVER} --to {point_before_a_mistake()} --restore")
    with ThreadPoolExecutor() as pool:
        joins = []
        for host, preview in commands_of(report, lambda it: it not in ("e1", None)):
            joins.append(pool.submit(type_until_running, host, type_command(host, preview)))
            retry(host, "! pgrep -x etcd")
        check(len(joins) == 2, f"not one join for each other host: {report}")
        type_until_running("e1", report)
        for join in joins:
            join.result()
    check_cluster(*ALL)


def containers_behind_units():
    start_wrapper_units()
    await_archive()
    for host in ALL:
        run(host, "systemctl stop etcd-member")
    for host in ALL:
        start = diagnose(host, ["quorum_lost", "member_lost"], RECOVER)["cause"]["steps"]
        commands = [it for step in start if step.get("host") == host for it in step["commands"]]
        check("etcd-member.service" in commands[-1], f"no start of the unit: {start}")
        run(host, commands[-1])
    check_cluster(*ALL)

    roll_back_three_members()

    await_archive()
    cluster("power-off", "e2", "e3")
    type_until_running("e1", diagnose("e1", ["quorum_lost"], RECOVER))
    check_cluster("e1")
    for host in ("e2", "e3"):
        cluster("wipe", host)
        podman.install(host)
        type_until_running(host, diagnose(host, ["files_lost"], RECOVER))
        run(host, INSTALL)
    check_cluster(*ALL)


SCENARIOS = (container_with_a_volume, container_and_a_decoy, containers_behind_units)
