//! Changes the saved files of a host so that a copy of it can affect nothing in its cluster.

use std::path::{Path, PathBuf};

use etcdr_repository::HostFile;

use super::agent_config;
use super::kubeadm::host::Host;
use super::kubeadm::saved_host;
use super::readdress::first_address;
use super::relocation::{MoveObstacle, text_of, with_text};
use super::saved::regular_file_content;
use crate::layout::{API_SERVER, ETCD};

mod api_server;
mod kms;

pub use kms::{KmsPlugin, find_kms_plugins};

/// An address at which nothing listens. A kubelet without an API server runs only static pods.
const NO_SERVER: &str = "https://127.0.0.1:1";

/// Returns `true` if this machine is a Node, or if that cannot be ruled out.
pub fn is_node(manifests: &Path) -> bool {
    manifests.with_file_name("kubelet.conf").try_exists().unwrap_or(true)
}

/// Returns the files that run only etcd, the API server and its KMS plug-ins. They
/// still have the address of the saved host, which the move replaces.
pub fn isolate(mut files: Vec<HostFile>) -> Result<Vec<HostFile>, MoveObstacle> {
    files.retain(|file| !agent_config::is_restored_config(file));
    let Some(host) = saved_host(&files) else { return Ok(files) };

    let mut manifests = PathBuf::new();
    if let Some(etcd) = files.iter().find(|file| file.path.ends_with(ETCD))
        && let Some(parent) = etcd.path.parent()
    {
        manifests = parent.to_owned();
    }
    let plugins = find_kms_plugins(&files);
    files.retain(|file| {
        !file.path.starts_with(&manifests)
            || plugins.iter().any(|plugin| plugin.manifest.as_ref() == Some(&file.path))
            || file.path.ends_with(ETCD)
            || file.path.ends_with(API_SERVER)
    });

    let own_server = match host.api_url() {
        Some((url, _)) => url,
        None => NO_SERVER.to_owned(),
    };
    let mut egress = None;
    for file in &mut files {
        if regular_file_content(file).is_none() {
            continue;
        }
        if file.path == manifests.join(API_SERVER) {
            let etcd = host.connect_options().endpoint;
            if let Some(pod) = &host.api_server
                && let Some((isolated, config)) = api_server::isolate(pod, &etcd, file)
            {
                *file = with_text(file, isolated.text().to_owned());
                egress = Some(config);
            } else {
                return Err(cannot_isolate("the API server's manifest cannot be adapted"));
            }
        } else if file.path.parent() == manifests.parent() && is_kubeconfig(file) {
            let server = if file.path.ends_with("kubelet.conf") { NO_SERVER } else { &own_server };
            *file = with_text(file, with_server(&text_of(file), server)?);
        }
    }
    if let Some(egress) = egress {
        files.push(egress);
    }

    if let Some(isolated) = saved_host(&files) {
        check_api_server(&isolated)?;
    }
    Ok(files)
}

fn is_kubeconfig(file: &HostFile) -> bool {
    file.path.extension().is_some_and(|extension| extension == "conf")
        && text_of(file).contains("clusters")
}

/// Returns a kubeconfig in which every cluster has this `server`.
fn with_server(kubeconfig: &str, server: &str) -> Result<String, MoveObstacle> {
    let mut text = String::new();
    for line in kubeconfig.lines() {
        if let Some((indent, _)) = line.split_once("server:")
            && indent.trim().is_empty()
        {
            text.extend([indent, "server: ", server]);
        } else if line.contains("server:") || line.contains("\"server\"") {
            return Err(cannot_isolate("a kubeconfig is not in the form that kubeadm writes"));
        } else {
            text.push_str(line);
        }
        text.push('\n');
    }
    Ok(text)
}

/// Checks that the API server uses no other etcd, and that the move gives it this host's address.
fn check_api_server(host: &Host) -> Result<(), MoveObstacle> {
    let Some(pod) = &host.api_server else { return Ok(()) };
    if pod.flag("etcd-servers") != Some(&host.connect_options().endpoint)
        || pod.flag("etcd-servers-overrides").is_some()
    {
        return Err(cannot_isolate("the API server would use another etcd"));
    }

    if let Some(advertised) = pod.flag("advertise-address")
        && let Some(address) = first_address(advertised)
        && Some(address) != first_address(&host.peer_urls)
    {
        return Err(cannot_isolate("the API server has another address than etcd"));
    }
    Ok(())
}

fn cannot_isolate(reason: &str) -> MoveObstacle {
    MoveObstacle::new(
        format!("a rehearsal could reach production, because {reason}"),
        "Rehearse in an isolated network, as in docs/how-to/rehearse.md.",
    )
}

#[cfg(test)]
mod tests {
    use etcdr_repository::FileContent;

    use super::*;

    fn file(name: &str, text: &str) -> HostFile {
        let path = Path::new("/etc/kubernetes").join(name);
        HostFile { path, mode: 0o600, uid: 0, gid: 0, content: FileContent::Bytes(text.into()) }
    }

    fn pod(program: &str, flags: &str) -> HostFile {
        let flags: String = flags.split(' ').flat_map(|flag| ["    - ", flag, "\n"]).collect();
        let text = format!(
            "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {program}\nspec:\n  containers:\n  \
             - name: {program}\n    command:\n    - {program}\n{flags}    volumeMounts:\n    \
             - {{name: all, mountPath: /data}}\n  volumes:\n  \
             - {{name: all, hostPath: {{path: /data}}}}\n"
        );
        file(&format!("manifests/{program}.yaml"), &text)
    }

    fn saved(api_server_flags: &str, kubeconfig: &str) -> Vec<HostFile> {
        let etcd = "--name=cp1 --data-dir=/data/etcd --listen-client-urls=https://127.0.0.1:2379 \
            --initial-advertise-peer-urls=https://10.0.0.1:2380";
        vec![
            pod("etcd", etcd),
            pod("kube-apiserver", &format!("--client-ca-file=/data/ca.crt {api_server_flags}")),
            pod("kube-controller-manager", "--v=1"),
            pod("kube-vip", "--v=1"),
            file("admin.conf", kubeconfig),
            file("kubelet.conf", kubeconfig),
            file("pki/ca.crt", "server: a"),
        ]
    }

    const KUBECONFIG: &str = "clusters:\n- cluster:\n    server: https://production:6443\n";
    const FLAGS: &str =
        "--advertise-address=10.0.0.1 --etcd-servers=https://production:2379,https://10.0.0.2:2379";

    #[test]
    fn copy_has_two_pods_and_no_way_to_production() {
        let files = isolate(saved(FLAGS, KUBECONFIG)).unwrap();
        let expected = [
            ("etcd.yaml", "--name=cp1"),
            ("kube-apiserver.yaml", "--etcd-servers=https://127.0.0.1:2379\n"),
            ("admin.conf", "    server: https://10.0.0.1:6443\n"),
            ("kubelet.conf", "    server: https://127.0.0.1:1\n"),
            ("ca.crt", "server: a"),
            ("etcdr-rehearsal-egress.json", "/data/no-egress"),
        ];
        assert_eq!(files.len(), expected.len());
        for (file, (name, part)) in files.iter().zip(expected) {
            let text = text_of(file);
            assert!(file.path.ends_with(name) && text.contains(part), "{name}: {text}");
            assert!(!text.contains("production"), "{name}: {text}");
        }
    }

    #[test]
    fn api_server_keeps_no_flag_that_calls_production() {
        let rbac = "--authorization-mode=Node,RBAC\n";
        for (flags, kept) in [
            ("--kubelet-client-key=/production.key --kubelet-port=1", "--kubelet-port=1"),
            ("--proxy-client-cert-file /production.crt --v=2", "--v=2"),
            ("--audit_webhook_config_file=/production --audit-log-path=-", "--audit-log-path=-"),
            ("--oidc-issuer-url=https://production", ""),
            ("--authentication-token-webhook-config-file=/production", ""),
            ("--authentication-config=/production --tracing-config-file=/production", ""),
            ("--egress-selector-config-file=/production", ""),
            ("--authorization-mode=Node,Webhook,RBAC", rbac),
            ("--authorization-mode=Webhook --authorization-webhook-config-file=/production", rbac),
            ("--authorization-config=/production", rbac),
            ("--enable-admission-plugins=ImagePolicyWebhook,NodeRestriction", "=NodeRestriction"),
        ] {
            let files = isolate(saved(&format!("{FLAGS} {flags}"), KUBECONFIG)).unwrap();
            let text = text_of(&files[1]);
            assert!(!text.contains("production") && !text.contains("Webhook"), "{text}");
            let egress = "--egress-selector-config-file=/data/etcdr-rehearsal-egress.json";
            assert!(text.contains(kept) && text.contains(egress), "{text}");
        }
    }

    #[test]
    fn only_the_pod_that_serves_a_kms_socket_is_kept() {
        for (socket, flag, volume, is_kept) in [
            ("/run/kms.sock", "--listen=unix:///run/kms.sock", "/run", true),
            ("/run/vault/kms.sock", "--config=/etc/vault", "/run/vault", true),
            ("/@kms", "--listen=unix:///@kms", "/data", true),
            ("/run/kms.sock", "--v=1", "/run", false),
            ("/var/run/kms.sock", "--listen=/var/run/other.sock", "/var/run", false),
        ] {
            let flags = format!("{FLAGS} --encryption-provider-config=/data/encryption.yaml");
            let mut files = saved(&flags, KUBECONFIG);
            let provider = format!("kms: {{name: a, endpoint: 'unix://{socket}'}}");
            let config = format!("resources: [{{resources: [secrets], providers: [{provider}]}}]");
            files.push(file("/data/encryption.yaml", &config));
            let plugin = pod("plugin", flag);
            let text = text_of(&plugin).replace("{path: /data}", &format!("{{path: {volume}}}"));
            files.push(with_text(&plugin, text));

            let files = isolate(files).unwrap();
            let pods = files.iter().filter(|file| file.path.parent() == plugin.path.parent());
            assert_eq!(pods.count(), 2 + usize::from(is_kept), "{socket} {flag} {volume}");
            let [found] = &find_kms_plugins(&files)[..] else { panic!("{socket}") };
            assert_eq!(found.manifest.is_some(), is_kept, "{socket} {flag} {volume}");
        }
    }

    #[test]
    fn files_that_could_reach_production_are_refused() {
        let overrides = format!("{FLAGS} --etcd-servers-overrides=/events#https://10.0.0.2:2379");
        for (flags, kubeconfig, reason) in [
            (overrides.as_str(), KUBECONFIG, "another etcd"),
            (&FLAGS.replace("address=10.0.0.1", "address=10.1.0.1"), KUBECONFIG, "another address"),
            (FLAGS, "clusters: [{cluster: {server: 'https://production'}}]", "a kubeconfig"),
            (FLAGS, r#"{"clusters": [{"cluster": {"server": "https://a"}}]}"#, "a kubeconfig"),
        ] {
            let obstacle = isolate(saved(flags, kubeconfig)).unwrap_err();
            assert!(obstacle.reason.contains(reason), "{}", obstacle.reason);
        }
    }
}
