"""Drives the hosts of `cluster` for the scenarios, and checks etcd's data and the backups."""

import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import starmap
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[2]
CLUSTER = str(PROJECT / "tests/systemd/cluster")
SHARED = Path(os.environ.get("HOSTS_DIR", PROJECT / ".cache/systemd-hosts")) / "shared"
ALL = ("e1", "e2", "e3")
DATA_DIR = "/var/lib/etcd/default"
DROP_INS = "/etc/systemd/system/etcd.service.d"
ENVIRONMENT = """. /shared/environment
etcdctl() { command etcdctl $(cat /shared/etcdctl-flags) "$@"; }"""
CONFIG = "repository: {url: file:///shared/backups}\nfiles: [/lib/systemd/system/etcd.service]\n"
AGENT_CONFIG = "stream: {enabled: true}\nagent: {state_dir: /var/lib/etcdr}\n"
AGENT_UNIT = """[Service]
Type=notify
RuntimeDirectory=etcdr
ExecStart=/usr/bin/etcdr agent --config /shared/etcdr.yaml
[Install]
WantedBy=basic.target"""
IDENTITY = "ETCDR_IDENTITY=/shared/keys/identity.txt"
EVENTS_ETCDCTL = "command etcdctl --endpoints 127.0.0.1:2383"
NOT_COVERED = 21
# The keys and values that etcd has acknowledged.
acknowledged = {}
# The texts that no command may print.
secrets = []


def check(condition, message):
    if not condition:
        sys.exit(f"FAILED: {message}")


def cluster(verb, *hosts):
    for host in hosts:
        subprocess.run([CLUSTER, verb, host], check=True)


def command_line(host, script):
    environment = "" if host == "net" else ENVIRONMENT
    return [CLUSTER, "in", host, "bash", "-ec", f"{environment}\n{script}"]


def run(host, script, codes=(0,)):
    command = command_line(host, script)
    result = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    output = result.stdout + result.stderr
    check(codes is None or result.returncode in codes, f"{host}$ {script}\n{output}")
    check(not any(it in output for it in secrets), f"{script} prints a secret:\n{output}")
    if "etcdr recover" in script and "-o json" not in script:
        print(f"{host}$ {script}\n{output}", flush=True)
    return result


def retry(host, script):
    """Repeats a command until it succeeds, and returns its stdout."""
    deadline = time.monotonic() + 90
    while (result := run(host, script, None)).returncode:
        check(time.monotonic() < deadline, f"{host}$ {script}\n{result.stderr}")
        time.sleep(0.3)
    return result.stdout


def await_health(host):
    retry(host, "etcdctl endpoint health")


def power_cycle(*hosts):
    cluster("power-off", *hosts)
    cluster("power-on", *hosts)


def address(host):
    file = SHARED / f"{host}.address"
    return file.read_text() if file.exists() else f"10.98.0.1{host[1]}"


def configure(etcd, etcdctl_flags):
    (SHARED / "etcdr.yaml").write_text(f"{CONFIG}etcd: {json.dumps(etcd)}")
    (SHARED / "etcdctl-flags").write_text(etcdctl_flags)


def add_setting(line):
    for host in ALL:
        run(host, f"echo '{line}' >> /etc/default/etcd")
    power_cycle(*ALL)
    await_health("e1")


def write(prefix, count):
    run("e1", f"for n in $(seq {count}); do etcdctl put {prefix}$n value$n; done")
    acknowledged.update({f"{prefix}{n}": f"value{n}" for n in range(1, count + 1)})


@contextlib.contextmanager
def continuous_writes():
    """Writes through e1 while the block runs, and checks that no write fails."""
    retry("e1", "etcdctl del /nothing")
    done, results = threading.Event(), {}

    def keep_writing():
        while not done.wait(0.1):
            key = f"/during/{time.time_ns()}"
            results[key] = run("e1", f"etcdctl put {key} value", None).returncode

    thread = threading.Thread(target=keep_writing, daemon=True)
    thread.start()
    yield
    done.set()
    thread.join()
    check(set(results.values()) == {0}, f"the cluster did not keep serving: {results}")
    acknowledged.update(dict.fromkeys(results, "value"))


def save(*hosts):
    for host in hosts:
        run(host, "etcdr snapshot save", (0, 3))


def newest_snapshot(host):
    """Returns its ID. `recover` refuses `latest` if later changes are archived."""
    return json.loads(run(host, "etcdr snapshot list -o json", (0, 3)).stdout)["snapshots"][0]["id"]


def diagnose(host, situations, command="etcdr recover"):
    report = json.loads(run(host, f"{command} -o json", (0, 3)).stdout)
    lines = [*report["found"], report.get("cause", "no cause"), *report["instructions"]]
    print(f"{host}$ {command}", *lines, sep="\n  ", flush=True)
    check(report["situation"] in situations, f"{host}: {report['situation']}")
    return report


def follow(report, *hosts, before=""):
    """Runs the printed commands, one for each of `hosts`, and returns the last one's output."""
    steps = [(it.get("host"), line) for it in report["instructions"] for line in it["commands"]]
    # k3s adds a suffix to the names of its members.
    steps = [(str(member).split("-")[0], line) for member, line in steps]
    check(sorted(host for host, _ in steps) == sorted(hosts), f"not one each: {steps}")
    with ThreadPoolExecutor() as pool:
        running = []
        for host, command in steps:
            began = time.monotonic()
            running.append(pool.submit(run, host, f"{before}\n{command}".strip(), (0, 3)))
            stopped = "ls /etc/systemd/system/*/zz-etcdr-hold.conf && ! pgrep -x 'etcd|k3s.*'"
            while "--wait" in command and run(host, stopped, None).returncode:
                check(not running[-1].done(), f"{host} did not wait")
        for result in running:
            result.result()
    print(f"TIME {time.monotonic() - began:.1f} s after the last command", flush=True)
    return running[-1].result().stdout


def parse_keys(output):
    lines = output.splitlines()
    return dict(zip(lines[::2], lines[1::2], strict=True))


def check_cluster(*hosts):
    for host in hosts:
        keys = parse_keys(retry(host, "etcdctl get --from-key ''"))
        check(keys == acknowledged, f"{host} has {keys}, not {acknowledged}")
        members = run(host, "etcdctl member list").stdout.splitlines()
        check([it.endswith("false") for it in members] == [True] * len(hosts), members)


def member_hosts():
    members = retry("e1", "etcdctl member list")
    return [host for host in ALL if address(host) in members]


def start_agents():
    """Runs an agent with continuous backup on each host that has none."""
    config = SHARED / "etcdr.yaml"
    if config.exists() and "stream:" not in config.read_text():
        config.write_text(f"{config.read_text()}\n{AGENT_CONFIG}")
    for host in member_hosts():
        unit = "/etc/systemd/system/etcdr-agent.service"
        run(
            host,
            f"""systemctl is-active etcdr-agent || systemctl is-active etcdr-node || {{
                echo '{AGENT_UNIT}' > {unit}; systemctl daemon-reload
                systemctl enable --now etcdr-agent; }}""",
        )


def timeline_ends():
    """Returns the last archived revision of each timeline."""
    report = json.loads(retry("e1", "etcdr stream status -o json --warnings-ok"))
    return {it["history"]: it.get("last") for it in report["parts"]}


def await_archive():
    """Writes a key, and waits until it is archived."""
    before = timeline_ends()
    put = json.loads(retry("e1", "etcdctl put /tick value -w json"))["header"]
    acknowledged["/tick"] = "value"

    def has_put(name, last):
        # An API server writes too, so the timeline can end after the key.
        is_own = int(name.split("-")[0], 16) == put["cluster_id"]
        return is_own and last != before.get(name) and (last or 0) >= put["revision"]

    deadline = time.monotonic() + 90
    while not any(starmap(has_put, (after := timeline_ends()).items())):
        check(time.monotonic() < deadline, f"{put} is not archived: {after}")
        time.sleep(1)


def written_timelines():
    await_archive()
    before = timeline_ends()
    await_archive()
    # Any other writer stores the same change within one more write interval.
    time.sleep(6)
    return [name for name, last in timeline_ends().items() if before.get(name) != last]


def check_day_after():
    """A finished recovery leaves nothing to clean up."""
    start_agents()
    for host in member_hosts():
        retry(host, "etcdr snapshot save --agent unix:///run/etcdr/agent.sock --warnings-ok")
    # An agent takes up to a minute to notice a timeline that another one has started.
    deadline = time.monotonic() + 120
    while len(written := written_timelines()) != 1:
        check(time.monotonic() < deadline, f"these timelines are being written: {written}")

    for command in ("audit", "verify latest", "drill"):
        run("e1", f"{IDENTITY} etcdr {command}")
    for host in member_hosts():
        retry(host, "etcdr status >&2")
        diagnose(host, ["healthy"])


def lose_two_hosts():
    cluster("power-off", *ALL)
    cluster("power-on", "e1")
    return diagnose("e1", ["quorum_lost"])


def replace_hosts(*hosts, with_settings=()):
    """Rejoins new machines. Without settings, a machine has only the package's template."""
    cluster("wipe", *hosts)
    for host in set(hosts) - set(with_settings):
        run(host, "echo '# template' > /etc/default/etcd")
    for host in hosts:
        follow(diagnose(host, ["member_lost"]), host)


def use_shared_configuration():
    """Creates a repository that all hosts use without `agent install`."""
    (SHARED / "environment").write_text(f"export ETCDR_CONFIG=/shared/etcdr.yaml {IDENTITY}")
    configure({}, "")
    run("e1", "etcdr init --recipient /shared/keys/recipient.txt")


def add_events_cluster():
    """Runs a second etcd on each host, with the ports that Kubespray uses."""
    members = ",".join(f"{it}-events=http://{address(it)}:2382" for it in ALL)
    for host in ALL:
        client, peer = f"http://{address(host)}:2383", f"http://{address(host)}:2382"
        unit = """[Service]
Type=notify
EnvironmentFile=-/etc/etcd-events.env
ExecStart=/usr/bin/etcd
Restart=always
[Install]
WantedBy=multi-user.target"""
        settings = f"""ETCD_NAME={host}-events
ETCD_DATA_DIR=/var/lib/etcd-events
ETCD_INITIAL_CLUSTER={members}
ETCD_LISTEN_CLIENT_URLS={client},http://127.0.0.1:2383
ETCD_ADVERTISE_CLIENT_URLS={client}
ETCD_LISTEN_PEER_URLS={peer}
ETCD_INITIAL_ADVERTISE_PEER_URLS={peer}"""
        run(
            host,
            f"""echo '{unit}' > /etc/systemd/system/etcd-events.service
            echo '{settings}' | install -m 640 /dev/stdin /etc/etcd-events.env
            systemctl enable --now --no-block etcd-events""",
        )
    retry("e1", f"{EVENTS_ETCDCTL} put /events/1 value")
