//! A stub resolver for SRV records, which the C library's `getaddrinfo` cannot look up.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use super::message::{self, SrvRecord, SrvResponse};

const DNS_QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_DNS_QUERY_ATTEMPTS: usize = 2;
/// The number of name servers that resolv.conf(5) allows.
const MAX_NAME_SERVERS: usize = 3;
/// The number of search domains that Kubernetes allows.
const MAX_SEARCH_DOMAINS: usize = 32;
const MAX_RESOLV_CONF_BYTES: u64 = 64 << 10;
const DNS_PORT: u16 = 53;

/// A DNS stub resolver with the settings from `/etc/resolv.conf`.
#[derive(Debug)]
pub(super) struct DnsResolver {
    name_servers: Vec<SocketAddr>,
    search_domains: Vec<String>,
    /// The number of dots that a name needs to be tried as an absolute name before the search list.
    ndots: usize,
}

impl DnsResolver {
    /// Reads `/etc/resolv.conf`. If the file is missing, uses the name server on localhost.
    pub(super) async fn from_resolv_conf() -> Self {
        let mut bytes = Vec::new();
        let read = async {
            let file = tokio::fs::File::open("/etc/resolv.conf").await?;
            file.take(MAX_RESOLV_CONF_BYTES).read_to_end(&mut bytes).await
        };
        if let Err(error) = read.await {
            tracing::debug!(%error, "cannot read /etc/resolv.conf");
        }
        Self::parse(&String::from_utf8_lossy(&bytes))
    }

    fn parse(config: &str) -> Self {
        let mut resolver = Self { name_servers: Vec::new(), search_domains: Vec::new(), ndots: 1 };
        for line in config.lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    let address = words.next().and_then(|word| word.parse::<IpAddr>().ok());
                    resolver.name_servers.extend(address.map(|ip| SocketAddr::new(ip, DNS_PORT)));
                }
                Some("search" | "domain") => {
                    resolver.search_domains =
                        words.take(MAX_SEARCH_DOMAINS).map(str::to_owned).collect();
                }
                Some("options") => {
                    let ndots = words.find_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    resolver.ndots = ndots.unwrap_or(resolver.ndots);
                }
                _ => {}
            }
        }

        resolver.name_servers.truncate(MAX_NAME_SERVERS);
        if resolver.name_servers.is_empty() {
            resolver.name_servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        resolver
    }

    /// Looks up the SRV records for `name` and sorts them by priority. Fails if there are none.
    pub(super) async fn lookup_srv(&self, name: &str, id: u16) -> io::Result<Vec<SrvRecord>> {
        for candidate in self.absolute_names_to_try(name) {
            // Stop at the first failure, because a later candidate might be a different cluster.
            let mut records =
                self.query_name_servers(&message::encode_srv_query(&candidate, id)?).await?;
            if !records.is_empty() {
                records.sort();
                return Ok(records);
            }
        }
        Err(io::Error::new(io::ErrorKind::NotFound, "no SRV records found"))
    }

    /// Returns the absolute names to try for `name`, in search order.
    fn absolute_names_to_try(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }

        let domains = self.search_domains.iter().map(|domain| domain.trim_end_matches('.'));
        let domains = domains.filter(|domain| !domain.is_empty());
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let position = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(position, name.to_owned());
        names
    }

    /// Sends a query to each name server in turn, and returns the first successful response.
    async fn query_name_servers(&self, query: &[u8]) -> io::Result<Vec<SrvRecord>> {
        let mut last_error = io::ErrorKind::TimedOut.into();
        for server in std::iter::repeat_n(&self.name_servers, MAX_DNS_QUERY_ATTEMPTS).flatten() {
            let result =
                tokio::time::timeout(DNS_QUERY_TIMEOUT, query_name_server(*server, query)).await;
            match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(records) => return Ok(records),
                Err(error) => {
                    last_error = io::Error::other(format!("name server {server}: {error}"));
                }
            }
        }
        Err(last_error)
    }
}

/// Sends a query over UDP, and over TCP if the response is truncated.
async fn query_name_server(server: SocketAddr, query: &[u8]) -> io::Result<Vec<SrvRecord>> {
    let local: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((local, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = Vec::with_capacity(u16::MAX.into());
    socket.recv_buf(&mut response).await?;
    if let SrvResponse::Records(records) = message::decode_srv_response(query, &response)? {
        return Ok(records);
    }

    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    match message::decode_srv_response(query, &response)? {
        SrvResponse::Records(records) => Ok(records),
        SrvResponse::Truncated => Err(io::Error::other("the DNS response is truncated")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_list_applies_as_resolv_conf_specifies() {
        let cases: [(&str, &str, &[&str]); 5] = [
            ("", "a.b", &["a.b"]),
            ("search x y. # z", "a.b", &["a.b", "a.b.x", "a.b.y"]),
            ("search x .\noptions edns0 ndots:5", "a.b", &["a.b.x", "a.b"]),
            ("search x\ndomain y", "a", &["a.y", "a"]),
            ("search x", "a.b.", &["a.b"]),
        ];
        for (config, name, expected) in cases {
            assert_eq!(
                DnsResolver::parse(config).absolute_names_to_try(name),
                expected,
                "{config}"
            );
        }
    }

    #[test]
    fn name_servers_default_to_this_host() {
        let servers = |config| DnsResolver::parse(config).name_servers;
        assert_eq!(servers("#nameserver 127.0.0.2"), ["127.0.0.1:53".parse().unwrap()]);
        assert_eq!(servers("nameserver ::1\nnameserver x"), ["[::1]:53".parse().unwrap()]);
    }
}
