//! Evaluates the forms of `NO_PROXY` that Go programs accept and the HTTP client ignores.
//!
//! The client itself handles domains, IP addresses and networks. See Go's
//! `golang.org/x/net/http/httpproxy` for the other forms.

use std::sync::OnceLock;

use url::{Host, Url};

static NO_PROXY: OnceLock<String> = OnceLock::new();

/// Sets the value of `NO_PROXY`. Like the proxy itself, it applies to the whole process.
pub fn set_no_proxy(list: String) {
    NO_PROXY.get_or_init(|| list);
}

/// Returns `true` if `NO_PROXY` exempts `url` from the proxy, in a form that the HTTP client would
/// ignore: `*`, `*.DOMAIN`, or a domain or an IP address with a port.
#[must_use]
pub fn bypasses_proxy(url: &str) -> bool {
    let Some(list) = NO_PROXY.get() else { return false };
    Url::parse(url).is_ok_and(|url| list.split(',').any(|entry| matches_entry(entry, &url)))
}

fn matches_entry(entry: &str, url: &Url) -> bool {
    let entry = entry.trim().to_ascii_lowercase();
    if entry == "*" {
        return true;
    }

    // An IPv6 address needs brackets to have a port.
    let with_port = entry
        .rsplit_once(':')
        .filter(|(host, _)| !host.contains(':') || host.starts_with('[') && host.ends_with(']'));
    let pattern = match with_port {
        Some((host, port)) if port.parse().ok() == url.port_or_known_default() => host,
        None if entry.starts_with("*.") => &entry,
        _ => return false,
    };

    match url.host() {
        Some(Host::Domain(host)) => {
            let suffix = pattern.strip_prefix("*.").or_else(|| pattern.strip_prefix('.'));
            host == pattern || host.ends_with(&format!(".{}", suffix.unwrap_or(pattern)))
        }
        Some(address) => Host::parse(pattern).is_ok_and(|listed| listed == address.to_owned()),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_match_as_in_go() {
        let cases = [
            ("*", "http://10.0.0.1:9000", true),
            ("*.corp.test", "https://s3.corp.test", true),
            ("*.corp.test", "https://a.b.corp.test", true),
            ("*.corp.test", "https://corp.test", false),
            ("*.corp.test", "https://evilcorp.test", false),
            (" S3.Corp.Test:9000", "http://s3.corp.test:9000", true),
            ("s3.corp.test:9000", "http://s3.corp.test:9001", false),
            ("corp.test:443", "https://s3.corp.test", true),
            ("corp.test:443", "http://s3.corp.test", false),
            (".corp.test:443", "https://corp.test", false),
            ("*.corp.test:443", "https://s3.corp.test", true),
            ("10.0.0.1:9000", "http://10.0.0.1:9000", true),
            ("10.0.0.1:9000", "http://10.0.0.11:9000", false),
            ("[fd00::1]:9000", "http://[fd00:0::1]:9000", true),
            ("fd00::9000", "http://[fd00::]:9000", false),
            (":9000", "http://s3.corp.test:9000", false),
            ("", "http://s3.corp.test", false),
        ];
        for (entry, url, expected) in cases {
            assert_eq!(matches_entry(entry, &url.parse().unwrap()), expected, "{entry} {url}");
        }
    }
}
