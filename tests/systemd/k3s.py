"""The scenarios of k3s and RKE2.

They run `k3s-stand-in`, or the real k3s at $ETCDR_TEST_K3S, and assert only what both show.
"""

import json
import os
import re
import shutil

from harness import (
    ALL,
    IDENTITY,
    NOT_COVERED,
    PROJECT,
    SHARED,
    acknowledged,
    address,
    await_archive,
    check,
    cluster,
    diagnose,
    follow,
    newest_snapshot,
    parse_keys,
    power_cycle,
    retry,
    run,
    secrets,
    write,
)
from installation import CONFIG, INSTALL, SAVE, UPDATE, install, start_store
from moves import boot_another_machine, renumber

STAND_IN = PROJECT / "tests/systemd/k3s-stand-in"
SERVER = "/var/lib/rancher/k3s/server"
TOKEN, NEW_TOKEN = "first-s3cret-token", "second-s3cret-token"
WRONG_KEY, BAD_BACKUP = 12, 20
# The hosts cannot run pods, and k3s takes its address from the default route.
UNIT = """[Service]
Type=notify
NotifyAccess=all
EnvironmentFile=-/etc/systemd/system/%n.env
KillMode=process
TimeoutStartSec=0
Restart=always
RestartSec=5s
ExecStartPre=ip route replace default via 10.98.0.1
ExecStart=/usr/local/bin/{program} \\
    server --disable-agent --disable=metrics-server,traefik \\
\t{flags} \\

[Install]
WantedBy=multi-user.target"""


def provision(host):
    """Puts the programs in the place of the host's etcd member. A drill needs the newer etcd."""
    run(
        host,
        """systemctl disable --now etcd; rm -rf /var/lib/etcd/* /etc/default/etcd
        ln -s /shared/programs/* /usr/local/bin; cp /shared/bin/k3s /usr/local/bin/etcd""",
    )


def start_server(host, flags="", variables="", program="k3s", unit="k3s"):
    run(
        host,
        f"""cd /etc/systemd/system
        echo '{UNIT.format(program=program, flags=flags)}' > {unit}.service
        echo '{variables}' | install -m 600 /dev/stdin {unit}.service.env
        systemctl enable --now --no-block {unit}""",
    )
    retry(host, f"systemctl is-active {unit}")


def prepare(hosts, server=SERVER):
    packaged = max((PROJECT / ".cache/etcd").glob("3.5.*"))
    etcd = f"{os.environ.get('ETCDR_TEST_ETCD', packaged)}/etcd"
    for directory in ("bin", "programs"):
        (SHARED / directory).mkdir()
    for name, program in (("k3s", os.environ.get("ETCDR_TEST_K3S", STAND_IN)), ("rke2", STAND_IN)):
        shutil.copy(etcd, SHARED / "bin" / name)
        shutil.copy(program, SHARED / "programs" / name)

    tls = f"{server}/tls/etcd"
    (SHARED / "environment").write_text(f"export {IDENTITY}")
    (SHARED / "etcdctl-flags").write_text(
        f"--endpoints https://127.0.0.1:2379 --cacert {tls}/server-ca.crt "
        f"--cert {tls}/client.crt --key {tls}/client.key"
    )
    secrets.extend([TOKEN, NEW_TOKEN])
    cluster("power-off", *(set(ALL) - set(hosts)))
    for host in hosts:
        provision(host)
    start_store()


def start_cluster(*hosts):
    """Starts servers with agents, and returns the two lines that recover on a new machine."""
    prepare(hosts)
    for host in hosts:
        role = "--cluster-init" if host == "e1" else f"--server https://{address('e1')}:6443"
        start_server(host, f"{role} --secrets-encryption", f"K3S_TOKEN={TOKEN}")
    # The first server usually has no configured token.
    run("e1", ": > /etc/systemd/system/k3s.service.env")
    write("/test/before/", 3)
    printed = [install(host) for host in hosts][-1]
    return re.search(r"etcdr recover .*--credentials store.env", printed)[0]


def check_servers(*hosts):
    expected = {key: value for key, value in acknowledged.items() if key.startswith("/test/")}
    for host in hosts:
        retry(host, "systemctl is-active k3s")
        keys = parse_keys(retry(host, "etcdctl get --prefix /test/"))
        check(keys == expected, f"{host} has {keys}, not {expected}")
        voters = run(host, "etcdctl member list").stdout.count("false")
        check(voters == len(hosts), f"{host} has {voters} voters")
        # Like all output, these must not contain the token.
        run(host, f"test ! -e {SERVER}/db/state.db; ps -eo args; journalctl -u 'etcdr*'")


def mark():
    """Returns the flags that restore the present, and its keys."""
    await_archive()
    revision = json.loads(run("e1", "etcdctl get /tick -w json").stdout)["header"]["revision"]
    await_archive()
    return f"--to @r{revision} --restore", dict(acknowledged)


def roll_back(flags, expected, *hosts):
    follow(diagnose("e1", ["healthy"], f"etcdr recover {flags}"), *hosts)
    acknowledged.clear()
    acknowledged.update(expected)
    check_servers(*hosts)


def recover_new_machine(host, situation, command):
    report = diagnose(host, [situation], f"cd /shared; {command}")
    last_line = follow(report, host, before="cd /shared;").splitlines()[-1]
    check("etcdr agent install" in last_line, f"recover ends with {last_line}")
    run(host, f"cd /shared; {last_line}")


def check_secret_is_recovered(program):
    retry("e1", f"{program} kubectl create secret generic a --from-literal=key=value")
    run("e1", f"{SAVE}; etcdr snapshot get latest secret/a -n default --decode | grep dmFsdWU=")
    run("e1", f"{program} kubectl delete secret a")
    await_archive()
    run("e1", "etcdr undelete secret/a -n default --yes --warnings-ok")
    run("e1", f"{program} kubectl get secret a")


def k3s_points_in_time():
    start_cluster(*ALL)
    for prefix in ("/test/first/", "/test/second/"):
        point = mark()
        write(prefix, 3)
        newest = dict(acknowledged)
        roll_back(*point, *ALL)
    roll_back("--undo", newest, *ALL)


def k3s_another_machine():
    """The new machine has a default installation. Later, its own address changes."""
    command = start_cluster("e1")
    write("/test/after/", 3)
    await_archive()
    boot_another_machine("e1")
    provision("e1")
    start_server("e1")
    refusal = run("e1", f"cd /shared; {INSTALL}", [NOT_COVERED]).stderr
    check("SQLite" in refusal, f"the installer does not name SQLite: {refusal}")
    check("mv " not in run("e1", "etcdr recover", None).stdout, "SQLite is set aside for nothing")

    [step] = diagnose("e1", ["settings_differ"], f"cd /shared; {command}")["instructions"]
    [set_aside] = step["commands"]
    run("e1", f"cd /shared; {set_aside}", [NOT_COVERED])
    run("e1", f"etcdr recover --undo --yes; test -e {SERVER}/db/state.db")
    retry("e1", "systemctl is-active k3s")
    run("e1", f"cd /shared; {set_aside}", [NOT_COVERED])
    recover_new_machine("e1", "no_saved_files", command)
    check_servers("e1")

    renumber(["e1"], 3)
    follow(diagnose("e1", ["address_changed"]), "e1")
    power_cycle("e1")
    check_servers("e1")


def k3s_two_servers_lost():
    """The survivor has `server` set. The first server then rejoins, which has `cluster-init`."""
    command = start_cluster(*ALL)
    for host in ALL:
        run(host, "systemctl stop etcdr-agent")
    write("/test/unarchived/", 5)
    check_servers(*ALL)
    cluster("power-off", "e1", "e3")
    power_cycle("e2")
    retry("e2", "ss -ltn | grep :2380")
    follow(diagnose("e2", ["quorum_lost"]), "e2")
    check_servers("e2")

    cluster("power-on", "e1")
    follow(diagnose("e1", ["replaced"]), "e1")
    cluster("wipe", "e3")
    provision("e3")
    recover_new_machine("e3", "member_lost", command)
    power_cycle(*ALL)
    check_servers(*ALL)


def k3s_first_server_rebuilt():
    """Its original command starts a cluster with other CAs, and this time lacks a flag."""
    command = start_cluster(*ALL)
    run("e1", SAVE)
    cluster("wipe", "e1")
    provision("e1")
    start_server("e1", "--cluster-init", f"K3S_TOKEN={TOKEN}")
    new_ca = run("e1", f"cat {SERVER}/tls/etcd/server-ca.crt").stdout
    diagnose("e2", ["peer_down"])

    found = diagnose("e1", ["settings_differ"], f"cd /shared; {command}")["found"]
    check(re.search("other CAs, created at .* secrets-encryption", " ".join(found)), found)
    recover_new_machine("e1", "settings_differ", command)
    check_servers(*ALL)
    run("e1", "grep -e --secrets-encryption /etc/systemd/system/k3s.service")
    kept = run("e1", f"cat {SERVER}/tls.etcdr-before-*/etcd/server-ca.crt").stdout
    check(kept == new_ca, "the other installation's CA is lost")


def k3s_token_rotation():
    start_cluster("e1")
    point = mark()
    run("e1", f"k3s token rotate --token {TOKEN} --new-token {NEW_TOKEN} &> /dev/null")
    run("e1", f"echo 'token: {NEW_TOKEN}' > /etc/rancher/k3s/config.yaml; systemctl restart k3s")
    write("/test/after/", 3)
    newest = dict(acknowledged)
    retry("e1", SAVE)
    run("e1", f"etcdr drill {point[0].split()[1]}")

    refusal = run("e1", f"etcdr recover {point[0]} --yes", [WRONG_KEY]).stderr
    run("e1", "systemctl is-active k3s; " + re.search(r"sed -Ei [^`\n]*", refusal)[0])
    for (flags, keys), token in ((point, TOKEN), (("--undo", newest), NEW_TOKEN)):
        roll_back(flags, keys, "e1")
        run("e1", f"grep -q {token} {SERVER}/token; grep -q {token} {SERVER}/cred/passwd")


def k3s_first_advice():
    start_cluster("e1")
    faults = {
        "stopped": "true",
        "token_mismatch": "echo 'token: wrong-one' > /etc/rancher/k3s/config.yaml",
        "files_newer": f"sleep 5; echo >> {SERVER}/cred/encryption-config.json",
    }
    for code, fault in faults.items():
        run("e1", f"systemctl stop k3s; {fault}")
        if code != "stopped":
            # Without restarts, the state stays the same during the diagnosis.
            directory = "/run/systemd/system/k3s.service.d"
            run("e1", f"mkdir -p {directory}; printf '[Service]\\nRestart=no' > {directory}/a.conf")
            run("e1", "systemctl daemon-reload; ! systemctl start k3s")
        cause = diagnose("e1", ["quorum_lost"])["cause"]
        check(cause["code"] == code, f"the cause is {cause}")
        run("e1", "\n".join(line for step in cause["steps"] for line in step["commands"]))
        check_servers("e1")
    check_secret_is_recovered("k3s")


def k3s_older_installation():
    """Its backups lack the token until it is updated."""
    prepare(["e1"])
    start_server("e1", "--cluster-init")
    run("e1", f"cd /shared; {INSTALL} --no-host-files --warnings-ok; {UPDATE} --warnings-ok")
    check("server token" in run("e1", "etcdr drill 2>&1").stdout, "the drill has no note")
    run("e1", "mkdir none; etcdr drill --etcd-bin-dir none 2>&1 | grep -E 'etcd 3[.0-9]+, as in'")

    run("e1", f"sed -i 's|^files: .*|files: [/etc/hostname]|' {CONFIG}")
    run("e1", f"systemctl restart etcdr-agent; {SAVE}")
    run("e1", "etcdr drill", [BAD_BACKUP])
    check("token" in run("e1", "etcdr config check 2>&1", [3]).stdout, "the check has no warning")
    run("e1", UPDATE)


def rke2():
    """The steps of a restore are only printed."""
    prepare(["e1"], "/srv/data/server")
    run("e1", "mkdir -p /etc/rancher/rke2; echo 'data-dir: /srv/data' > /etc/rancher/rke2/config.yaml")
    start_server("e1", f"--token {TOKEN}", program="rke2", unit="rke2-server")
    install("e1")
    check_secret_is_recovered("rke2")

    run("e1", "systemctl stop rke2-server")
    steps = run("e1", f"etcdr recover --to {newest_snapshot('e1')} --yes", [NOT_COVERED]).stdout
    for part in ("cat /srv/data/server/token", "--disable-agent", f"{address('e1')}:9345"):
        check(part in steps, f"the steps lack {part}")
    [start] = diagnose("e1", ["quorum_lost"])["cause"]["steps"][0]["commands"]
    run("e1", start)


SCENARIOS = (
    k3s_points_in_time,
    k3s_another_machine,
    k3s_two_servers_lost,
    k3s_first_server_rebuilt,
    k3s_token_rotation,
    k3s_first_advice,
    k3s_older_installation,
    rke2,
)
