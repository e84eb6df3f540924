//! Detects temporary conditions that prevent etcd from running, such as a full disk or a port in
//! use. etcd writes its own error message only to its log, which outlives the supervisor.

use std::io::ErrorKind;
use std::net::TcpListener;

use etcdr_restore_engine::restore::free_space;
use etcdr_schemas::address::socket_of;

use super::etcd_settings::EtcdSettings;

/// The space that etcd preallocates for the next WAL segment.
const WAL_SEGMENT_BYTES: u64 = 64_000_000;

/// Describes the first condition found that prevents etcd from running: a full disk, or an address
/// that etcd cannot listen on. Returns `None` if there is no such condition.
#[must_use]
pub fn find_startup_blocker(settings: &EtcdSettings) -> Option<String> {
    let dirs = [Some(settings.data_dir().to_owned()), settings.wal_dir()];
    let full_disk = dirs.iter().flatten().find_map(|dir| {
        let free_bytes =
            free_space(dir).ok().filter(|free_bytes| *free_bytes < WAL_SEGMENT_BYTES)?;
        Some(format!(
            "the disk that contains {} is full ({} MB free)",
            dir.display(),
            free_bytes / 1_000_000
        ))
    });

    full_disk.or_else(|| settings.listen_urls().iter().find_map(|url| bind_failure(url)))
}

/// Returns the reason why etcd cannot listen on `url`, if the address is in use or is not assigned
/// to this host.
fn bind_failure(url: &str) -> Option<String> {
    let address = socket_of(url)?;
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
    fn reports_only_unusable_listen_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let check = |urls: String, expected: Option<&str>| {
            let settings = json!({"data-dir": dir.path(), "listen-peer-urls": urls});
            let reason = find_startup_blocker(&EtcdSettings::from_file(settings).unwrap());
            let is_expected = match expected {
                Some(text) => reason.as_ref().is_some_and(|reason| reason.contains(text)),
                None => reason.is_none(),
            };
            assert!(is_expected, "{urls}: {reason:?}, not {expected:?}");
        };

        check(format!("http://127.0.0.1:{port}"), Some("another process is listening"));
        check(format!("http://127.0.0.1:0,https://localhost:{port}"), Some("another process"));
        // This address is reserved for documentation, so no host has it.
        check("http://192.0.2.1:2380".to_owned(), Some("192.0.2.1 is not assigned"));
        for url in ["http://127.0.0.1:0", "unix://x:1", "http://a-name:2380", "nonsense", ""] {
            check(url.to_owned(), None);
        }
    }
}
