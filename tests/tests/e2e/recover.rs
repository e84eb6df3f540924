//! `etcdr recover` on a control-plane host of kubeadm. In the place of the kubelet, a thread runs
//! the etcd that lies in the folder of manifests; the real thing is in `tests/kube`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::Duration;

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::until;
use etcdr_tests::namespaces::isolated;
use etcdr_tests::network::{Bridge, Namespace};
use etcdr_tests::process::{Running, Said, command, finish, run, wrapped};
use etcdr_tests::versions::newest;

use crate::compatibility::{self, WITH_HOST_FILES};

/// Runs the etcd of a manifest as long as it is there, and starts it again when it ends.
struct Kubelet {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Kubelet {
    fn start(manifest: PathBuf, log: PathBuf, namespace: Option<Namespace>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            let mut etcd = None::<Running>;
            while !stopped.load(Ordering::Relaxed) {
                let pod = fs::read_to_string(&manifest).ok();
                if etcd.as_mut().is_some_and(|etcd| pod.is_none() || !etcd.alive()) {
                    etcd = None;
                }
                if let (None, Some(pod)) = (&etcd, pod) {
                    let flag = |line: &str| {
                        Some(line.trim().strip_prefix("- --")?.split(" #").next()?.to_owned())
                    };
                    let mut etcd_command = command(newest().tool("etcd"));
                    etcd_command.args(pod.lines().filter_map(flag).map(|flag| format!("--{flag}")));
                    etcd = Some(Running::start(&mut inside(namespace, etcd_command), &log));
                }
                sleep(Duration::from_millis(20));
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn inside(namespace: Option<Namespace>, command: Command) -> Command {
    namespace.map(|namespace| namespace.enter(&command)).unwrap_or(command)
}

struct Host {
    place: Backup,
    namespace: Option<Namespace>,
    endpoint: String,
    kubelet: Option<Kubelet>,
}

impl Host {
    fn new() -> Self {
        Self::at(&[(None, "127.0.0.1")]).remove(0)
    }

    fn several(network: &Bridge) -> Vec<Self> {
        let all = network.hosts.iter().map(|(namespace, address)| (Some(*namespace), &**address));
        Self::at(&all.collect::<Vec<_>>())
    }

    /// Hosts of one cluster, each in a folder of its own, with one repository.
    fn at(addresses: &[(Option<Namespace>, &str)]) -> Vec<Self> {
        let (client, peer) = (free_port(), free_port());
        let members = addresses.iter().enumerate();
        let members = members.map(|(n, (_, address))| format!("cp{n}=http://{address}:{peer}"));
        let cluster = members.collect::<Vec<_>>().join(",");
        let mut hosts: Vec<Self> = Vec::new();
        for (n, &(namespace, address)) in addresses.iter().enumerate() {
            let mut place = if n == 0 { Backup::new() } else { Backup::without_repository() };
            if let Some(first) = hosts.first() {
                place.set("ETCDR_REPOSITORY", &first.place.repository);
                place.set("ETCDR_IDENTITY", &first.place.path("keys/identity.txt"));
            }
            let endpoint = format!("http://{address}:{client}");
            place.set("ETCDCTL_ENDPOINTS", &endpoint);
            let manifest = PathBuf::from(place.path("kubernetes/manifests/etcd.yaml"));
            fs::create_dir_all(manifest.parent().unwrap()).unwrap();
            let text = format!(
                "spec:\n  containers:\n  - command:\n    - etcd\n    \
                 - --name=cp{n} # this host\n    \
                 - --data-dir={}\n    - --listen-client-urls={endpoint}\n    \
                 - --advertise-client-urls={endpoint}\n    \
                 - --listen-peer-urls=http://{address}:{peer}\n    \
                 - --initial-advertise-peer-urls=http://{address}:{peer}\n    \
                 - --initial-cluster={cluster}\n",
                place.path("etcd")
            );
            fs::write(&manifest, text).unwrap();
            fs::set_permissions(&manifest, fs::Permissions::from_mode(0o640)).unwrap();
            let kubelet = Some(Kubelet::start(manifest, place.path("etcd.log").into(), namespace));
            hosts.push(Self { place, namespace, endpoint, kubelet });
        }
        for host in &hosts {
            host.wait_for_etcd();
        }
        hosts
    }

    fn log(&self) -> String {
        fs::read_to_string(self.place.path("etcd.log")).unwrap_or_default()
    }

    fn ctl(&self, words: &[&str]) -> Said {
        let endpoint = format!("--endpoints={}", self.endpoint);
        let mut etcdctl = inside(self.namespace, command(newest().tool("etcdctl")));
        finish(etcdctl.arg(endpoint).args(words), &[])
    }

    fn save(&self) {
        finish(&mut inside(self.namespace, self.place.command(&["snapshot", "save"])), &[]).ok();
    }

    fn value(&self) -> String {
        self.ctl(&["get", "a", "--print-value-only"]).ok().stdout_text().trim().to_owned()
    }

    fn recover(&self, words: &[&str]) -> Command {
        let manifests = self.place.path("kubernetes/manifests");
        let words = [&["recover", "--manifests", &manifests], words].concat();
        inside(self.namespace, self.place.command(&words))
    }

    fn run(&self, words: &[&str]) -> Said {
        finish(&mut self.recover(words), &[])
    }

    /// Kills the command as soon as it has said that a step is done.
    fn kill_after(&self, step: &str, words: &[&str]) {
        let mut child = self.recover(words).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let reached = lines.any(|line| line.unwrap().contains(step));
        drop(child.kill());
        child.wait().unwrap();
        assert!(reached, "{step}");
    }

    fn start_kubelet(&mut self) {
        let manifest = self.place.path("kubernetes/manifests/etcd.yaml").into();
        self.kubelet =
            Some(Kubelet::start(manifest, self.place.path("etcd.log").into(), self.namespace));
    }

    fn wait_for_etcd(&self) {
        until("etcd answers", || self.ctl(&["get", "a"]).code == 0, || self.log());
    }

    /// The kubelet starts etcd again, which begins an empty cluster.
    fn lose_data(&self) {
        fs::rename(self.place.path("etcd"), self.place.path(&format!("lost{}", free_port())))
            .unwrap();
        let etcd = self.place.path("etcd");
        let flag = format!("--data-dir={etcd}");
        for process in fs::read_dir("/proc").unwrap().flatten() {
            let command = fs::read(process.path().join("cmdline")).unwrap_or_default();
            if command.split(|byte| *byte == 0).any(|word| word == flag.as_bytes()) {
                let id = process.file_name().into_string().unwrap();
                run(Path::new("kill"), &["-9", &id]).ok();
            }
        }
        until(
            "it is empty",
            || self.ctl(&["get", "a"]).code == 0 && self.value().is_empty(),
            || self.log(),
        );
    }
}

#[test]
#[ignore = "extended: slow"]
fn a_host_that_lost_its_data_comes_back_wherever_the_command_was_killed() {
    isolated(|| {
        let host = Host::new();
        for value in ["one", "two"] {
            host.ctl(&["put", "a", value]).ok();
        }
        host.place.save();
        let shown = host.run(&[]).ends_with(3);
        assert!(shown.stdout_text().contains("etcd works"), "{shown:?}");
        host.lose_data();
        let shown = host.run(&["--restore"]).ok();
        assert!(shown.stdout_text().contains("lost its data and began anew"), "{shown:?}");
        assert_eq!(host.value(), "", "nothing was changed");
        for milliseconds in [50, 100, 200, 300, 400, 500, 600, 800, 1000, 1500] {
            let mut killed = host.recover(&["--restore", "--yes"]).spawn().unwrap();
            sleep(Duration::from_millis(milliseconds));
            drop(killed.kill());
            killed.wait().unwrap();
        }
        // It may be done by now.
        if host.ctl(&["get", "a"]).code != 0 || host.value() != "two" {
            host.run(&["--restore", "--yes"]).ok();
        }
        assert_eq!(host.value(), "two");
        let manifest = host.place.path("kubernetes/manifests/etcd.yaml");
        let text = fs::read_to_string(&manifest).unwrap();
        assert!(text.contains("--name=cp0 # this host\n"), "{text}");
        assert!(text.contains("    - --initial-cluster-state=existing\n"), "{text}");
        assert_eq!(fs::metadata(&manifest).unwrap().permissions().mode() & 0o777, 0o640);
    });
}

#[test]
fn a_host_goes_back_to_a_moment_and_forward_again() {
    isolated(|| {
        let host = Host::new();
        host.ctl(&["put", "a", "one"]).ok();
        let id = host.place.save();
        host.ctl(&["put", "a", "two"]).ok();
        let revision = |host: &Host| {
            host.ctl(&["get", "a", "-w", "json"]).json()["header"]["revision"].as_i64().unwrap()
        };
        host.ctl(&["put", "/registry/secrets/shop/db", "x"]).ok();
        host.place.save();
        let shown = host.run(&["--to", &id, "--restore"]).ok().stdout_text();
        assert!(
            shown.contains("1 vanish, 0 come back, 1 change") && shown.contains("shop"),
            "{shown}"
        );
        let before = revision(&host);
        host.run(&["--to", &id, "--restore", "--yes"]).ok().saying("etcd answers");
        assert_eq!(host.value(), "one");
        let back = revision(&host);
        assert!(back > before, "clients would wait for ever");
        host.run(&["--undo", "--yes"]).ok();
        assert_eq!(host.value(), "two");
        assert!(revision(&host) > back);
    });
}

#[test]
fn a_host_is_recovered_from_the_second_repository_with_a_piped_identity() {
    isolated(|| {
        let mut host = Host::new();
        crate::resolver::add_secondary(&mut host.place);
        host.place.unset("ETCDR_IDENTITY");
        host.ctl(&["put", "a", "one"]).ok();
        host.place.save();
        host.ctl(&["put", "a", "two"]).ok();
        host.place.run(&["snapshot", "save", "--repository", "second"]).ok();
        host.ctl(&["put", "a", "three"]).ok();

        let identity = fs::read(host.place.path("keys/identity.txt")).unwrap();
        let flags = ["--to", "latest", "--restore", "--yes", "--identity", "/dev/stdin"];
        finish(&mut host.recover(&flags), &identity).ok();
        assert_eq!(host.value(), "two");
    });
}

#[test]
fn what_cannot_be_recovered_is_said_and_left_alone() {
    isolated(|| {
        let host = Host::new();
        host.run(&["--undo", "--yes"]).ends_with(21).saying("moved data aside");
        // There is no such snapshot.
        host.ctl(&["put", "a", "one"]).ok();
        host.run(&["--to", "latest~7", "--restore", "--yes"]).ends_with(21);
        assert_eq!(host.value(), "one");
        assert!(Path::new(&host.place.path("kubernetes/manifests/etcd.yaml")).exists());
    });
}

/// One host is dead. The others are stopped, one of them is restored, and the rest join it.
#[test]
#[ignore = "extended: slow"]
fn several_hosts_come_back_one_after_the_other() {
    isolated(|| {
        let log = tempfile::NamedTempFile::new().unwrap();
        let Some(network) = Bridge::new(3, log.path()) else { return };
        let mut hosts = Host::several(&network);
        hosts[0].ctl(&["put", "a", "one"]).ok();
        hosts[0].save();
        drop(hosts[2].kubelet.take());
        // Nobody's word counts for a member that answers.
        hosts[0]
            .run(&["--restore", "--others-stopped", "--yes"])
            .ends_with(21)
            .saying("runs on cp1,");
        let stopped = hosts[1].run(&["--stop", "--yes"]).ok();
        assert!(stopped.stdout_text().contains("etcdr recover --yes"), "{stopped:?}");
        assert_ne!(hosts[1].ctl(&["get", "a"]).code, 0);
        hosts[0].run(&["--restore", "--yes"]).ends_with(21).saying("stopped on cp2");
        let restored = hosts[0].run(&["--restore", "--give-up", "cp2", "--yes"]);
        let restored = restored.ends_with(3).saying("fence cp2");
        let (url, said) = (hosts[0].endpoint.clone(), restored.stdout_text());
        hosts[1].run(&["--undo", "--yes"]).ends_with(21).saying("would make a second one");
        // A slip of the pen can be mended.
        let nobody = format!("http://127.0.0.1:{}", free_port());
        hosts[1].run(&["--join", &nobody, "--yes"]).ends_with(1).saying("cannot join");
        assert!(said.contains(&format!("on cp1: etcdr recover --join {url} --yes")), "{said}");
        // A join that was killed goes on, unless it was done by then.
        let mut killed = hosts[1].recover(&["--join", &url, "--yes"]).spawn().unwrap();
        sleep(Duration::from_millis(300));
        drop(killed.kill());
        killed.wait().unwrap();
        let joined = hosts[1].run(&["--join", &url, "--yes"]);
        assert!(joined.code == 0 || joined.stdout_text().contains("etcd works"), "{joined:?}");
        assert_eq!(hosts[1].value(), "one");
        // The dead one is back, with its old data and manifest.
        let host = &mut hosts[2];
        host.start_kubelet();
        let told = || host.run(&[]).stdout_text();
        let joins = |text: &str| text.contains("works at") || text.contains("without this host");
        until("it is told", || joins(&told()), told);
        host.run(&["--join", &url, "--yes"]).ok();
        let members = hosts[2].ctl(&["member", "list"]).ok().stdout_text();
        assert_eq!(
            members
                .lines()
                .filter(|line| line.contains("started") && line.contains("false"))
                .count(),
            3,
            "{members}"
        );
        hosts[2].ctl(&["put", "a", "two"]).ok();
        assert!(hosts.iter().all(|host| host.value() == "two"));
        let state = |host: &Host| {
            let hash = host.ctl(&["endpoint", "hashkv", "-w", "json"]).json()[0]["HashKV"].take();
            [&hash["header"]["cluster_id"], &hash["header"]["revision"], &hash["hash"]]
                .map(|number| number.as_u64().unwrap())
        };
        assert!(hosts.iter().all(|host| state(host) == state(&hosts[0])));
        // The way back would make a second cluster now.
        hosts[0].run(&["--undo", "--yes"]).ends_with(21).saying("cp1, cp2");
    });
}

#[test]
#[ignore = "extended: slow"]
fn a_recovery_that_was_killed_after_any_step_goes_on_or_is_undone() {
    isolated(|| {
        let host = Host::new();
        host.ctl(&["put", "a", "one"]).ok();
        let id = host.place.save();
        let words = ["--to", &id, "--restore", "--yes"];
        for step in ["were stopped", "was restored", "etcd answers"] {
            for goes_on in [true, false] {
                let value = format!("{step} {goes_on}");
                host.ctl(&["put", "a", &value]).ok();
                host.kill_after(step, &words);
                if goes_on {
                    host.run(&words).ok();
                    assert_eq!(host.value(), "one");
                }
                host.run(&["--undo", "--yes"]).ok();
                host.wait_for_etcd();
                assert_eq!(host.value(), value);
            }
        }
    });
}

#[test]
fn a_new_machine_gets_its_files_back_and_keeps_those_that_it_has() {
    isolated(|| {
        let mut host = Host::new();
        let [folder, authority, kept] = ["kubernetes", "kubernetes/ca.key", "kubernetes/kept"]
            .map(|name| host.place.path(name));
        fs::write(&authority, "old").unwrap();
        fs::write(&kept, "old").unwrap();
        fs::write(host.place.path("host.yaml"), format!("files: [{folder}]")).unwrap();
        host.place.set("ETCDR_CONFIG", &host.place.path("host.yaml"));
        host.ctl(&["put", "a", "one"]).ok();
        host.place.save();
        host.ctl(&["put", "a", "two"]).ok();

        // Only files are lost: a restore would lose the last write.
        drop(host.kubelet.take());
        fs::remove_dir_all(&folder).unwrap();
        host.start_kubelet();
        assert!(host.run(&["--yes"]).ends_with(3).stdout_text().contains("recover --files --yes"));
        host.run(&["--files", "--yes"]).ok().saying("3 files were put back");
        // As a kill after the last file leaves it.
        fs::rename(
            format!("{folder}/manifests/etcd.yaml"),
            format!("{folder}/etcdr-recovery/etcd.yaml"),
        )
        .unwrap();
        host.run(&["--files", "--yes"]).ok().saying("the manifests were put back");
        host.wait_for_etcd();
        assert_eq!(host.value(), "two");

        drop(host.kubelet.take());
        fs::remove_dir_all(&folder).unwrap();
        fs::remove_dir_all(host.place.path("etcd")).unwrap();
        host.start_kubelet();
        let plan = host.run(&["--dry-run"]).ok().stdout_text();
        assert!(
            plan.contains(&format!("put back {authority}")) && plan.contains("HashKV"),
            "{plan}"
        );
        fs::create_dir(&folder).expect("a dry run makes no folder");
        fs::write(&authority, "new").unwrap();
        assert!(
            host.run(&["--yes"]).ends_with(3).stdout_text().contains("not those of the backups")
        );
        fs::rename(&authority, &kept).unwrap();
        host.run(&["--yes"]).ok().saying("2 files were put back");
        assert_eq!(host.value(), "one");
        assert_eq!([authority, kept].map(|file| fs::read_to_string(file).unwrap()), ["old", "new"]);
    });
}

#[test]
fn a_data_directory_that_has_more_than_the_backups_is_named_and_restored() {
    isolated(|| {
        let host = Host::new();
        host.ctl(&["put", "a", "one"]).ok();
        host.place.save();
        host.ctl(&["put", "a", "two"]).ok();
        let shown = || host.run(&["--restore"]).stdout_text();
        until(
            "etcd has written it",
            || shown().contains("revision 3, 1 ahead of the backups"),
            shown,
        );
        host.run(&["--stop", "--yes"]).ok();
        host.run(&["--from", &host.place.path("keys"), "--yes"])
            .ends_with(21)
            .saying("no database");
        host.run(&["--from", &host.place.path("etcd"), "--restore", "--yes"]).ok();
        assert_eq!(host.value(), "two");
        assert!(shown().contains("for --from DIR: 2."), "{}", shown());
    });
}

#[test]
fn a_host_without_kubeadm_gets_commands_that_stop_at_the_first_failure() {
    isolated(|| {
        let mut host = Host::new();
        host.ctl(&["put", "a", "one"]).ok();
        host.place.save();
        host.ctl(&["put", "a", "two"]).ok();
        drop(host.kubelet.take());
        let [nowhere, data, config] =
            ["none", "etcd", "host.yaml"].map(|name| host.place.path(name));
        fs::write(&config, format!("etcd: {{endpoint: '{}'}}", host.endpoint)).unwrap();
        let words = ["recover", "--manifests", &nowhere, "--data-dir", &data, "--config", &config];
        host.place.run(&[&words[..], &["--yes"]].concat()).ends_with(21);
        for (moment, starts) in [("latest~7", false), ("now", true)] {
            let shown =
                host.place.run(&[&words[..], &["--to", moment]].concat()).ok().stdout_text();
            let (_, commands) = shown.split_once("Then, here:").expect(&shown);
            let functions = r#"etcdr() { "$0" "$@"; }; systemctl() { echo "<$*>"; }"#;
            let script = format!("{functions}{commands}");
            let typed = finish(&mut wrapped(&host.place.command(&[]), &["sh", "-c", &script]), &[]);
            assert_eq!(typed.stdout_text().contains("<stop etcd>"), starts, "{typed:?}");
            assert_eq!(typed.stdout_text().contains("<start etcd>"), starts, "{typed:?}");
        }
        host.start_kubelet();
        host.wait_for_etcd();
        assert_eq!(host.value(), "one");
    });
}

#[test]
#[ignore = "extended: slow"]
fn an_old_word_does_not_count_and_a_host_that_was_only_cut_off_stops_the_recovery() {
    isolated(|| {
        let log = tempfile::NamedTempFile::new().unwrap();
        let Some(network) = Bridge::new(3, log.path()) else { return };
        let hosts = Host::several(&network);
        hosts[0].ctl(&["put", "a", "one"]).ok();
        hosts[0].save();
        hosts[1].run(&["--stop", "--yes"]).ok();
        network.hosts[2].0.set_connected(false);
        let words = ["--restore", "--give-up", "cp2", "--yes"];

        let key = hosts[0].place.objects().into_iter().find(|key| key.contains("/lost/")).unwrap();
        let file = hosts[0].place.path(&format!("repository/{key}"));
        let mut word: serde_json::Value =
            serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        word["declared_at"] = "2020-01-01T00:00:00Z".into();
        fs::write(&file, word.to_string()).unwrap();
        hosts[0].run(&words).ends_with(21).saying("stopped on cp1");
        hosts[1].run(&["--stop", "--yes"]).ok();

        hosts[0].kill_after("were stopped", &words);
        network.hosts[2].0.set_connected(true);
        let shown = || hosts[0].run(&[]).stdout_text();
        until("it is reached again", || shown().contains("cp2 answers"), shown);
        hosts[0].run(&words).ends_with(21).saying("still runs on cp2");
        hosts[2].run(&["--stop", "--yes"]).ok();
        hosts[0].run(&["--yes"]).ends_with(3);
        assert_eq!(hosts[0].value(), "one");
    });
}

#[test]
fn offered_commands_name_this_host_and_a_missing_file_refuses_them() {
    isolated(|| {
        let host = Host::new();
        host.place.save();
        let shown = host.run(&["--restore", "--cluster", "default"]).ok().stdout_text();
        let manifests = host.place.path("kubernetes/manifests");
        let offered = format!("--restore --yes --cluster default --manifests {manifests}");
        assert!(shown.contains(&offered), "{shown}");
        let api_server = format!("{manifests}/kube-apiserver.yaml");
        fs::write(&api_server, "    - --client-ca-file=/no/such/ca.crt\n").unwrap();
        host.run(&["--restore", "--yes"]).ends_with(21).saying("ca.crt is missing");
        assert!(Path::new(&api_server).exists());
    });
}

#[test]
fn an_unfinished_journal_of_an_earlier_version_is_resumed() {
    isolated(|| {
        let mut place = compatibility::opened(&WITH_HOST_FILES);
        place.set("ETCDR_SIGNING_KEY", &place.path("written/keys/signing.key"));
        let endpoint = "http://127.0.0.1:2379".to_owned();
        let mut host = Host { place, namespace: None, endpoint, kubelet: None };

        let recovery = host.place.dir().join("kubernetes/etcdr-recovery");
        let manifest = host.place.dir().join("kubernetes/manifests/etcd.yaml");
        fs::create_dir_all(manifest.parent().unwrap()).unwrap();
        fs::rename(host.place.path("written/etcdr-recovery"), &recovery).unwrap();

        // The fixture has no data directory, so its manifest is run once to create one.
        let parked = recovery.join("etcd.yaml");
        let pod = fs::read_to_string(&parked).unwrap();
        fs::write(&manifest, pod.replace("/var/lib/etcd", &host.place.path("etcd"))).unwrap();
        host.start_kubelet();
        host.wait_for_etcd();
        host.ctl(&["put", "a", "to be replaced"]).ok();
        fs::rename(manifest, parked).unwrap();

        let shown = host.run(&[]);
        assert!(shown.stdout_text().contains("2026-12-26 01:27:56"), "{shown:?}");
        host.run(&["--yes"]).ok();
        // Only the journal names revision 22. The newest backup has the value "spooled".
        assert_eq!(host.value(), "two");
    });
}
