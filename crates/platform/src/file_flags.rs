//! Finds the files that the flags of etcd and other Go programs name.

use std::collections::BTreeMap;

/// etcd's flags whose value is one file. `--help` of etcd 3.4 and 3.5 lists them.
const ETCD_FLAGS: [&str; 12] = [
    "cert-file",
    "client-cert-file",
    "client-crl-file",
    "client-key-file",
    "key-file",
    "peer-cert-file",
    "peer-client-cert-file",
    "peer-client-key-file",
    "peer-crl-file",
    "peer-key-file",
    "peer-trusted-ca-file",
    "trusted-ca-file",
];

/// The flags of kube-apiserver 1.34 whose value is one file that it needs to start.
const API_SERVER_FLAGS: [&str; 26] = [
    "admission-control-config-file",
    "audit-policy-file",
    "audit-webhook-config-file",
    "authentication-config",
    "authentication-token-webhook-config-file",
    "authorization-config",
    "authorization-policy-file",
    "authorization-webhook-config-file",
    "client-ca-file",
    "egress-selector-config-file",
    "encryption-provider-config",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-keyfile",
    "kubelet-certificate-authority",
    "kubelet-client-certificate",
    "kubelet-client-key",
    "oidc-ca-file",
    "proxy-client-cert-file",
    "proxy-client-key-file",
    "requestheader-client-ca-file",
    "service-account-signing-key-file",
    "tls-cert-file",
    "tls-private-key-file",
    "token-auth-file",
    "tracing-config-file",
];

/// The flags for which every occurrence counts. For any other flag, only the last one does.
const REPEATABLE_FLAGS: [&str; 2] = ["service-account-key-file", "tls-sni-cert-key"];

/// Returns the files that the program needs to start, given its flags in order.
pub(crate) fn required_files<'a>(flags: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<&'a str> {
    let mut last_values = BTreeMap::new();
    let mut repeated = Vec::new();
    for (name, value) in flags {
        if REPEATABLE_FLAGS.contains(&name) {
            repeated.push((name, value));
        } else {
            last_values.insert(name, value);
        }
    }

    let mut files = Vec::new();
    for (name, value) in last_values.into_iter().chain(repeated) {
        files.extend(files_in(name, value));
    }
    // The kubelet expands `$(NAME)`, possibly from sources that only the API server has.
    files.retain(|path| !path.is_empty() && !path.contains("$("));
    files
}

/// Returns `true` if an unknown flag, or one whose file is optional, looks as if it names a file.
pub(crate) fn may_name_file(name: &str) -> bool {
    let suffixes = ["file", "config", "certificate", "key"];
    suffixes.iter().any(|suffix| name.ends_with(suffix))
        && !name.contains("log")
        && !REPEATABLE_FLAGS.contains(&name)
}

/// Splits `--name=value` or `--name`. Go's flag parser also accepts a single dash.
pub(crate) fn split_flag(word: &str) -> Option<(&str, Option<&str>)> {
    let flag = word.strip_prefix('-')?.trim_start_matches('-');
    match flag.split_once('=') {
        Some((name, value)) => Some((name, Some(value))),
        None => Some((flag, None)),
    }
}

/// Returns the name and value of each flag in a command line. A flag without a value is `true`.
/// Kubernetes reads `_` in a name as `-`.
pub(crate) fn parse_flags(words: &[String]) -> impl Iterator<Item = (String, String)> {
    let mut flags = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let Some((name, attached_value)) = split_flag(word) else { continue };
        let value = if let Some(value) = attached_value {
            value
        } else if let Some(next) = words.get(index + 1)
            && !next.starts_with('-')
        {
            next
        } else {
            "true"
        };
        flags.push((name.replace('_', "-"), value.to_owned()));
    }
    flags.into_iter()
}

fn files_in<'a>(name: &str, value: &'a str) -> Vec<&'a str> {
    match name {
        // CERTIFICATE,KEY[:DOMAIN,...]
        "tls-sni-cert-key" => {
            let pair = value.split(':').next().unwrap_or_default();
            pair.split(',').map(str::trim).collect()
        }
        // jwt,pub-key=FILE,priv-key=FILE,...
        "auth-token" => value
            .split(',')
            .filter_map(|option| {
                option.strip_prefix("pub-key=").or(option.strip_prefix("priv-key="))
            })
            .collect(),
        "service-account-key-file" => vec![value],
        _ if ETCD_FLAGS.contains(&name) || API_SERVER_FLAGS.contains(&name) => vec![value],
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_read_as_their_programs_read_them() {
        let cases = [
            ("tls-sni-cert-key=/a,/b:x.example,*.y.example tls-sni-cert-key=/c,/d", "/a /b /c /d"),
            ("service-account-key-file=/a service-account-key-file=/b", "/a /b"),
            ("tls-cert-file=/overridden tls-cert-file=/a", "/a"),
            ("tls-cert-file=/overridden tls-cert-file=", ""),
            ("kubelet-certificate-authority=/a client-crl-file=/b", "/b /a"),
            ("auth-token=jwt,pub-key=/a,priv-key=/b,sign-method=RS256", "/a /b"),
            ("auth-token=simple runtime-config=/all=true audit-log-path=/log", ""),
            ("oidc-ca-file=/pki/$(NAME).crt peer-ca-file=/gated vendor-key=/unknown", ""),
        ];
        for (flags, expected) in cases {
            let files = required_files(flags.split(' ').filter_map(|flag| flag.split_once('=')));
            assert_eq!(files.join(" "), expected, "{flags}");
        }
    }
}
