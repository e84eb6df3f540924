//! SIGINT and SIGTERM are obeyed within a second: every verb, whatever it waits for or computes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcdr_tests::backup::Backup;
use etcdr_tests::s3::{Rule, S3};
use etcdr_tests::source::Source;
use etcdr_tests::versions;
use hyper::{Method, StatusCode};

/// One second, and what a busy machine takes to start and reap processes.
const LIMIT: Duration = Duration::from_millis(1500);

/// A command, and parts of the keys at which the store stops answering.
const WAITING: [(&[&str], &[&str]); 16] = [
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

mod timing {
    use super::*;

    #[test]
    #[ignore = "extended: slow"]
    fn a_command_whose_store_hangs_ends_within_a_second_of_a_signal() {
        let wanted: Arc<Mutex<Option<&'static str>>> = Arc::default();
        let reached = Arc::new(AtomicBool::new(false));
        let (at, seen) = (Arc::clone(&wanted), Arc::clone(&reached));
        let frozen: Arc<Mutex<Option<Arc<etcdr_tests::quirks::Quirks>>>> = Arc::default();
        let freeze = Arc::clone(&frozen);
        let rule: Rule = Arc::new(move |_: &Method, path: &str| {
            if at.lock().unwrap().is_some_and(|part| path.contains(part)) {
                if let Some(quirks) = &*freeze.lock().unwrap() {
                    quirks.is_frozen.store(true, Ordering::Relaxed);
                }
                seen.store(true, Ordering::Relaxed);
            }
            None::<StatusCode>
        });
        let s3 = S3::start_with(rule, None);
        *frozen.lock().unwrap() = Some(Arc::clone(&s3.quirks));
        let mut place = Backup::at(&s3.url(), &s3.env(&s3.address));
        let file = Source::of(versions::newest()).file.display().to_string();
        let id = place.run(&["snapshot", "import", &file]).ok().stdout_text().trim().to_owned();
        let (out, recipient) = (place.path("out"), place.recipient());
        let other = format!("{}-other", s3.url());
        let names = [
            ("{file}", &file),
            ("{id}", &id),
            ("{out}", &out),
            ("{recipient}", &recipient),
            ("{other}", &other),
        ];
        let signals = ["INT", "TERM"].into_iter().cycle();
        let cases =
            WAITING.iter().flat_map(|(args, parts)| parts.iter().map(move |part| (args, part)));
        for (number, ((args, part), signal)) in cases.zip(signals).enumerate() {
            // What an earlier command has read is asked for again.
            let cache = place.path(&format!("cache-{number}"));
            place.set("XDG_CACHE_HOME", &cache);
            let filled = args.iter().map(|word| {
                names
                    .iter()
                    .fold((*word).to_owned(), |word, (name, value)| word.replace(name, value))
            });
            let filled: Vec<String> = filled.collect();
            reached.store(false, Ordering::Relaxed);
            *wanted.lock().unwrap() = Some(part);
            let mut running = place.spawn(&filled.iter().map(String::as_str).collect::<Vec<_>>());
            let began = Instant::now();
            while !reached.load(Ordering::Relaxed) {
                let waited = began.elapsed() < Duration::from_secs(20);
                assert!(
                    waited && running.alive(),
                    "{args:?} never asks for {part}: {}",
                    running.log()
                );
                std::thread::sleep(Duration::from_millis(5));
            }
            // What follows the request is under way.
            std::thread::sleep(Duration::from_millis(100));
            let signalled = Instant::now();
            running.signal(signal);
            let code = running.wait();
            let took = signalled.elapsed();
            assert_eq!(code, 130, "{args:?} at {part}: {}", running.log());
            assert!(took < LIMIT, "{args:?} at {part}: {took:?} after {signal}");
            *wanted.lock().unwrap() = None;
            s3.quirks.is_frozen.store(false, Ordering::Relaxed);
            assert!(!std::path::Path::new(&out).exists(), "{args:?} at {part} left something");
        }
    }
}
