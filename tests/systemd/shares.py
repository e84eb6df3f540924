"""The scenarios with a repository on a share. `make test-nfs` has the real NFS."""

import atexit
import json
import re
import signal
import subprocess
import time

from harness import (
    ALL,
    IDENTITY,
    PROJECT,
    SHARED,
    await_archive,
    await_health,
    check,
    check_cluster,
    cluster,
    diagnose,
    follow,
    power_cycle,
    retry,
    run,
    write,
)
from installation import HOST_STATE, PID, UPDATE

INSTALL = """cd /shared; etcdr agent install --recipient keys/recipient.txt \
    --signing-key keys/signing.key --yes --repository"""
IN_SANDBOX = f"nsenter --mount --target $({PID})"
UNITS = "/etc/systemd/system"


def refuse(host, command, code=1):
    """Returns the error of a command, which must change neither the host nor a repository."""
    state = f"{HOST_STATE}; find /mnt /shared/export -printf '%p %U %m\\n' || true"
    before = run(host, state).stdout
    error = " ".join(run(host, command, [code]).stderr.split())
    print(error, flush=True)
    check(run(host, state).stdout == before, f"{command} has changed something")
    return error


def await_same_view(host, path):
    began = time.monotonic()
    identify = f"sh -c 'stat -c %d:%i {path} || echo absent'"
    log = "journalctl --lines=30 --unit '*etcdr-agent.service' >&2"
    retry(host, f'test "$({identify})" = "$({IN_SANDBOX} {identify})" || ! {log}')
    print(f"TIME {time.monotonic() - began:.1f} s until the agent sees {path}", flush=True)


def await_spool(*hosts):
    """Writes a key, and waits until the agents have spooled it."""
    write("/spooled/", 1)
    revision = json.loads(run("e1", "etcdctl get / -w json").stdout)["header"]["revision"]
    for host in hosts:
        retry(host, f"grep -rq --exclude='*.json' '\"last\":{revision},' /var/lib/etcdr")


def check_replaced_file(host, path):
    """Only new contents restart the agent, even if they are written after the replacement."""
    agent = retry(host, f"systemctl is-active --quiet etcdr-agent; {PID}")
    run(host, f"sed -i '' {path}; sleep 8")
    check(run(host, PID).stdout == agent, "an equal file has restarted the agent")
    run(host, f"echo '# edited' >> {path}")
    await_same_view(host, path)


def share_is_mounted_again():
    """e1 has the strict sandbox, and e2 the plain one."""
    install, info = f"{INSTALL} /mnt/nas/etcd", "/mnt/nas/etcd/etcdr.json"
    for host in ALL:
        run(host, "mkdir /mnt/nas; echo '/shared/nas /mnt/nas none bind,noauto' >> /etc/fstab")
    run("e1", "mkdir /shared/nas; chmod 640 /etc/default/etcd; rm /etc/resolv.conf")
    refuse("e1", install, 10)

    keys = "--recipient /shared/keys/recipient.txt --signing-key /shared/keys/signing.key"
    run("e1", f"mount /mnt/nas; etcdr init --repository /mnt/nas/etcd {keys}")
    run("e1", re.search(r"`(chown -R etcdr.*?)`", refuse("e1", install))[1])
    run("e1", install)
    run("e2", f"mount /mnt/nas; {install}")

    # These are the units of an earlier version.
    run(
        "e2",
        f"""systemctl stop etcdr-agent; cd {UNITS}; rm watch-etcdr-* etcdr-agent.service.d/watch.conf
        sed -i s/=-/=/ etcdr-.service.d/repository.conf
        systemctl daemon-reload; systemctl start etcdr-agent; {UPDATE}""",
    )
    run("e1", f"{IN_SANDBOX} test -e /proc/locks; touch /etc/resolv.conf")
    await_same_view("e1", "/etc/resolv.conf")
    check_replaced_file("e1", "/etc/resolv.conf")

    hosts = ("e1", "e2")
    await_archive()
    for host in hosts:
        retry(host, "find /var/lib/etcdr -name 'checkpoint-*.json' | grep .")
    for host in hosts:
        run(host, "umount /mnt/nas")
        await_same_view(host, info)
        retry(host, "systemctl is-active etcdr-agent && ! etcdr status")
    await_spool(*hosts)
    run("e1", "cd /shared; mv nas old; cp -a old nas")
    for host in hosts:
        run(host, 'test -z "$(ls -A /mnt/nas)"; mount /mnt/nas')
        await_same_view(host, info)
    await_archive()

    # A move to a share leaves the old repository beneath the mount point.
    for host in hosts:
        run(host, "unshare --mount sh -ec 'umount /mnt/nas; cp -a /shared/old/etcd /mnt/nas'")
    run("e1", "umount /mnt/nas")
    power_cycle("e2")
    retry("e2", "systemctl is-system-running | grep -E 'running|degraded'")
    run("e2", "! systemctl show -P After multi-user.target | grep etcdr")
    for host in hosts:
        retry(host, f"systemctl is-active etcdr-agent; {IN_SANDBOX} test ! -e {info}")
    await_spool(*hosts)
    for host in hosts:
        run(host, "diff -r /shared/old /mnt/nas; mount /mnt/nas")
        await_same_view(host, info)
    await_archive()

    # A new user gets the ID that owns the repository, although another would be next.
    agent = run("e1", PID).stdout
    run("e3", f"userdel etcdr; useradd --system --uid 500 other; mount /mnt/nas; {install}")
    check(run("e1", PID).stdout == agent, "the agent has restarted without a cause")


def share_squashes_users():
    """The user etcdr has another ID on each host."""
    export, point, options = (SHARED / name for name in ("export", "nas", "options"))
    run("e1", "cd /shared; mkdir -m 755 export nas; echo root_squash > options")
    server = subprocess.Popen([PROJECT / "tests/systemd/squashing-share", export, point, options])
    atexit.register(server.wait)
    atexit.register(server.kill)
    while not point.is_mount():
        check(server.poll() is None, "the share needs /dev/fuse and python3-fusepy")
        time.sleep(0.1)
    power_cycle(*ALL)
    await_health("e1")

    repository = "/shared/nas/etcd"
    for mode in (0o777, 0o755):
        export.chmod(mode)
        error = refuse("e1", f"{INSTALL} {repository}")
        check("user ID 0" in error and "--sandbox" not in error, error)
    chown, exported, _ = re.findall(r"`(.*?)`", error)
    run("e1", f"{chown} /shared/export")
    options.write_text(exported)

    run("e1", "chmod 640 /etc/default/etcd")
    for host in ALL:
        run(host, f"usermod --uid 90{host[1]} etcdr; {INSTALL} {repository}")

    # The pause outlasts the watch's timeout. A hung share is no change, and hides no other one.
    agent = run("e2", PID).stdout
    server.send_signal(signal.SIGSTOP)
    time.sleep(10)
    run("e1", "sed -i '$a # edited' /etc/hosts")
    retry("e1", "journalctl -u watch-etcdr-agent | grep /etc/hosts")
    retry("e1", f"{IN_SANDBOX} grep edited /etc/hosts")
    await_spool("e1")
    server.send_signal(signal.SIGCONT)
    await_same_view("e1", "/etc/hosts")
    await_archive()
    check(run("e2", PID).stdout == agent, "an outage has restarted the agent")

    cluster("wipe", "e4")
    run("e4", f"etcdr upkeep install --repository {repository} --keys /shared/keys --yes")
    run("e4", "systemctl start etcdr-prune.service")
    cluster("power-off", "e4")

    cluster("wipe", "e3")
    run("e3", "echo '# template' > /etc/default/etcd")
    recover = f"{IDENTITY} etcdr recover --repository {repository} --public-key /shared/keys/signing.pub"
    follow(diagnose("e3", ["member_lost"], recover), "e3", before=f"export {IDENTITY}")
    run("e3", f"{INSTALL} {repository}")
    check_cluster(*ALL)
    run("e1", "test $(stat -c %u:%a /shared/export/etcd) = 65534:700")


SCENARIOS = (share_is_mounted_again, share_squashes_users)
