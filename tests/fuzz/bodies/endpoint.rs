//! Fuzzes the parser for etcd endpoints.

use etcdr_node::ConnectOptions;

/// Checks that parsing does not panic, and that errors never reveal credentials.
pub(crate) fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Err(error) = ConnectOptions::new(text).check() {
        let message = error.to_string();
        let secret = text.rsplit_once('@').map(|(user, _)| user).filter(|user| user.len() > 12);
        assert!(secret.is_none_or(|user| !message.contains(user)), "{message}");
    }
}
