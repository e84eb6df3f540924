"""The scenarios of `etcdr upkeep install`, and of the year that follows the installation."""

import json
import re
import subprocess
import sys
import time

from harness import (
    ALL,
    PROJECT,
    SHARED,
    address,
    await_archive,
    await_health,
    check,
    check_cluster,
    cluster,
    diagnose,
    power_cycle,
    retry,
    run,
)
from installation import CONFIG, INSTALL, SAVE, STORE, start_store

UPKEEP_HOST = "e4"
TASKS = ("audit", "drill", "prune")
MONITOR = "http://10.98.0.1:9100"
UPKEEP = "etcdr upkeep install --repository s3://backups/etcd --credentials upkeep.env --keys keys"
UPDATE_AGENT = "etcdr agent install --update --yes"
UPDATE_UPKEEP = "etcdr upkeep install --update --yes"
# A workstation's access to the repository.
AS_ADMIN = """set -a; . /shared/admin.env; ETCDR_CONFIG=/dev/null ETCDR_REPOSITORY=s3://backups/etcd
    ETCDR_SIGNING_KEY=/shared/keys/signing.key; set +a"""
HOST_STATE = "find /etc /usr/local -path '*etcdr*' -type l -print -o -path '*etcdr*' -size +0 -type f -exec md5sum {} +"
MAX_ARCHIVE_SECONDS = 30
# The commands that the operator has typed.
typed = ["etcdr keygen --dir keys"]


def type_command(host, command, before=""):
    typed.append(command)
    result = run(host, f"umask 077; cd /shared\n{before}\n{command}")
    output = result.stderr + result.stdout
    print(f"{host}$ {command}\n{output}", flush=True)
    check("-secret" not in output and "AGE-SECRET" not in output, "a secret is printed")
    return output


def report_commands(purpose):
    print(f"COMMANDS {len(typed)} for {purpose}", flush=True)
    typed.clear()


def mc(script):
    [binaries] = (PROJECT / ".cache/kube").glob("*.*.*/bin")
    variables = f"HOME={SHARED} MC_UPDATE=off MC_HOST_store=http://admin:admin-secret@{STORE}"
    return run("net", f"export {variables} PATH={binaries}:$PATH\n{script}").stdout


def write_credentials(name, user, store=STORE):
    (SHARED / f"{name}.env").write_text(
        f"AWS_ACCESS_KEY_ID={user}\nAWS_SECRET_ACCESS_KEY={user}-secret\nAWS_REGION=us-east-1\n"
        f"AWS_ENDPOINT_URL=http://{store}\nAWS_EC2_METADATA_DISABLED=true\n"
    )


def add_user(user, policy):
    mc(f"""mc admin user add store {user} {user}-secret
        mc admin policy create store {policy} {PROJECT}/examples/s3/{policy}-policy.json
        mc admin policy attach store {policy} --user {user}""")
    write_credentials(policy, user)


def start_services():
    """Starts the store, the upkeep host, and a server that logs the heartbeats."""
    start_store()
    write_credentials("admin", "admin")
    add_user("upkeep", "upkeep")
    cluster("wipe", UPKEEP_HOST)
    run(
        "net",
        f"""mkdir {SHARED}/monitor; cd {SHARED}/monitor; touch agent upkeep
        {sys.executable} -u -m http.server --bind 10.98.0.1 9100 > ../monitor.log 2>&1 &""",
    )
    retry("net", f"grep Serving {SHARED}/monitor.log")


def count_heartbeats(name):
    return (SHARED / "monitor.log").read_text().count(f"GET /{name} ")


def run_task(task, code=0):
    """Runs a task as its timer would, and returns whether it called the heartbeat."""
    before = count_heartbeats("upkeep")
    log = f"journalctl --sync; journalctl -n 30 -o cat -u etcdr-{task}; false"
    run(UPKEEP_HOST, f"systemctl is-active etcdr-{task}.timer; systemctl reset-failed")
    run(UPKEEP_HOST, f"systemctl start etcdr-{task}.service || {{ {log}; }}", [code])
    return count_heartbeats("upkeep") > before


def run_night():
    check([run_task(task) for task in TASKS][-1], "the upkeep calls no heartbeat")


def check_protection(change):
    await_health("e1")
    began = time.monotonic()
    await_archive()
    seconds = time.monotonic() - began
    print(f"TIME {seconds:.1f} s to archive a write after {change}", flush=True)
    check(seconds < MAX_ARCHIVE_SECONDS, f"the archive is late after {change}")
    archive = json.loads(run("e1", "etcdr stream status -o json").stdout)
    check(len(archive["parts"]) == 1 and not archive.get("gaps"), f"{change} left a gap: {archive}")
    run_night()
    report_commands(change)


def set_up():
    """Returns the output of an `agent install`."""
    printed = [type_command(host, f"{INSTALL} --heartbeat-url {MONITOR}/agent") for host in ALL]
    type_command(UPKEEP_HOST, f"{UPKEEP} --heartbeat-url {MONITOR}/upkeep --yes")
    check(count_heartbeats("upkeep") == 2, "the installer and its last task do not call the heartbeat")
    run("e1", "! etcdr status 2>&1 | grep 'upkeep install'")
    check_protection("the set-up")

    for host in ALL:
        shown = "etcdr status | grep -E '^last (prune|audit|drill)' | grep -cv 'not recorded'"
        retry(host, f"test $({shown}) = 3")
        status = json.loads(retry(host, "etcdr status -o json"))
        check(not status["notices"], f"{host} has the notes {status['notices']}")
    print(run("e1", "etcdr status").stdout, flush=True)
    return printed[-1]


def update_credentials(store):
    write_credentials("store", "agent2", store)
    write_credentials("upkeep", "upkeep2", store)
    for host in ALL:
        type_command(host, f"{UPDATE_AGENT} --credentials store.env")
    type_command(UPKEEP_HOST, f"{UPDATE_UPKEEP} --credentials upkeep.env")


def renew_certificates():
    for host in ALL:
        script = f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 730 \
            -subj /CN={host} -keyout {host}.key -out {host}.crt -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{address(host)},IP:127.0.0.1"""
        subprocess.run(["sh", "-ec", script], cwd=SHARED, check=True, capture_output=True)
        run(
            host,
            f"""install -o etcd /shared/{host}.crt /etc/etcd/member.crt
            install -o etcd -m 600 /shared/{host}.key /etc/etcd/member.key; systemctl restart etcd""",
        )


def make_ordinary_changes():
    add_user("agent2", "agent")
    add_user("upkeep2", "upkeep")
    update_credentials(STORE)
    mc("mc admin user remove store agent; mc admin user remove store upkeep")
    check_protection("new credentials")

    for host in (*ALL, UPKEEP_HOST):
        # e3 has the package, whose upgrade replaces the file.
        path = "/usr/bin/etcdr" if host == "e3" else "/root/bin/etcdr"
        run(host, f"cp {path} {path}.new; echo >> {path}.new; mv {path}.new {path}")
        type_command(host, UPDATE_AGENT if host in ALL else UPDATE_UPKEEP)
        used = "/proc/$(systemctl show -P MainPID etcdr-agent)/exe" if host in ALL else "/usr/local/bin/etcdr"
        run(host, f"cmp {path} {used}")
    check_protection("a new binary")

    type_command(UPKEEP_HOST, "etcdr keygen --dir second")
    printed = type_command(UPKEEP_HOST, "etcdr key add second/recipient.txt", AS_ADMIN)
    [update] = re.findall(r"etcdr agent install --update .*?--yes", " ".join(printed.split()))
    for host in ALL:
        type_command(host, update)
    run("e1", "etcdr verify latest --level content --identity /shared/second/identity.txt")
    check_protection("a new recipient")

    renew_certificates()
    check_protection("renewed certificates")

    run("net", "ip address add 10.98.0.2/24 dev bridge0")
    update_credentials("10.98.0.2:9000")
    old_address = "prohibit to 10.98.0.1 dport 9000"
    for host in (*ALL, UPKEEP_HOST):
        run(host, f"ip rule add {old_address}")
    check_protection("a new address of the bucket")

    for host in (*ALL, UPKEEP_HOST):
        run(host, "systemctl stop etcdr-agent etcd", None)
        power_cycle(host)
        await_health("e1")
    check_protection("a reboot")


def damage_newest_snapshot():
    """Returns the script for `mc` that repairs it."""
    run("e1", f"etcdctl put /tick value; {SAVE} --warnings-ok")
    image = max(mc("mc find store/backups/etcd/default/images").split())
    mc(f"mc cp {image} {SHARED}/image; tr a b < {SHARED}/image | mc pipe {image}")
    return f"mc cp {SHARED}/image {image}"


def damage_a_backup():
    repair = damage_newest_snapshot()
    for _ in range(2):
        check(not run_task("audit", 1), "the heartbeat is called for a damaged backup")
    check(not run_task("prune"), "another task calls the heartbeat despite the damage")
    retry("e1", "! etcdr status")
    mc(repair)
    run_night()
    retry("e1", "etcdr status")


def replace_a_host(printed):
    settings = run("e3", f"cat {CONFIG} /etc/etcdr/heartbeat-url /etc/etcdr/keys/*").stdout
    cluster("wipe", "e3")
    run("e3", "echo '# template' > /etc/default/etcd")

    [recover] = re.findall(r"etcdr recover .*--credentials store.env", printed)
    typed.append(recover)
    [step] = diagnose("e3", ["member_lost"], f"cd /shared; {recover}")["instructions"]
    [join] = step["commands"]
    install = type_command("e3", join).splitlines()[-1]
    type_command("e3", install, f"HEARTBEAT_URL={MONITOR}/agent")

    restored = run("e3", f"cat {CONFIG} /etc/etcdr/heartbeat-url /etc/etcdr/keys/*").stdout
    check(restored == settings, f"the settings were\n{settings}\nand are\n{restored}")
    check_protection("a replaced host")


def rotate_the_signing_key():
    """Types only what `keygen` prints. Returns a snapshot that has the old signature."""
    old = json.loads(run("e1", "etcdr snapshot list -o json").stdout)["snapshots"][0]["id"]
    run("e1", f"etcdr snapshot hold {old} --reason rotation")
    printed = type_command(UPKEEP_HOST, "etcdr keygen --dir keys --rotate-signing-key")
    commands = re.findall(r"^ +(etcdr .* --update .*)", printed, re.MULTILINE)
    check(len(commands) == 4, f"not two rounds: {commands}")
    for command in commands:
        for host in ALL if " agent " in command else [UPKEEP_HOST]:
            type_command(host, command)
    check_protection("a new signing key")

    drop = "etcdr keygen --dir dropped --drop-key $(awk '/^earlier/ {print $2}' keys/signing.pub)"
    run("e1", f"cd /shared; cp -r keys dropped; {drop}")
    check_no_change([("etcdr agent install --update --public-key dropped/signing.pub", 3, old)], "e1")
    return old


def lose_all_hosts(printed, old_snapshot):
    cluster("wipe", *ALL, UPKEEP_HOST)
    [recover] = re.findall(r"etcdr recover .*--credentials store.env", printed)
    for host in ALL:
        run(host, "echo '# template' > /etc/default/etcd")
        flags = "--give-up e2 --give-up e3" if host == "e1" else f"--join https://{address('e1')}:2379"
        install = type_command(host, f"{recover} {flags} --warnings-ok --yes").splitlines()[-1]
        type_command(host, install, f"HEARTBEAT_URL={MONITOR}/agent")
        run(host, f"etcdr verify {old_snapshot} --level object")
    type_command(UPKEEP_HOST, f"{UPKEEP} --heartbeat-url {MONITOR}/upkeep --yes")
    check_cluster(*ALL)
    report_commands("the loss of all hosts")


def uninstall():
    backups = "mc find store/backups/etcd --regex 'manifests/|images/|files/|deltas/'"
    before = set(mc(backups).split())
    for host in ALL:
        etcd = "systemctl show -P MainPID etcd; systemctl cat etcd"
        state = run(host, etcd).stdout
        type_command(host, "etcdr agent uninstall --yes")
        run(host, "! pgrep -x etcdr")
        check(run(host, etcd).stdout == state, f"etcd has changed on {host}")
    check(before and before <= set(mc(backups).split()), "backups were deleted")
    check_cluster(*ALL)
    run_night()
    report_commands("removing the agents")


def live_through():
    start_services()
    (SHARED / "environment").write_text("PATH=/root/bin:$PATH")
    for host in ("e1", "e2", UPKEEP_HOST):
        run(host, "install -D /usr/bin/etcdr /root/bin/etcdr; dpkg --purge etcdr")

    printed = set_up()
    make_ordinary_changes()
    damage_a_backup()
    replace_a_host(printed)
    lose_all_hosts(printed, rotate_the_signing_key())
    uninstall()
    for host in ALL:
        run(host, f"cd /shared; {INSTALL} --recipient second/recipient.txt")


def check_no_change(cases, host=UPKEEP_HOST):
    """Each case has a command, its exit code and a part of its output."""
    for command, code, text in cases:
        before = set(run(host, HOST_STATE).stdout.splitlines())
        result = run(host, f"cd /shared; {command}", [code])
        output = result.stdout + result.stderr
        print(f"{host}$ {command}\n{output}", flush=True)
        check(text in " ".join(output.split()), f"{command} does not print: {text}")
        changed = set(run(host, HOST_STATE).stdout.splitlines()) ^ before
        check(not changed, f"{command} changed {changed}")


def check_refused_installations():
    install = f"{UPKEEP} --yes"
    run(
        UPKEEP_HOST,
        """cd /shared; etcdr keygen --dir other; cp -r keys old; rm old/drill.*
        printf '#!/bin/sh\\necho etcd Version: 3.3.0' | install -D /dev/stdin /opt/old/etcd""",
    )
    # On an etcd host, a file that could be a prune's does not hide that etcd is down.
    minimal = "repository: {url: s3://backups/etcd, credentials_file: /shared/admin.env}\nretention: {keep_last: 9}"
    (SHARED / "minimal.yaml").write_text(minimal)
    run("e3", "systemctl stop etcd")
    for host, codes in (("e3", [1]), (UPKEEP_HOST, [0, 3])):
        run(host, "etcdr config check --config /shared/minimal.yaml", codes)
    run("e3", "systemctl start etcd")
    check_no_change([(install, 21, "runs etcd"), (f"{install} --tasks audit", 21, "runs an agent")], "e1")
    check_no_change([
        (UPKEEP, 0, "keep_hourly 48"),
        (UPDATE_UPKEEP, 2, "--repository"),
        (f"{install} --heartbeat-url monitor.test", 2, "not a URL"),
        (f"{install} --cluster typo", 21, "typo"),
        (f"{install} --etcd-bin-dir /opt/old", 21, "--etcd-bin-dir"),
        (install.replace("keys keys", "keys old"), 12, "--drill-key"),
        (install.replace("keys keys", "keys other"), 12, "sign"),
        (install.replace("upkeep.env", "store.env"), 1, "delete"),
        (install.replace("upkeep.env", "prune.env"), 1, "reports/"),
        (f"{install} --heartbeat-url {MONITOR}/missing", 1, "404"),
    ])
    repair = damage_newest_snapshot()
    run("e1", f"etcdctl put /tick value; {SAVE} --warnings-ok")
    check_no_change([(install, 1, "the audit failed")])
    mc(repair)


def replace_the_upkeep_host():
    """The new host's default policy would keep only one snapshot of each hour."""
    keep_all = "sed -i 's/keep_daily: .*/keep_last: 77/' /etc/etcdr/upkeep/prune/etcdr.yaml"
    install = f"cd /shared; {UPKEEP} --tasks prune --yes"
    run(UPKEEP_HOST, f"{install}; {keep_all}")
    # The archive would keep these snapshots if they were recent.
    run("e1", "etcdctl snapshot save /shared/old.db")
    for minute in range(3):
        run(UPKEEP_HOST, f"{AS_ADMIN}; etcdr snapshot import /shared/old.db --taken-at 2024-01-01T00:0{minute}:00Z", (0, 3))
    run_task("prune")

    cluster("wipe", UPKEEP_HOST)
    for _ in range(2):
        result = run(UPKEEP_HOST, install, [3])
        output = " ".join((result.stderr + result.stdout).split())
        for text in ("20240101T000000Z", "keep_last: 77", "systemctl enable --now etcdr-prune.timer"):
            check(text in output, f"{text} is not in: {output}")
        run(UPKEEP_HOST, "! systemctl is-enabled etcdr-prune.timer")
    run(UPKEEP_HOST, f"{keep_all}; {install}")
    run_task("prune")
    run("e1", "etcdr snapshot list --wide | grep 20240101T000000Z")


def upkeep_changes():
    """Tasks with their own credentials are refused, installed, updated and removed."""
    start_services()
    for task in ("drill", "prune"):
        add_user(task, task)
    for host in ALL:
        run(host, f"cd /shared; {INSTALL}")
    await_archive()
    manifests = "mc find store/backups/etcd/default/manifests"
    before = set(mc(manifests).split())
    check_refused_installations()

    for task in TASKS:
        install = UPKEEP if task == "audit" else UPKEEP.replace("upkeep.env", f"{task}.env")
        install += f" --tasks {task} --heartbeat-url {MONITOR}/upkeep --yes"
        type_command(UPKEEP_HOST, install)
        run(UPKEEP_HOST, f"etcdr config check --config /etc/etcdr/upkeep/{task}/etcdr.yaml")
    for task in TASKS:
        as_task = f"runuser -u etcdr -g $(systemctl show -P Group etcdr-{task}) --"
        readable = run(UPKEEP_HOST, f"cd /etc/etcdr/upkeep; {as_task} grep -l . */*", None).stdout
        check({it.split("/")[0] for it in readable.split()} == {task}, f"{task} reads {readable}")
    check(before <= set(mc(manifests).split()), "the installation deleted a snapshot")

    run(UPKEEP_HOST, "sed -i 's/keep_daily: 14/keep_daily: 30 # mine/' /etc/etcdr/upkeep/prune/etcdr.yaml")
    other = "--repository s3://backups/other"
    run(UPKEEP_HOST, f"{AS_ADMIN}; etcdr init {other} --recipient /shared/keys/recipient.txt")
    check_no_change([
        (install, 0, "keep_daily 30"),
        (UPDATE_UPKEEP, 0, "Running the drill"),
        (f"{UPKEEP} --yes", 64, "--update"),
        (f"{UPDATE_UPKEEP} --cluster other", 64, "would lose"),
        (f"{UPDATE_UPKEEP} --credentials admin.env {other}", 64, "would lose"),
        (f"{UPDATE_UPKEEP} --credentials prune.env", 1, "files are back"),
        (INSTALL, 21, "upkeep uninstall"),
        ("etcdr upkeep uninstall", 0, "identity.txt"),
    ])
    run_night()

    run(UPKEEP_HOST, "systemctl set-environment ETCDR_UPKEEP_PERIOD=1s")
    run_task("drill")
    run(UPKEEP_HOST, "systemctl unset-environment ETCDR_UPKEEP_PERIOD; sleep 3")
    check(not run_task("audit"), "the heartbeat continues without drills")
    type_command(UPKEEP_HOST, "etcdr upkeep uninstall --tasks drill --yes")
    check(run_task("audit"), "a removed task stops the heartbeat")

    run(UPKEEP_HOST, "etcdr upkeep uninstall --yes; etcdr upkeep uninstall --yes")
    left = run(UPKEEP_HOST, "find /etc -path '*etcdr*' ! -type d ! -name 'etcdr.yaml*'").stdout
    check(not left, f"these files are left: {left}")
    replace_the_upkeep_host()
