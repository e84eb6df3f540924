//! Finds the client endpoints of a cluster in DNS SRV records, as `etcdctl --discovery-srv` does.

mod message;
mod resolver;

use resolver::DnsResolver;

use crate::error::Error;

/// The SRV records that list a cluster's endpoints: `_etcd-client-ssl._tcp.DOMAIN` for those with
/// TLS, and `_etcd-client._tcp.DOMAIN` for the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrvDiscovery {
    /// The domain to query. The search list in `/etc/resolv.conf` applies unless the domain ends
    /// with a dot.
    pub domain: String,
    /// A suffix that distinguishes clusters in the same domain: `_etcd-client-SUFFIX._tcp.DOMAIN`.
    pub service_suffix: Option<String>,
    /// Whether to exclude endpoints without TLS.
    pub requires_tls: bool,
}

impl SrvDiscovery {
    /// Returns the URLs of the endpoints, those with TLS first. `query_id` should be random.
    ///
    /// # Errors
    /// Returns [`Error::Discovery`] if no endpoint is found.
    pub async fn endpoints(&self, query_id: u16) -> Result<Vec<String>, Error> {
        let resolver = DnsResolver::from_resolv_conf().await;
        let suffix = self.service_suffix.as_ref().map(|name| format!("-{name}"));
        let suffix = suffix.unwrap_or_default();
        let services = [("https", "etcd-client-ssl"), ("http", "etcd-client")];
        let services =
            services.iter().filter(|(scheme, _)| *scheme == "https" || !self.requires_tls);

        let mut endpoints = Vec::new();
        let mut failures = Vec::new();
        for (scheme, service) in services {
            let name = format!("_{service}{suffix}._tcp.{}", self.domain);
            match resolver.lookup_srv(&name, query_id).await {
                Ok(records) => endpoints.extend(
                    records.iter().map(|srv| format!("{scheme}://{}:{}", srv.target, srv.port)),
                ),
                Err(error) => failures.push(format!("{name}: {error}")),
            }
        }

        if endpoints.is_empty() {
            let reason = failures.join("; ");
            return Err(Error::Discovery { domain: self.domain.clone(), reason });
        }
        Ok(endpoints)
    }

    /// Returns the name to verify the members' certificates against, or `None` if TLS is not
    /// required. DNS is not authenticated, so the discovered host names cannot be trusted.
    #[must_use]
    pub fn server_name(&self) -> Option<String> {
        self.requires_tls.then(|| self.domain.trim_end_matches('.').to_owned())
    }
}
