"""The scenarios in which members come back on other machines, or at other addresses."""

import json
import re
import subprocess

from harness import (
    ALL,
    DATA_DIR,
    NOT_COVERED,
    SHARED,
    address,
    await_archive,
    check,
    check_cluster,
    cluster,
    continuous_writes,
    diagnose,
    follow,
    power_cycle,
    retry,
    run,
    save,
    write,
)
from installation import install, start_store


def assign_address(host, decade):
    cluster("power-off", host)
    (SHARED / f"{host}.address").write_text(f"10.98.0.{decade}{host[1]}")


def boot_another_machine(host):
    """Boots a machine with another name and address, and only the package's settings."""
    assign_address(host, 2)
    cluster("wipe", host)
    run(host, f"echo '# template' > /etc/default/etcd; echo new-{host} > /etc/hostname")
    power_cycle(host)


def renumber(hosts, decade):
    for host in hosts:
        assign_address(host, decade)
    cluster("power-on", *hosts)


def edit_settings_as_told(host):
    """Runs the printed edit of the settings, and returns the diagnosis that is to follow."""
    edit, again = diagnose(host, ["address_changed"])["instructions"][-1]["commands"]
    run(host, edit)
    return again


def three_other_machines():
    start_store()
    printed = [install(host) for host in ALL][-1]
    command = re.search(r"etcdr recover .*--credentials store.env", printed)[0]
    write("/after/", 5)
    await_archive()
    cluster("power-off", *ALL)

    for host in ALL:
        boot_another_machine(host)
        retry(host, f"cd /shared; {command} | grep -e --yes")
        report = diagnose(host, ["no_saved_files"], f"cd /shared; {command}")
        [move] = [line for step in report["instructions"] for line in step["commands"]]
        check(f"--move-from {host}" in move, f"{host} is told to run {move}")
        last_line = run(host, f"cd /shared; {move}", (0, 3)).stdout.splitlines()[-1]
        check("etcdr agent install" in last_line, f"recover ends with {last_line}")
        run(host, f"cd /shared; {last_line}")
    power_cycle(*ALL)
    check_cluster(*ALL)


def one_other_machine():
    """A member that runs cannot be taken over. A lost one can, while the others keep serving."""
    save(*ALL)
    cluster("wipe", "e4")
    give_up = " ".join(f"--give-up {host}" for host in ALL)
    for flags in (f"--restore {give_up}", f"--join http://{address('e1')}:2379 --give-up e3"):
        run("e4", f"etcdr recover --move-from e3 {flags} --yes", [NOT_COVERED])
        run("e4", f"test ! -e {DATA_DIR} && ! grep -r 10.98 /etc/default")
    # Now only the leader shows that e3 is alive.
    run("e3", "etcdctl move-leader $(etcdctl member list | grep ' e1,' | cut -d, -f1) || true")
    run("e4", f"ip route add unreachable {address('e3')}")
    refusal = run("e4", f"etcdr recover --move-from e3 {flags} --yes", [1]).stderr
    check("is running" in refusal, "a member that the leader hears from is given up")
    check_cluster(*ALL)
    cluster("power-off", "e4")

    boot_another_machine("e3")
    with continuous_writes():
        follow(diagnose("e3", ["no_saved_files"]), "e3")
    check_cluster(*ALL)


def rehearsal():
    """A spare machine restores a copy beside production, twice, and leaves no trace."""
    write("/before/", 5)
    save(*ALL)
    list_repository = "etcdr snapshot list -o json"
    stored = run("e1", list_repository).stdout
    run("e1", "etcdr recover --rehearsal --restore --yes", [NOT_COVERED])

    cluster("wipe", "e4")
    for _ in range(2):
        steps = diagnose("e4", ["no_saved_files", "member_lost"])["instructions"]
        [offer] = steps[-1]["commands"]
        [step] = diagnose("e4", ["quorum_lost"], offer)["instructions"]
        report = json.loads(run("e4", f"{step['commands'][0]} -o json").stdout)
        [look] = [line for step in report["instructions"] for line in step["commands"]]
        check("/before/" in run("e4", f"command {look}").stdout, "the copy lacks the keys")

        power_cycle("e4")
        retry("e4", f"command {look} | grep /before/")
        run("e4", f"etcdr recover --join http://{address('e1')}:2379 --restore --yes", (3, 21))
        follow_on_spare = diagnose("e4", ["rehearsal"])["instructions"][0]["commands"][0]
        run("e4", f"{follow_on_spare}; ! pgrep -x etcd && test ! -e {DATA_DIR}/member")
    cluster("power-off", "e4")
    check(run("e1", list_repository).stdout == stored, "the rehearsal has stored a snapshot")
    check_cluster(*ALL)


def renumbered():
    """The operator names the peers' addresses. The second time, the settings have them."""
    save(*ALL)
    write("/after/", 5)
    renumber(ALL, 2)
    again = {host: edit_settings_as_told(host) for host in ALL}["e1"]
    [question] = diagnose("e1", ["quorum_lost"], again)["instructions"][0]["commands"]
    answer = re.sub(r"(e\d)=IP", lambda it: f"{it[1]}={address(it[1])}", question)
    follow(diagnose("e1", ["quorum_lost"], answer), *ALL)
    check_cluster(*ALL)

    write("/later/", 5)
    for host in ALL:
        run(host, "sed -i 's/10.98.0.[12]/10.98.0.3/g' /etc/default/etcd")
    renumber(ALL, 3)
    follow(diagnose("e1", ["address_changed"]), *ALL)
    power_cycle(*ALL)
    check_cluster(*ALL)


def move_with_new_certificate():
    """One member keeps its data and its ID, once its certificate has the new address."""
    save(*ALL)
    list_ids = "etcdctl member list | cut -d, -f1"
    ids = run("e1", list_ids).stdout
    renumber(["e3"], 2)
    again = edit_settings_as_told("e3")
    refusal = run("e3", f"{again} --yes", [NOT_COVERED]).stderr
    check("/etc/etcd/member.crt" in refusal, "the certificate is not named")

    script = f"""openssl req -x509 -key e3.key -days 365 -subj /CN=e3 -out e3.crt \
        -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
        -addext subjectAltName=IP:{address("e3")},IP:127.0.0.1"""
    subprocess.run(["sh", "-ec", script], cwd=SHARED, check=True, capture_output=True)
    run("e3", "install -o etcd /shared/e3.crt /etc/etcd/member.crt")
    with continuous_writes():
        follow(diagnose("e3", ["address_changed"]), "e3")
    check_cluster(*ALL)
    check(run("e1", list_ids).stdout == ids, "the member was replaced")
