//! What keeps an etcd from running and may pass: a full disk, a port that is taken. etcd's own
//! words are in the log only, which outlives us.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use etcdr_restore_engine::restore::free_space;

use super::etcd_settings::EtcdSettings;

/// What etcd allocates at once for the next segment of its log, in bytes.
const SEGMENT: u64 = 64_000_000;

/// The first thing that is found.
#[must_use]
pub fn hindrance(settings: &EtcdSettings) -> Option<String> {
    let dirs = [Some(settings.data_dir().to_owned()), settings.wal_dir()];
    let full = dirs.iter().flatten().find_map(|dir| {
        let left = free_space(dir).ok().filter(|left| *left < SEGMENT)?;
        Some(format!(
            "the disk that contains {} is full ({} MB free)",
            dir.display(),
            left / 1_000_000
        ))
    });
    full.or_else(|| settings.listens().iter().find_map(|url| taken(url)))
}

/// Why nothing can listen at an address.
fn taken(url: &str) -> Option<String> {
    let (_, address) = url.split_once("://")?;
    let address: SocketAddr = address.replace("localhost:", "127.0.0.1:").parse().ok()?;
    match TcpListener::bind(address).map_err(|error| error.kind()) {
        Err(ErrorKind::AddrInUse) => Some(format!("another process is listening on {address}")),
        Err(ErrorKind::AddrNotAvailable) => {
            Some(format!("the address {} is not assigned to this host", address.ip()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_in_the_way_is_named_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let check = |urls: String, expected: Option<&str>| {
            let settings = json!({"data-dir": dir.path(), "listen-peer-urls": urls});
            let found = hindrance(&EtcdSettings::of_file(settings).unwrap());
            let right = match expected {
                Some(words) => found.as_ref().is_some_and(|found| found.contains(words)),
                None => found.is_none(),
            };
            assert!(right, "{urls}: {found:?}, not {expected:?}");
        };
        check(format!("http://127.0.0.1:{port}"), Some("another process is listening"));
        check(format!("http://127.0.0.1:0,https://localhost:{port}"), Some("another process"));
        // Reserved for documentation: no machine has it.
        check("http://192.0.2.1:2380".to_owned(), Some("192.0.2.1 is not assigned"));
        for fine in ["http://127.0.0.1:0", "unix://x:1", "http://a-name:2380", "nonsense", ""] {
            check(fine.to_owned(), None);
        }
    }
}
