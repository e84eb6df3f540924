//! Tests that every command exits within a second of SIGINT or SIGTERM, even while it is waiting.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::{run_to_exit, wrap_command};
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use hyper::{Method, StatusCode};

/// The time limit for exiting after a signal: one second, plus the time that a busy host needs to
/// start and reap processes.
const MAX_EXIT_TIME: Duration = Duration::from_millis(1500);

/// Commands, each with the fragments of the object keys at which the storage backend hangs.
const HANG_CASES: [(&[&str], &[&str]); 16] = [
    (&["init", "--recipient", "{recipient}", "--repository", "{other}"], &["etcdr.json"]),
    (&["snapshot", "list"], &["etcdr.json"]),
    (&["snapshot", "show", "latest"], &["etcdr.json", "/manifests/"]),
    (&["snapshot", "export", "latest", "{out}"], &["/manifests/", "/pieces/", "/images/"]),
    (&["snapshot", "import", "{file}"], &["etcdr.json", "/images/", "/pieces/", "/manifests/"]),
    (&["snapshot", "hold", "latest", "--reason", "x"], &["/manifests/", "/holds/"]),
    (&["snapshot", "delete", "{id}", "--yes"], &["etcdr.json"]),
    (&["verify", "latest", "--level", "object"], &["/pieces/", "/images/"]),
    (&["verify", "latest", "--level", "semantic"], &["/images/"]),
    (&["inspect", "latest"], &["/pieces/", "/images/"]),
    (&["audit"], &["etcdr.json", "/manifests/", "/images/", "/reports/"]),
    (&["prune", "--dry-run", "--keep-last", "1"], &["etcdr.json", "/manifests/"]),
    (&["repository", "show"], &["etcdr.json"]),
    (&["restore", "latest", "--name", "m", "--data-dir", "{out}"], &["/pieces/", "/images/"]),
    (&["restore", "latest", "--dry-run", "--name", "m", "--data-dir", "{out}"], &["/images/"]),
    (&["restore", "latest", "--rebuild", "--name", "m", "--data-dir", "{out}"], &["/images/"]),
];

/// Starts an S3 server that hangs, and sets `is_hanging`, as soon as it receives a request whose
/// path contains the fragment in `hang_at`.
fn start_hanging_s3(
    hang_at: &Arc<Mutex<Option<&'static str>>>,
    is_hanging: &Arc<AtomicBool>,
) -> S3Server {
    let rule_hang_at = Arc::clone(hang_at);
    let rule_is_hanging = Arc::clone(is_hanging);
    let server_quirks: Arc<Mutex<Option<Arc<etcdr_tests::quirks::Quirks>>>> = Arc::default();
    let rule_quirks = Arc::clone(&server_quirks);
    let rule: RequestFilter = Arc::new(move |_: &Method, path: &str| {
        if rule_hang_at.lock().unwrap().is_some_and(|fragment| path.contains(fragment)) {
            if let Some(quirks) = &*rule_quirks.lock().unwrap() {
                quirks.is_frozen.store(true, Ordering::Relaxed);
            }
            rule_is_hanging.store(true, Ordering::Relaxed);
        }
        None::<StatusCode>
    });

    let s3 = S3Server::start_with(rule, None);
    *server_quirks.lock().unwrap() = Some(Arc::clone(&s3.quirks));
    s3
}

fn fill_placeholders(word: &str, placeholders: &[(&str, &String)]) -> String {
    let mut word = word.to_owned();
    for (name, value) in placeholders {
        word = word.replace(name, value);
    }
    word
}

#[test]
fn signal_that_was_ignored_at_the_start_stays_ignored() {
    for (signal, handling, code) in
        [("HUP", "ignore", 0), ("INT", "ignore", 0), ("HUP", "default", 130)]
    {
        let backup = BackupFixture::new();
        // The command has its handlers once it has opened the pipe, and then waits for its key.
        let script = format!(
            "mkfifo pipe; env --{handling}-signal={signal} \"$@\" & exec 3>pipe
             kill -{signal} $!; [ {code} != 0 ] || {{ sleep 1; cat \"$0\" >&3; exec 3>&-; }}
             wait $!"
        );
        let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
        backup.run(&["snapshot", "import", &file]).assert_ok();
        let export = backup.command(&["snapshot", "export", "latest", "out", "--identity=pipe"]);
        let mut shell = wrap_command(&export, &["sh", "-c", &script, "keys/identity.txt"]);
        run_to_exit(shell.current_dir(backup.dir()), &[]).assert_code(code);
    }
}

mod timing {
    use super::*;

    #[test]
    #[ignore = "extended: slow"]
    fn command_exits_within_a_second_of_a_signal_while_storage_hangs() {
        let hang_at: Arc<Mutex<Option<&'static str>>> = Arc::default();
        let is_hanging = Arc::new(AtomicBool::new(false));
        let s3 = start_hanging_s3(&hang_at, &is_hanging);

        let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
        let id =
            backup.run(&["snapshot", "import", &file]).assert_ok().stdout_text().trim().to_owned();
        let output_path = backup.path("out");
        let recipient = backup.recipient();
        let other_url = format!("{}-other", s3.url());
        let placeholders = [
            ("{file}", &file),
            ("{id}", &id),
            ("{out}", &output_path),
            ("{recipient}", &recipient),
            ("{other}", &other_url),
        ];

        let signals = ["INT", "TERM"].into_iter().cycle();
        let cases = HANG_CASES
            .iter()
            .flat_map(|(args, fragments)| fragments.iter().map(move |fragment| (args, fragment)));
        for (number, ((args, fragment), signal)) in cases.zip(signals).enumerate() {
            // Use an empty cache, so that the command requests objects that earlier commands read.
            let cache = backup.path(&format!("cache-{number}"));
            backup.set_env("XDG_CACHE_HOME", &cache);
            let filled: Vec<String> =
                args.iter().map(|word| fill_placeholders(word, &placeholders)).collect();

            is_hanging.store(false, Ordering::Relaxed);
            *hang_at.lock().unwrap() = Some(fragment);
            let mut running = backup.spawn(&filled.iter().map(String::as_str).collect::<Vec<_>>());
            let start = Instant::now();
            while !is_hanging.load(Ordering::Relaxed) {
                let is_in_time = start.elapsed() < Duration::from_secs(20);
                assert!(
                    is_in_time && running.is_running(),
                    "{args:?} never asks for {fragment}: {}",
                    running.log()
                );
                std::thread::sleep(Duration::from_millis(5));
            }

            // Give the command time to start the work that follows the request.
            std::thread::sleep(Duration::from_millis(100));
            let signaled_at = Instant::now();
            running.signal(signal);
            let code = running.wait();
            let exit_time = signaled_at.elapsed();
            assert_eq!(code, 130, "{args:?} at {fragment}: {}", running.log());
            assert!(
                exit_time < MAX_EXIT_TIME,
                "{args:?} at {fragment}: {exit_time:?} after {signal}"
            );

            *hang_at.lock().unwrap() = None;
            s3.quirks.is_frozen.store(false, Ordering::Relaxed);
            assert!(
                !std::path::Path::new(&output_path).exists(),
                "{args:?} at {fragment} left something"
            );
        }
    }
}
