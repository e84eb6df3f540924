//! Reads the scheme, the host and the port of etcd's URLs.
//!
//! The parser is `http::Uri`, because it keeps each part as it was typed. etcd compares its URLs
//! as text, and a WHATWG parser would drop a default port and reject an IPv6 zone.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::Uri;

/// The parts of a URL, or of a `host:port` without a scheme.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The scheme, such as `https`.
    pub scheme: Option<String>,
    /// The host name or IP address. An IPv6 address has its brackets.
    pub host: String,
    /// The port, if the text has one.
    pub port: Option<u16>,
}

impl Address {
    /// Parses `text`. Returns `None` if it names no host, like the path of a socket.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let uri: Uri = text.trim().trim_end_matches('/').parse().ok()?;
        Some(Self {
            scheme: uri.scheme_str().map(str::to_owned),
            host: uri.host()?.to_owned(),
            port: uri.port_u16(),
        })
    }

    /// Returns the host without the brackets of an IPv6 address.
    #[must_use]
    pub fn bare_host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    /// Returns the host if it is an IP address. `localhost` is 127.0.0.1.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        if self.host == "localhost" {
            return Some(Ipv4Addr::LOCALHOST.into());
        }
        self.bare_host().parse().ok()
    }

    /// Returns `true` if the host is a loopback address, which every machine has.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_loopback())
    }
}

/// Returns the host of a URL. An IPv6 address has its brackets.
#[must_use]
pub fn host_of(url: &str) -> Option<String> {
    Some(Address::parse(url)?.host)
}

/// Returns the port of a URL.
#[must_use]
pub fn port_of(url: &str) -> Option<u16> {
    Address::parse(url)?.port
}

/// Returns the socket of one of etcd's listen URLs, whose host is an IP address or `localhost`.
#[must_use]
pub fn socket_of(url: &str) -> Option<SocketAddr> {
    let address = Address::parse(url)?;
    Some(SocketAddr::new(address.ip()?, address.port?))
}

/// Returns `true` if the host of a URL is a loopback address.
#[must_use]
pub fn is_loopback_url(url: &str) -> bool {
    Address::parse(url).is_some_and(|address| address.is_loopback())
}

/// Returns a URL with another port, and without its path.
#[must_use]
pub fn with_port(url: &str, port: u16) -> Option<String> {
    let Address { scheme, host, .. } = Address::parse(url)?;
    match scheme {
        Some(scheme) => Some(format!("{scheme}://{host}:{port}")),
        None => Some(format!("{host}:{port}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_stay_as_they_were_typed() {
        let cases = [
            ("https://CP1.example:2380", Some("https"), "CP1.example", Some(2380)),
            ("https://cp_1:443/", Some("https"), "cp_1", Some(443)),
            (" http://10.0.0.1:80 ", Some("http"), "10.0.0.1", Some(80)),
            ("http://[0:0::1]:2379", Some("http"), "[0:0::1]", Some(2379)),
            ("http://[fe80::1%25eth0]:2380", Some("http"), "[fe80::1%25eth0]", Some(2380)),
            ("unix://localhost:2379", Some("unix"), "localhost", Some(2379)),
            ("localhost:2379/", None, "localhost", Some(2379)),
            (":2379", None, "", Some(2379)),
            ("https://cp1", Some("https"), "cp1", None),
        ];
        for (text, scheme, host, port) in cases {
            let expected = Address { scheme: scheme.map(Into::into), host: host.into(), port };
            assert_eq!(Address::parse(text), Some(expected), "{text}");
        }
        for text in ["", "unix:///run/etcd.sock", "/run/etcd.sock", "http://a b:1"] {
            assert_eq!(Address::parse(text), None, "{text}");
        }
    }

    #[test]
    fn only_addresses_and_localhost_have_a_socket() {
        let cases = [
            ("http://localhost:2379", Some("127.0.0.1:2379"), true),
            ("http://127.0.0.2:1/", Some("127.0.0.2:1"), true),
            ("https://[::1]:2380", Some("[::1]:2380"), true),
            ("https://0.0.0.0:2380", Some("0.0.0.0:2380"), false),
            ("https://127.example:2380", None, false),
            ("https://10.0.0.1", None, false),
        ];
        for (url, socket, is_loopback) in cases {
            assert_eq!(socket_of(url), socket.map(|socket| socket.parse().unwrap()), "{url}");
            assert_eq!(is_loopback_url(url), is_loopback, "{url}");
        }
        assert_eq!(with_port("https://[::1]:2380/", 1).unwrap(), "https://[::1]:1");
    }
}
