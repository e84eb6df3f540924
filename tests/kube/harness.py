"""Drives the hosts of `cluster` for `scenarios`: power, disks, API servers, etcd and etcdr.

It runs outside the hosts, so that it survives their power failures, but in their network.
"""

import collections
import contextlib
import functools
import http.client
import json
import os
import queue
import re
import signal
import socket
import ssl
import subprocess
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
STATE = HERE.parent.parent / ".cache/kube/cluster"
OPERATOR = STATE / "operator"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"

SUCCESS = (0, 3)
STEP_LINE = re.compile(r"\s*\d+\.\d s  (.+)")
COMMAND_TIMEOUT = 600
MAX_KILLS = 30

_started = time.monotonic()
_print_lock = threading.Lock()


class Failure(Exception):
    """A check failed."""


class Skip(Exception):
    """This machine cannot run the scenario."""


def report_skip(reason):
    """Records a skip for the test runner, like `incapable` in ../hosts.sh."""
    log(f"NOT TESTED: {reason}")
    if path := os.environ.get("ETCDR_TEST_SKIP_LOG"):
        with Path(path).open("a") as file:
            print(f"tests/kube: {reason}", file=file)


def check(condition, message):
    if not condition:
        raise Failure(message)


def log(text):
    with _print_lock:
        print(f"{time.monotonic() - _started:7.1f} s  {text}", flush=True)


def until(what, probe, timeout=180):
    """Polls until `probe` returns a true value without failing, and returns that value."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if result := probe():
                return result
            cause = ""
        except (Failure, OSError, http.client.HTTPException) as error:
            cause = f": {error}"
        check(time.monotonic() < deadline, f"not within {timeout} s: {what}{cause}")
        time.sleep(1)


def run(*command, exit_codes=(0,)):
    """Runs a command and returns its stdout."""
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT
    )
    check(
        done.returncode in exit_codes,
        f"{command[1:]} exited with {done.returncode}, not one of {exit_codes}:\n"
        f"{done.stdout}{done.stderr}",
    )
    return done.stdout


def wording(name, *values):
    """Returns a phrase from tests/wording.txt."""
    return run(HERE / "wording", name, *values).removesuffix("\n")


def cluster(*arguments):
    return run(HERE / "cluster", *map(str, arguments))


def power_off(*hosts):
    cluster("power-off", *hosts)
    log(f"powered off: {' '.join(map(str, hosts))}")


def power_on(*hosts):
    """Boots hosts and waits until their kubelets have started the static pods."""
    cluster("power-on", *hosts)
    for host in hosts:
        until(f"static pods on {host}", host.has_started_static_pods)
    log(f"powered on: {' '.join(map(str, hosts))}")


def wipe(*hosts):
    cluster("wipe", *hosts)
    log(f"replaced by empty machines: {' '.join(map(str, hosts))}")


class Host:
    def __init__(self, name):
        self.name = name

    @property
    def address(self):
        file = OPERATOR / f"{self.name}.address"
        return file.read_text() if file.exists() else f"10.99.0.1{self.name[-1]}"

    def __str__(self):
        return self.name

    # Commands

    def command_line(self, command):
        script = f"cd /run/home && {command}"
        return [HERE / "cluster", "in", self.name, "bash", "-c", script]

    def run(self, command, exit_codes=(0,)):
        return run(*self.command_line(command), exit_codes=exit_codes)

    def etcdr(self, arguments, exit_codes=SUCCESS):
        return json.loads(self.run(f"etcdr {arguments} -o json", exit_codes))

    def is_on(self):
        return (STATE / self.name / "ready").exists()

    def has_started_static_pods(self):
        # etcd and the API server may be crashing, so their logs are the evidence.
        boot = (STATE / self.name / "pid").stat().st_mtime
        logs = self.path("/var/log/pods")
        return all(
            any(file.stat().st_mtime > boot for file in logs.glob(f"*/{container}/*.log"))
            for container in ("etcd", "kube-apiserver")
        )

    # The disk, which is also accessible while the host is off

    def path(self, path):
        is_plain = path.startswith(("/var/lib/", "/opt/"))
        return STATE / self.name / ("disk/plain" if is_plain else "disk") / path[1:]

    @property
    def etcd_manifest(self):
        return self.path("/etc/kubernetes/manifests/etcd.yaml")

    @property
    def data_dir(self):
        (path,) = re.findall(r"\bpath: (/var/lib/etcd\S*)", self.etcd_manifest.read_text())
        return self.path(path)

    @property
    def member_name(self):
        return re.search(r"--name=(\S+)", self.etcd_manifest.read_text())[1]

    def set_flag(self, program, flag, value):
        """Sets a flag in a static pod manifest."""
        file = self.etcd_manifest.with_name(f"{program}.yaml")
        text = re.sub(rf"(?m)^ *- --{flag}=.*\n", "", file.read_text())
        text, count = re.subn(rf"(?m)^( *- ){program}\n", rf"\g<0>\g<1>--{flag}={value}\n", text)
        check(count == 1, f"{file} has {count} commands")
        file.write_text(text)

    def manifests(self):
        files = self.etcd_manifest.parent.glob("*.yaml")
        return {file.name: file.read_text() for file in files}

    def corrupt_database(self):
        """Overwrites everything except bbolt's two meta pages, so that the file still opens."""
        meta_bytes = 2 * 4096
        with open(self.data_dir / "member/snap/db", "r+b") as database:
            size = database.seek(0, os.SEEK_END)
            database.seek(meta_bytes)
            database.write(b"\xa5" * (size - meta_bytes))
        log(f"corrupted the database of {self}")

    # The API server and etcd

    def _request(self, port, tls, method, path, body, timeout):
        connection = http.client.HTTPSConnection(self.address, port, timeout=timeout, context=tls)
        with contextlib.closing(connection):
            text = None if body is None else json.dumps(body)
            connection.request(method, path, text, {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
        check(response.status < 300, f"{method} {path} on {self}: {response.status} {text[:300]}")
        return text

    def api(self, method, path, body=None, timeout=30):
        tls = _tls("ca.crt", "apiserver-kubelet-client")
        return self._request(6443, tls, method, path, body, timeout)

    def etcd(self, path, body=None, timeout=30):
        tls = _tls("etcd/ca.crt", "etcd/healthcheck-client")
        return json.loads(self._request(2379, tls, "POST", f"/v3/{path}", body or {}, timeout))

    def kubectl(self, *arguments):
        return run("kubectl", f"--kubeconfig={self.kubeconfig()}", *arguments)

    def kubeconfig(self):
        """Returns an administrator's kubeconfig that bypasses the load balancer."""
        file = OPERATOR / f"{self.name}.conf"
        admin = (OPERATOR / "admin.conf").read_text()
        file.write_text(re.sub(r"//10[.\d]+:", f"//{self.address}:", admin))
        return file

    def is_ready(self):
        return self.api("GET", "/readyz", timeout=5) == "ok"

    def is_listening_for_peers(self):
        # A member that restarts without quorum responds to no client request.
        socket.create_connection((self.address, 2380), timeout=5).close()
        return True

    def status(self):
        return self.etcd("maintenance/status", timeout=5)

    def revision(self):
        return int(self.status()["header"]["revision"])

    def voters(self):
        members = self.etcd("cluster/member/list", timeout=5)["members"]
        return sorted(one["name"] for one in members if "name" in one and "isLearner" not in one)

    def write(self):
        """Creates a ConfigMap, and returns its name and revision."""
        name = f"written-{uuid.uuid4().hex[:12]}"
        created = json.loads(self.api("POST", CONFIG_MAPS, {"metadata": {"name": name}}))
        return name, int(created["metadata"]["resourceVersion"])

    def config_maps(self):
        items = json.loads(self.api("GET", CONFIG_MAPS))["items"]
        return {item["metadata"]["name"] for item in items}


# Loading the key only once saves about 30% of the CPU time of many requests.
@functools.cache
def _tls(ca, client):
    pki = OPERATOR / "pki"
    context = ssl.create_default_context(cafile=pki / ca)
    context.load_cert_chain(pki / f"{client}.crt", pki / f"{client}.key")
    return context


# Kubernetes objects


def list_objects(host, name):
    """Writes every object that a host's API server lists to a file, and returns the file."""
    file = OPERATOR / f"{name}.json"
    run("env", f"KUBECONFIG={host.kubeconfig()}", HERE / "objects", "list", file)
    items = json.loads(file.read_text())
    for item in items:
        _remove_host_liveness(item)
    file.write_text(json.dumps(items))
    return file


def _remove_host_liveness(item):
    """Removes the fields in which Kubernetes records which hosts are up."""
    kind, name = item["kind"], item["metadata"]["name"]
    if kind == "Node":
        taints = item["spec"].get("taints", [])
        liveness = ("node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready")
        item["spec"]["taints"] = [taint for taint in taints if taint["key"] not in liveness]
    elif kind in ("Endpoints", "EndpointSlice") and name == "kubernetes":
        for field in ("subsets", "endpoints", "ports"):
            item.pop(field, None)


def check_objects(expected, *hosts):
    for host in hosts:
        until(f"/readyz on {host}", host.is_ready)
        result = run(HERE / "objects", "compare", expected, list_objects(host, "actual"))
        log(f"{host}: {result.strip()}")


# The repository


def archived_revision(host):
    """Returns the highest revision that the newest period of the change archive contains."""
    periods = [one for one in host.etcdr("timeline")["periods"] if one["kind"] == "changes"]
    check(periods, "the change archive is empty")
    return max(periods, key=lambda period: period["to"])["last"]


def agent_is_ready(host):
    host.run("etcdr agent ready --agent unix:///run/etcdr/agent.sock")
    return True


def await_archive(host):
    """Waits until the change archive has every write so far."""
    _, revision = host.write()
    until(f"revision {revision} in the archive", lambda: archived_revision(host) >= revision)


def await_host_files(hosts):
    """Waits until each host has saved a snapshot with its files."""
    reader, seen, saved = hosts[0], set(), set()

    def all_have_saved():
        for snapshot in {one["id"] for one in reader.etcdr("snapshot list")["snapshots"]} - seen:
            manifest = reader.etcdr(f"snapshot show {snapshot}")["manifest"]
            seen.add(snapshot)
            if manifest.get("files"):
                source = manifest["source"]["member_id"]
                saved.update(one["name"] for one in manifest["members"] if one["id"] == source)
        check(saved >= {host.name for host in hosts}, f"only {sorted(saved)} have saved theirs")
        return True

    until("a snapshot with the files of each host", all_have_saved)


class Downloads:
    """Counts the bytes that MinIO sends to the hosts' commands while a `with` block runs.

    The agents have other credentials, so their requests are not counted.
    """

    def __init__(self):
        self.by_key = collections.Counter()
        self._file = OPERATOR / "trace.json"

    def __enter__(self):
        command = [HERE / "cluster", "mc", "admin", "trace", "--json", "--verbose", "store"]
        with self._file.open("w") as output:
            self._process = subprocess.Popen(command, stdout=output, start_new_session=True)
        try:
            self._await_trace()
        except Failure:
            self._stop()
            raise
        return self

    def __exit__(self, error, *_):
        try:
            if not error:
                self._await_trace()
        finally:
            self._stop()
        # The last line is empty or incomplete.
        for call in map(json.loads, self._file.read_text().split("\n")[:-1]):
            headers = call.get("request", {}).get("headers", {})
            if "Credential=reader/" in headers.get("Authorization", ""):
                self.by_key[call["path"].removeprefix("/backups/")] += call["callStats"]["tx"]

    def _await_trace(self):
        """Waits until the trace has a new request, and thus every earlier one."""
        marker = uuid.uuid4().hex

        def is_traced():
            run(HERE / "cluster", "mc", "ls", f"store/backups/{marker}/", exit_codes=(0, 1))
            return marker in self._file.read_text(errors="replace")

        until("MinIO's trace", is_traced)

    def _stop(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()


# etcdr recover


def diagnose(host, situation, flags=""):
    """Runs `etcdr recover` without --yes, checks the situation, and returns the report."""
    manifests = host.manifests()
    deadline = time.monotonic() + 120
    while True:
        # Both formats are requested at once, because each run waits for unreachable peers.
        with ThreadPoolExecutor() as pool:
            pending_table = pool.submit(host.run, f"etcdr recover {flags} 2>&1", SUCCESS)
            report, table = host.etcdr(f"recover {flags}"), pending_table.result()
        # Right after a failure, the archive's last write is still recent.
        if report["situation"] != "archive_advancing" or time.monotonic() > deadline:
            break
        log(f"{host}: archive_advancing")

    log(f"{host}$ etcdr recover {flags}\n" + re.sub(r"(?m)^", " " * 11 + "| ", table.rstrip()))
    situations = [situation] if isinstance(situation, str) else situation
    check(report["situation"] in situations, f"{host}: {report['situation']}, not {situation}")
    for instruction in report["instructions"]:
        for command in instruction["commands"]:
            # The revision of a serving cluster advances between the two runs.
            pattern = re.sub(r"(?<=revision\\ )\d+", r"\\d+", re.escape(command))
            check(re.search(pattern, table), f"the table output lacks the command: {command}")
    check(not report["steps"] and host.manifests() == manifests, "a diagnosis changed the host")
    return report


def one_command_each(report, *hosts):
    """Checks that a report has exactly one command for each host, and returns them in order."""
    instructions = report["instructions"]
    named = sorted(str(one.get("host")) for one in instructions)
    check(named == sorted(map(str, hosts)), f"instructions for {named}: {instructions}")
    check(all(len(one["commands"]) == 1 for one in instructions), f"not one each: {instructions}")
    return [(Host(one["host"]), one["commands"][0]) for one in instructions]


class Command:
    """A printed command that is running on a host. `-o json` is added unless it is `verbatim`."""

    def __init__(self, host, command, verbatim=False):
        self.host, self.command, self.verbatim = host, command, verbatim
        log(f"{host}$ {command}")
        self._stdout = (OPERATOR / f"{host}.stdout").open("w+")
        self._process = subprocess.Popen(
            host.command_line(f"exec {command}" + ("" if verbatim else " -o json")),
            stdin=subprocess.DEVNULL,
            stdout=self._stdout,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._pid = None
        self._steps = queue.Queue()
        self._reader = threading.Thread(target=self._read_stderr, daemon=True)
        self._reader.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
        self._stdout.close()

    def _read_stderr(self):
        for line in self._process.stderr:
            log(f"{self.host}| {line.rstrip()}")
            if step := STEP_LINE.match(line):
                self._steps.put(step[1])
        self._steps.put(None)

    def _etcdr_pid(self):
        """Returns the PID of nsenter's child, or None before it starts or after it exits."""
        if self._pid is None:
            # Before the script has become nsenter, its children are other programs.
            children = run("pgrep", "-xP", str(self._process.pid), "etcdr", exit_codes=(0, 1))
            self._pid = int(children) if children else None
        return self._pid

    def steps(self):
        """Yields each step as it is printed, until the command exits."""
        while not self._etcdr_pid() and self._process.poll() is None:
            time.sleep(0.05)
        try:
            yield from iter(lambda: self._steps.get(timeout=COMMAND_TIMEOUT), None)
        except queue.Empty:
            raise Failure(f"{self.host}: no step for {COMMAND_TIMEOUT} s") from None

    def kill(self):
        """Sends SIGKILL to etcdr, and returns whether it was still running."""
        if self._process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._etcdr_pid() or self._process.pid, signal.SIGKILL)
        return self._process.wait() == -signal.SIGKILL

    def finish(self, may_be_recovered=False):
        """Waits for the command to succeed, and returns its report."""
        exit_code = self._process.wait(COMMAND_TIMEOUT)
        self._reader.join()
        self._stdout.seek(0)
        output = self._stdout.read()
        check(exit_code in SUCCESS, f"{self.host}: {self.command}: exit {exit_code}\n{output}")
        if self.verbatim:
            return None
        report = json.loads(output)
        if may_be_recovered and report["situation"] == "healthy" and not report["steps"]:
            return report
        check(report["running"] is True, f"{self.host} is not reported as running:\n{output}")
        return report


def follow(commands, verbatim=False):
    """Runs the commands of `one_command_each`, and returns the report of the last one.

    All but the last wait for it, so it starts once they have stopped their hosts.
    """
    *joiners, (last_host, last_command) = commands
    with contextlib.ExitStack() as stack:
        waiting = []
        for host, command in joiners:
            check(" --join " in command and " --wait" in command, f"does not wait: {command}")
            waiting.append(stack.enter_context(Command(host, command, verbatim)))
        for joiner in waiting:
            stopped = (wording("recover.step-stopped"), wording("recover.step-never-ran"))
            if not any(step.startswith(stopped) for step in joiner.steps()):
                joiner.finish()
                raise Failure(f"{joiner.host} exited without printing one of {stopped}")

        stack.enter_context(Stopwatch(last_host))
        report = stack.enter_context(Command(last_host, last_command, verbatim)).finish()
        for joiner in waiting:
            joiner.finish()
        return report


def kill_after_each_step(host, command):
    """Repeats a command until it completes, killing each run after the first new step."""
    killed_after = []
    while len(killed_after) < MAX_KILLS:
        with Command(host, command) as running:
            # Words with digits are revisions, IDs and sizes, which differ between runs.
            steps = (re.sub(r"\S*\d\S*", "N", step) for step in running.steps())
            step = next((step for step in steps if step not in killed_after), None)
            if step is None or not running.kill():
                # A kill after the last step can arrive when the journal is already complete.
                running.finish(may_be_recovered=wording("recover.step-saved") in killed_after)
                check(len(killed_after) >= 3, f"too few steps were printed: {killed_after}")
                return
        killed_after.append(step)
        log(f"{host}: killed after: {step}")
    raise Failure(f"no run completed; killed after: {killed_after}")


class Background:
    """Calls `tick` repeatedly in a thread while a `with` block runs."""

    interval = 0.5

    def __enter__(self):
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._loop, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._done.set()
        self._thread.join()

    def _loop(self):
        self.tick()
        while not self._done.wait(self.interval):
            self.tick()


class Writer(Background):
    """Creates ConfigMaps through one API server, and records which writes were acknowledged."""

    interval = 0.2

    def __init__(self, host):
        self.host, self.acknowledged, self.errors = host, {}, []

    def tick(self):
        try:
            name, revision = self.host.write()
            self.acknowledged[name] = revision
        except (Failure, OSError, http.client.HTTPException) as error:
            self.errors.append(str(error))

    def check_kept(self, *hosts):
        check(self.acknowledged, "no write was acknowledged")
        for host in hosts:
            lost = self.acknowledged.keys() - host.config_maps()
            check(not lost, f"{host} lacks {len(lost)} of {len(self.acknowledged)} writes: {lost}")
        log(f"all {len(self.acknowledged)} acknowledged writes were kept")


class Stopwatch(Background):
    """Prints the time until a host's /readyz and its three voting members came back for good."""

    def __init__(self, host):
        self.host, self.start = host, time.monotonic()
        self.probes = {
            "/readyz": host.is_ready,
            "three voting members": lambda: len(host.voters()) == 3,
        }
        self.since = {}

    def tick(self):
        for name, probe in self.probes.items():
            try:
                check(probe(), name)
                self.since.setdefault(name, time.monotonic() - self.start)
            except (Failure, OSError, http.client.HTTPException):
                self.since.pop(name, None)

    def __exit__(self, error, *_):
        super().__exit__()
        if not error:
            self.tick()
            times = "".join(f"{name} after {at:.0f} s, " for name, at in self.since.items())
            log(f"TIME on {self.host}: {times}load average {os.getloadavg()[0]:.1f}")
