"""The scenarios of `etcdr agent install`. They type the command of the README, against MinIO."""

import json
import re
import subprocess
import time
from datetime import datetime

from harness import (
    ALL,
    DATA_DIR,
    DROP_INS,
    EVENTS_ETCDCTL,
    NOT_COVERED,
    PROJECT,
    SHARED,
    add_events_cluster,
    address,
    await_archive,
    await_health,
    check,
    check_cluster,
    cluster,
    continuous_writes,
    diagnose,
    follow,
    power_cycle,
    retry,
    run,
    timeline_ends,
    write,
)

STORE = "10.98.0.1:9000"
CONFIG = "/etc/etcdr/etcdr.yaml"
SAVE = "etcdr snapshot save --agent unix:///run/etcdr/agent.sock"
UPDATE = "cd /shared; etcdr agent install --update --yes"
PID = "systemctl show -P MainPID etcdr-agent"
SSL = "/etc/ssl/etcd/ssl"
README = (PROJECT / "README.md").read_text()
[INSTALL] = re.findall(r"^etcdr agent install (?:.*\\\n)*.*", README, re.MULTILINE)
# Lists everything that an installation could change.
HOST_STATE = """find /etc /usr/local /var/lib/etcdr /var/cache/etcdr -type f -exec md5sum {} + -o -print || true
    systemctl is-active etcdr-agent || true"""
# The running agent updates its own state and cache as it notices the other hosts' snapshots.
SETTINGS_STATE = HOST_STATE.replace(" /var/lib/etcdr /var/cache/etcdr", "")


def start_store():
    """Starts MinIO with the bucket `backups`, and writes the credentials of the example policy."""
    [binaries] = (PROJECT / ".cache/kube").glob("*.*.*/bin")
    run(
        "net",
        f"""export HOME={SHARED} MINIO_ROOT_USER=admin MINIO_ROOT_PASSWORD=admin-secret \
            MINIO_UPDATE=off MINIO_CALLHOME_ENABLE=off MINIO_BROWSER=off MC_UPDATE=off \
            MC_HOST_store=http://admin:admin-secret@{STORE} PATH={binaries}:$PATH
        minio server --address :9000 {SHARED}/store > {SHARED}/minio.log 2>&1 &
        timeout 120 mc ready store && mc mb store/backups
        mc admin user add store agent agent-secret
        mc admin policy create store agent {PROJECT}/examples/s3/agent-policy.json
        mc admin policy attach store agent --user agent""",
    )
    (SHARED / "store.env").write_text(
        "AWS_ACCESS_KEY_ID=agent\nAWS_SECRET_ACCESS_KEY=agent-secret\nAWS_REGION=us-east-1\n"
        f"AWS_ENDPOINT_URL=http://{STORE}\nAWS_EC2_METADATA_DISABLED=true\n"
    )


def install(host, flags=""):
    """Types the README's command, and returns its output."""
    began = time.monotonic()
    result = run(host, f"umask 077; cd /shared; {INSTALL} {flags}")
    output = result.stdout + result.stderr
    print(f"{output}TIME {time.monotonic() - began:.1f} s to install on {host}", flush=True)
    check("agent-secret" not in output, "the credentials are printed")
    check(len(result.stdout.splitlines()) < 24, "the result does not fit on a screen")
    return result.stdout


def check_backups_continue():
    await_archive()
    for host in ALL:
        retry(host, SAVE)
        retry(host, "etcdr status >&2")


def protect_and_recover(flags="", renew=lambda: None):
    """Installs the agents, loses two hosts, and types only what etcdr has printed."""
    start_store()
    printed = [install(host, flags) for host in ALL][-1]
    state = f"{SETTINGS_STATE}; {PID}"
    before = run("e1", state).stdout.splitlines()
    install("e1", flags)
    changed = set(run("e1", state).stdout.splitlines()) ^ set(before)
    check(not changed, f"a repeated run changed the host: {sorted(changed)}")

    steps = {it[2]: it[1] for it in re.finditer(r"(etcdr (\w+) .*--credentials store.env)", printed)}
    await_archive()
    run("e1", f"cd /shared; export ETCDR_CONFIG=/dev/null; {steps['drill']}")
    run("e1", "systemctl restart etcdr-agent")
    retry("e1", "etcdr status | grep '^last drill' | grep -v 'not recorded'")
    run("e1", "systemctl start etcdr-audit.service")
    until = json.loads(run("e1", "etcdr status -o json").stdout)["stream"]["until"]
    loss = time.time() - datetime.fromisoformat(until).timestamp()
    print(f"TIME {loss:.1f} s of potential data loss", flush=True)

    power_cycle(*ALL)
    check_backups_continue()
    renew()
    check_backups_continue()

    write("/after/", 5)
    for host in ("e2", "e3"):
        run(host, f"echo '# mine' >> {CONFIG}; {SAVE}")
    files = f"cat {CONFIG} /etc/default/etcd /etc/etcd.env {SSL}/{{ca,member-*,admin-*}}.pem"
    expected = {host: run(host, files, None).stdout for host in ("e2", "e3")}
    cluster("power-off", "e2", "e3")
    follow(diagnose("e1", ["quorum_lost"], f"etcdr recover {flags}"), "e1")
    for host in ("e2", "e3"):
        cluster("wipe", host)
        run(host, "echo '# template' > /etc/default/etcd")
        join = run(host, f"etcdr recover --join http://{address('e1')}:2379 --yes", [NOT_COVERED])
        check("--repository" in join.stderr, "a machine without settings is not told what it needs")
        [step] = diagnose(host, ["member_lost"], f"cd /shared; {steps['recover']}")["instructions"]
        [join] = step["commands"]
        last_line = run(host, f"cd /shared; {join}").stdout.splitlines()[-1]
        check("etcdr agent install" in last_line, f"recover ends with {last_line}")
        run(host, f"cd /shared; {last_line}")
        check(run(host, files, None).stdout == expected[host], f"{host} has other files")
    check_cluster(*ALL)


def install_on_debian():
    # This host has the binary, but not the package.
    run("e3", "mkdir /opt/bin; cp /usr/bin/etcdr /opt/bin; dpkg --purge etcdr; userdel etcdr || true")
    (SHARED / "environment").write_text("PATH=$PATH:/opt/bin")
    protect_and_recover()


def issue_certificate(name, host):
    script = f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 \
        -subj /CN={name} -keyout {name}-key.pem -out {name}.pem"""
    if host:
        script += f""" -CA ca.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE \
            -addext subjectAltName=IP:{address(host)},IP:127.0.0.1"""
    subprocess.run(["sh", "-ec", script], cwd=SHARED, check=True, capture_output=True)


def install_on_kubespray():
    """The unit has mutual TLS and files that only root can read, and etcd-events is beside it."""
    issue_certificate("ca", None)
    issue_certificate("operator", "e1")
    unit = """[Service]
Type=notify
User=root
EnvironmentFile=-/etc/etcd.env
ExecStart=/usr/bin/etcd
Restart=always
[Install]
WantedBy=multi-user.target"""
    for host in ALL:
        for name in ("member", "admin"):
            issue_certificate(f"{name}-{host}", host)
        client, peer = f"https://{address(host)}:2379", f"https://{address(host)}:2380"
        tls = f"""TRUSTED_CA_FILE={SSL}/ca.pem CERT_FILE={SSL}/member-{host}.pem
            KEY_FILE={SSL}/member-{host}-key.pem CLIENT_CERT_AUTH=true""".split()
        settings = f"""ETCD_NAME={host} ETCD_DATA_DIR={DATA_DIR}
            ETCD_INITIAL_CLUSTER={",".join(f"{it}=https://{address(it)}:2380" for it in ALL)}
            ETCD_LISTEN_CLIENT_URLS={client},https://127.0.0.1:2379 ETCD_ADVERTISE_CLIENT_URLS={client}
            ETCD_LISTEN_PEER_URLS={peer} ETCD_INITIAL_ADVERTISE_PEER_URLS={peer}
            ETCDCTL_CERT={SSL}/admin-{host}.pem ETCDCTL_KEY={SSL}/admin-{host}-key.pem""".split()
        settings += [prefix + it for prefix in ("ETCD_", "ETCD_PEER_") for it in tls]
        run(
            host,
            f"""systemctl stop etcd; rm -r {DATA_DIR}; echo '# template' > /etc/default/etcd
            echo '{unit}' > /etc/systemd/system/etcd.service; systemctl reenable etcd
            printf '%s\\n' {" ".join(settings)} | install -m 640 /dev/stdin /etc/etcd.env
            install -d -m 700 {SSL}; install -m 600 /shared/ca*.pem /shared/*-{host}*.pem {SSL}""",
        )
    flags = "--cacert /shared/ca.pem --cert /shared/operator.pem --key /shared/operator-key.pem"
    (SHARED / "etcdctl-flags").write_text(f"--endpoints https://127.0.0.1:2379 {flags}")
    power_cycle(*ALL)
    await_health("e1")
    write("/before/", 5)
    add_events_cluster()

    def renew():
        agent = "nsenter --mount --target $(systemctl show -P MainPID etcdr-agent)"
        for private in ("/etc/shadow", "/etc/etcd-events.env", f"{SSL}/ca-key.pem", f"{DATA_DIR}/member"):
            run("e1", f"test -s {private}; ! {agent} test -s {private}")
        for host in ALL:
            issue_certificate(f"admin-{host}", host)
            run(host, f"install -m 600 /shared/admin-{host}*.pem {SSL}; systemctl restart etcd")
            run(host, f"{agent} cat {SSL}/admin-{host}.pem | cmp - /shared/admin-{host}.pem")
        run("e1", "! journalctl -u etcdr-agent | grep access.conf")
        run("e1", "systemctl restart etcd-events")
        retry("e1", f"{EVENTS_ETCDCTL} endpoint health")

    protect_and_recover("--unit etcd", renew)


def install_with_a_local_repository():
    """The agent is confined, and runs are killed before and after they write the configuration."""
    flags = "--repository '/shared/100% local' --recipient keys/recipient.txt --unsigned --prune"
    command = f"cd /shared; etcdr agent install {flags}"
    before = run("e1", f"chmod 640 /etc/default/etcd; {HOST_STATE}").stdout
    run("e1", f"{command}; test ! -e '100% local'")
    check(run("e1", HOST_STATE).stdout == before, "a run without --yes changed the host")

    for verb in ("start", "enable"):
        script = f'#!/bin/sh\n[ $1 = {verb} ] || exec /usr/bin/systemctl "$@"; kill -9 $PPID'
        run("e1", f"echo '{script}' | install -D /dev/stdin /opt/bin/systemctl")
        run("e1", f"PATH=/opt/bin:$PATH; {command} --yes", [-9, 137])
    run("e1", "test -e /etc/etcdr/prune.yaml; ! systemctl is-active etcdr-agent")
    run("e1", f"{command} --yes")
    run("e1", "systemctl start etcdr-prune.service etcdr-audit.service")

    # The hosts give the user etcdr the same ID, as they must for a shared directory.
    for host in ("e2", "e3"):
        run(host, f"{command.removesuffix(' --prune')} --yes")

    # An empty directory stands for the mount point of a share that is not mounted.
    run("e1", "cd /shared; mv '100% local' share; mkdir '100% local'")
    refused = run("e1", f"{command} --yes", [10]).stderr
    check("Mount its disk" in refused, refused)
    run("e1", "cd /shared; rmdir '100% local'; mv share '100% local'")


def install_refusals():
    start_store()
    other = "etcd --data-dir /tmp/other --listen-peer-urls http://127.0.0.1:3380"
    other += " --listen-client-urls http://127.0.0.1:3379 --advertise-client-urls http://127.0.0.1:3379"
    run("e2", f"systemd-run --unit other {other}")
    etcdctl = "command etcdctl --endpoints 127.0.0.1:3379"
    retry("e2", f"{etcdctl} endpoint health")
    # That cluster needs a login, and only root can read the password.
    run("e2", f"{etcdctl} user add root:root-secret; {etcdctl} auth enable")
    run("e2", "echo root-secret | install -m 600 /dev/stdin /etc/etcd-password")
    flags = "--cluster other --endpoint http://127.0.0.1:3379"
    result = run("e2", f"cd /shared; {INSTALL} {flags}", None)
    check(result.returncode != 0 and "--password-file" in result.stderr, "no login is asked for")
    install("e2", f"{flags} --user root --password-file /etc/etcd-password")
    run("e1", "sed s/-secret/-wrong/ /shared/store.env > /shared/wrong.env")
    run("e1", "sed s/=agent/=admin/ /shared/store.env > /shared/admin.env")
    config, missing_bucket = "/etc/etcdr/etcdr.yaml", INSTALL.replace("//backups", "//missing")
    # The set-up, the command, its exit code and a part of its error, and the clean-up.
    cases = [
        ("", INSTALL.replace("store.env", "wrong.env"), 1, "invalid credentials", ""),
        ("", missing_bucket, 1, "access to this bucket", ""),
        ("", missing_bucket.replace("store.env", "admin.env"), 10, "does not exist", ""),
        ("systemctl stop etcd", INSTALL, 1, "etcd is running", "systemctl start etcd"),
        ("", f"{INSTALL} --cluster other", NOT_COVERED, "another etcd cluster", ""),
        ("", INSTALL.replace("recipient.txt", "identity.txt"), 2, "secret key", ""),
        ("", f"runuser -u nobody -- {INSTALL}", NOT_COVERED, "root", ""),
        (f"echo 'cluster: mine' >> {config}", INSTALL, 64, "cluster: mine", f"sed -i '$d' {config}"),
        ("mv /run/systemd/system /run/a", INSTALL, NOT_COVERED, "systemd", "mv /run/a /run/systemd/system"),
    ]
    for set_up, command, code, reason, clean_up in cases:
        before = run("e1", f"{set_up}\n{HOST_STATE}").stdout
        result = run("e1", f"cd /shared; {command}", None)
        print(result.returncode, result.stderr, flush=True)
        check(result.returncode == code and reason in result.stderr, f"not {code} with: {reason}")
        check(run("e1", HOST_STATE).stdout == before, f"{command} changed the host")
        run("e1", clean_up)

    run("e2", "systemctl stop other etcdr-agent; rm -r /etc/etcdr/etcdr.yaml /var/lib/etcdr")
    for host in ALL:
        install(host)


def faults_of_a_manual_set_up():
    """The agent's default port belongs to a stopped etcd, and it cannot read etcd's settings."""
    add_events_cluster()
    config = "/etc/etcdr/etcdr.yaml"
    check_config = f"runuser -u etcdr -- etcdr config check --config {config}"
    run(
        "e1",
        f"""systemctl stop etcd-events; chmod 640 /etc/default/etcd; chown -R etcdr /shared/backups
        cp /shared/etcdr.yaml {config}; mkdir /etc/systemd/system/etcdr-.service.d
        printf '[Service]\\nReadWritePaths=/shared/backups' > /etc/systemd/system/etcdr-.service.d/a.conf
        systemctl daemon-reload; systemctl start etcdr-agent etcd-events""",
    )
    retry("e1", f"{EVENTS_ETCDCTL} endpoint health")
    run("e1", "journalctl -u etcdr-agent | grep 'without HTTP'")
    for command in (check_config, "etcdr status"):
        retry("e1", f"{command} 2>&1 | grep /etc/default/etcd")
        run("e1", command, [3])

    run("e1", f"chmod 644 /etc/default/etcd; {check_config}")
    run("e1", f"echo; echo '\nagent: {{http: \"127.0.0.1:2383\"}}' >> {config}")
    result = run("e1", check_config, [3])
    check("etcd-events" in result.stdout + result.stderr, "the conflict is not reported")
    run("e1", "systemctl stop etcdr-agent; rm -r /var/lib/etcdr")


def install_on_unusual_hosts():
    """e1 has a read-only /usr, e2 has /usr/local as a link, and e3 is behind a proxy."""
    start_store()
    (SHARED / "environment").write_text("PATH=$PATH:/root/bin")
    for host in ALL:
        run(host, "install -D /usr/bin/etcdr /root/bin/etcdr; dpkg --purge etcdr; chmod 640 /etc/default/etcd")
    run("e1", "mount --bind /usr /usr; mount -o remount,bind,ro /usr")
    run("e2", "cp -a /usr/local /var/usrlocal; rm -r /usr/local; ln -s ../var/usrlocal /usr/local")
    run("e1", "sed -i s/10.98.0.1:/store.test:/ /shared/store.env")
    run("net", "ip address add 10.98.0.2/24 dev bridge0")
    for host in ("e1", "e2"):
        run(host, "echo '10.98.0.2 store.test' >> /etc/hosts")
        install(host)
    # MinIO accepts the absolute URLs that a proxy receives, so it is the proxy too.
    run("e3", f"cd /shared; HTTP_PROXY=http://{STORE} {INSTALL}")
    run("e3", f"{UPDATE}; systemctl start etcdr-audit.service")

    # sed deletes the old file, and an editor renames it.
    run("net", "ip address delete 10.98.0.2/24 dev bridge0")
    for host, flag in (("e1", "-i"), ("e2", "-i.bak")):
        run(host, f"sed {flag} 's/^10.98.0.2 /10.98.0.1 /' /etc/hosts")
    for host in ("e1", "e2"):
        retry(host, f"nsenter --mount --target $({PID}) cat /etc/hosts | cmp - /etc/hosts")
        run(host, f"nsenter --mount --target $({PID}) test ! -e /etc/shadow")
    check_backups_continue()

    run("e1", f"mkdir -p {DROP_INS}; printf '[Service]\\nTimeoutStartSec=0' > {DROP_INS}/timeout.conf")
    run("e3", "echo '10.98.0.1 store.test' >> /etc/hosts")
    cluster("power-off", *ALL)
    cluster("power-on", "e1")
    retry("e1", "systemctl is-active etcdr-agent && systemctl is-active etcd | grep activating")
    cluster("power-on", "e2", "e3")


def update_and_uninstall():
    start_store()
    add_events_cluster()
    (SHARED / "environment").write_text("PATH=/root/bin:$PATH")
    run("e1", "install -D /usr/bin/etcdr /root/bin/etcdr; dpkg --purge etcdr; chmod 640 /etc/default/etcd")
    install("e1", "--unit etcd")
    run("e1", f"sed -i 's/^agent:/&\\n  grace: 20s # mine/' {CONFIG}")
    run("e1", "sed s/-secret/-wrong/ /shared/store.env > /shared/wrong.env")
    run("e1", "sed s/=agent/=admin/ /shared/store.env > /shared/admin.env")
    other = "--repository s3://backups/other"
    run("e1", f"cd /shared; set -a; . admin.env; etcdr init --config /dev/null {other} --no-encryption", (0, 3))

    heartbeat = f"--heartbeat-url http://{STORE}/minio/health/live"
    drop_in = "/etc/systemd/system/etcdr-agent.service.d/test.conf"
    # A directive of the unit, the command, its exit code and a part of its error.
    cases = [
        ("", INSTALL, 0, ""),
        ("", UPDATE, 0, ""),
        ("", f"{INSTALL} {heartbeat}", 64, "--update"),
        ("", f"{INSTALL} --unit etcd-events --cluster events", 64, "would lose"),
        ("", f"{UPDATE} --unit etcd-events", 64, "would lose"),
        ("", f"{UPDATE} --credentials admin.env {other}", 64, "another repository"),
        ("", f"{UPDATE} --credentials admin.env --repository s3://backups/new", 64, "no repository"),
        ("", f"{UPDATE} --credentials wrong.env", 1, "invalid credentials"),
        ("", f"etcdr keygen --dir new; {UPDATE} --signing-key new/signing.key", 1, "signing"),
        ("", f"{UPDATE} --public-key new/signing.pub", 12, "this host signs"),
        ("", f"{UPDATE} --heartbeat-url http://{STORE}/missing", 1, "heartbeat"),
        ("BindPaths=/missing", f"{UPDATE} {heartbeat}", 1, "/missing"),
        ("InaccessiblePaths=/etc/etcdr/keys", f"{UPDATE} {heartbeat}", 1, "/etc/etcdr/keys"),
        ("", "etcdr agent uninstall", 0, ""),
        ("ExecStartPre=test ! -e /etc/etcdr/heartbeat-url", f"{UPDATE} {heartbeat}", 1, "files are back"),
    ]
    for directive, command, code, reason in cases:
        state = SETTINGS_STATE if "ExecStartPre" in directive else f"{SETTINGS_STATE}; {PID}"
        before = run("e1", f"printf '[Service]\\n{directive}' > {drop_in}; {state}").stdout
        result = run("e1", f"cd /shared; {command}", [code])
        print(result.stderr, flush=True)
        check(reason in result.stderr, f"{command} does not report: {reason}")
        changed = set(run("e1", state).stdout.splitlines()) ^ set(before.splitlines())
        check(not changed, f"{command} changed {changed}")
    run("e1", f"rm {drop_in}")

    # The preparation, the flags, and whether the agent restarts.
    run("net", "ip address add 10.98.0.2/24 dev bridge0")
    for preparation, flags, restarts in [
        ("sed s/10.98.0.1:/10.98.0.2:/ store.env > moved.env", "--credentials moved.env", False),
        ("echo >> /root/bin/etcdr", "", True),
        (":", heartbeat, True),
        (":", "--sandbox weak", True),
        (":", "", False),
    ]:
        before = run("e1", f"cd /shared; {preparation}; {PID}").stdout
        print(run("e1", f"{UPDATE} {flags}").stdout, flush=True)
        check((run("e1", PID).stdout != before) == restarts, f"{flags}: restart is not {restarts}")
        await_archive()
    run("e1", f"cmp /root/bin/etcdr /proc/$({PID})/exe; grep '# mine' {CONFIG}")
    run("e1", "test $(realpath /var/lib/etcdr/repositories/* | sort -u | wc -l) = 1")
    check(len(timeline_ends()) == 1, "an update started a timeline")

    etcd = run("e1", "systemctl show -P MainPID etcd").stdout
    print(run("e1", "etcdr agent uninstall --yes; etcdr agent uninstall --yes").stdout)
    left = run("e1", "find /etc -path '*etcdr*' ! -type d; ! pgrep -x etcdr").stdout.split()
    check(left == [f"{CONFIG}.previous"], f"these files are left: {left}")
    check(run("e1", "systemctl show -P MainPID etcd").stdout == etcd, "etcd was restarted")
    run("e1", f"cd /shared; {INSTALL.replace('--yes', '--unit etcd')} 2>&1 | grep {CONFIG}.previous")
    for host in ALL:
        install(host, "--unit etcd")
        run(host, "systemctl disable --now etcd-events; rm /etc/systemd/system/etcd-events.service")


def install_on_a_rehearsal():
    """A fourth host runs a restored copy, while production keeps serving."""
    start_store()
    for host in ALL:
        install(host)
    cluster("wipe", "e4")
    peer, client = f"http://{address('e4')}:2380", f"http://{address('e4')}:2379"
    settings = f"""ETCD_LISTEN_PEER_URLS={peer}
ETCD_LISTEN_CLIENT_URLS={client},http://127.0.0.1:2379
ETCD_INITIAL_ADVERTISE_PEER_URLS={peer}
ETCD_ADVERTISE_CLIENT_URLS={client}
ETCD_INITIAL_CLUSTER=e4={peer}"""
    flags = " ".join(re.findall(r"--(?:repository|cluster) \S+", INSTALL))
    reader = "cd /shared; set -a; . ./store.env; ETCDR_IDENTITY=keys/identity.txt"
    run(
        "e4",
        f"""echo '{settings}' > /etc/default/etcd; {reader}
        etcdr restore now {flags} --data-dir {DATA_DIR} --name e4 --initial-cluster e4={peer}
        chown -R etcd: {DATA_DIR}; systemctl start etcd""",
    )

    with continuous_writes():
        await_archive()
        run("e4", f"cd /shared; {INSTALL}", (NOT_COVERED,))
        run("e4", "! systemctl is-active etcdr-agent")
        recover = f"{reader}; etcdr recover {flags} --restore --to now --yes"
        report = json.loads(run("e4", f"{recover} -o json", (3,)).stdout)
        check("--take-over" in json.dumps(report["instructions"]), f"no choice: {report}")
        run("e4", f"cd /shared; {INSTALL} --take-over", (3,))
        retry("e1", "! etcdr status")
        diagnose("e1", ["healthy"])

    copy = json.loads(run("e4", "etcdr status -o json", None).stdout)["cluster_id"]
    cluster("power-off", "e4")
    run("e1", f"{SAVE} --warnings-ok")
    run(
        "e1",
        f"""{reader}; ETCDR_CONFIG=/dev/null AWS_ACCESS_KEY_ID=admin AWS_SECRET_ACCESS_KEY=admin-secret
        etcdr snapshot delete {flags} --etcd-cluster {copy} --signing-key keys/signing.key --force --yes""",
    )
    for host in ALL:
        audit = run(host, "etcdr audit --no-report", (0, 3))
        for accept in set(re.findall(r"`(etcdr repository accept .*?)`", audit.stdout + audit.stderr)):
            run(host, accept)


FROM_SCRATCH = (
    install_on_debian,
    install_on_kubespray,
    install_with_a_local_repository,
    install_refusals,
    install_on_a_rehearsal,
    install_on_unusual_hosts,
    update_and_uninstall,
)
