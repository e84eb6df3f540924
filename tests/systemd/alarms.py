"""Stops each part of the recommended set-up in turn, and watches the heartbeats and the status.

The agents and the timers run by themselves. Only their periods are shortened.
"""

import json
import time

from harness import (
    ALL,
    SHARED,
    acknowledged,
    await_health,
    check,
    cluster,
    power_cycle,
    retry,
    run,
)
from installation import CONFIG
from year import (
    TASKS,
    UPDATE_UPKEEP,
    UPKEEP_HOST,
    count_heartbeats,
    mc,
    set_up,
    start_services,
)

HEARTBEATS = {"agent", "upkeep"}
# The monitor raises its alarm after this many seconds without a call.
PATIENCE = 30
# The maximum age of the backups, and the time for which a task's success counts.
MAX_AGE = 50
# The time within which an alarm must start, or end.
MAX_SECONDS = 120


def shorten_periods():
    edits = rf"""s/^agent:/maintenance: {{every: 2s}}\nschedules: [{{name: often, cron: "@every 10s"}}]\n&\n  takeover: 3s/
        s/^repository:/&\n  retry_for: 3s/; s/^drills:/&\n  target_age: {MAX_AGE}s/"""
    for host in ALL:
        run(host, f"cp {CONFIG} /root/saved; sed -i '{edits}' {CONFIG}; systemctl restart etcdr-agent")
    run(UPKEEP_HOST, f"{UPDATE_UPKEEP} --max-age {MAX_AGE}s | grep {MAX_AGE}s")
    for index, task in enumerate(TASKS):
        run(
            UPKEEP_HOST,
            f"""cd /etc/systemd/system; mkdir -p etcdr-{task}.timer.d
            printf '%s\\n' [Timer] OnCalendar=*:*:{index * 5}/15 RandomizedDelaySec=0 AccuracySec=1 \
                > etcdr-{task}.timer.d/test.conf
            printf '%s\\n' [Service] Environment=ETCDR_UPKEEP_PERIOD={MAX_AGE // 2}s > etcdr-{task}.service.d/test.conf
            systemctl daemon-reload; systemctl restart etcdr-{task}.timer""",
        )


def watch(seconds, silent_at_first=()):
    """Yields the heartbeats whose alarm is on, once a second."""
    began = time.monotonic()
    counts = {name: count_heartbeats(name) for name in HEARTBEATS}
    due = {name: began + (0 if name in silent_at_first else PATIENCE) for name in HEARTBEATS}
    while (now := time.monotonic()) < began + seconds:
        for name in HEARTBEATS:
            if (count := count_heartbeats(name)) > counts[name]:
                counts[name], due[name] = count, now + PATIENCE
        yield {name for name in HEARTBEATS if now >= due[name]}
        time.sleep(1)


def refuse_changes(user):
    """Returns the scripts for `mc` that deny and allow the upload of changes."""
    rule = {"Effect": "Deny", "Action": ["s3:PutObject"], "Resource": "arn:aws:s3:::backups/etcd/*/deltas/*"}
    (SHARED / "deny.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": [rule]}))
    mc(f"mc admin policy create store deny {SHARED}/deny.json")
    return [f"mc admin policy {verb} store deny --user {user}" for verb in ("attach", "detach")]


def list_faults():
    """Returns the part, its hosts, the scripts that stop and repair it, the alarms, and the cause."""

    def stop(unit):
        return [f"systemctl {verb} {unit}" for verb in ("stop", "start")]

    block = [f"ip rule {verb} prohibit to 10.98.0.1 dport 9000" for verb in ("add", "delete")]
    disable = [f"mc admin user {verb} store agent" for verb in ("disable", "enable")]
    return [
        ("all agents", ALL, stop("etcdr-agent"), HEARTBEATS, "agent is"),
        ("the archive", ["store"], refuse_changes("agent"), {"agent"}, "AccessDenied"),
        ("the storage", [*ALL, UPKEEP_HOST], block, HEARTBEATS, "backend is unreachable"),
        ("the credentials", ["store"], disable, HEARTBEATS, "credentials"),
        *((f"the {it}", [UPKEEP_HOST], stop(f"etcdr-{it}.timer"), {"upkeep"}, f"its {it} succeeds") for it in TASKS),
        ("the upkeep host", ["power"], ["power-off", "power-on"], {"upkeep"}, "no drill"),
    ]


def apply(hosts, script):
    for host in hosts:
        if host == "store":
            mc(script)
        elif host == "power":
            cluster(script, UPKEEP_HOST)
        else:
            run(host, script)


def check_no_false_alarm():
    check(not any(watch(MAX_AGE + PATIENCE + 10)), "an idle cluster raises an alarm")
    for host in ("e2", UPKEEP_HOST):
        states = watch(PATIENCE + 10)
        next(states)
        power_cycle(host)
        check(not any(states), f"a reboot of {host} raises an alarm")
    await_health("e2")


def alarms():
    start_services()
    set_up()
    shorten_periods()
    check_no_false_alarm()

    for part, hosts, (stop, repair), expected, cause in list_faults():
        apply(hosts, stop)
        began = time.monotonic()
        run("e1", "etcdctl put /tick value")
        acknowledged["/tick"] = "value"
        check(expected in watch(MAX_SECONDS), f"without {part}, the alarms are not {expected}")
        print(f"TIME {time.monotonic() - began:.0f} s to the alarm for {part}", flush=True)
        status_host = UPKEEP_HOST if hosts == [UPKEEP_HOST] else "e1"
        names_cause = f"etcdr status 2>&1 | tee /dev/stderr | tr -s '\\n ' ' ' | grep -i '{cause}'"
        print(retry(status_host, names_cause), flush=True)

        apply(hosts, repair)
        check(set() in watch(MAX_SECONDS, expected), f"the alarm for {part} does not end")
        retry(status_host, f"! {names_cause}" if status_host == UPKEEP_HOST else "etcdr status >&2")

    run(UPKEEP_HOST, "etcdr upkeep uninstall --yes")
    for host in ALL:
        run(host, f"cp /root/saved {CONFIG}; systemctl restart etcdr-agent")
