//! Asks Docker or podman about a container. Both have the same commands and JSON fields.

use std::path::{Path, PathBuf};

use etcdr_node::response_timeout;
use serde_json::Value;

use super::cgroup::Engine;
use super::record::{Compose, Container};
use crate::process::rebase;
use crate::program::run_program;
use crate::status::{QUERY_TIMEOUT, query};

/// The output of `container inspect` for one container.
pub(super) struct Inspection(Value);

/// Returns a container's details, `None` if it does not exist, or the engine's error.
pub(super) async fn inspect(engine: Engine, name: &str) -> Result<Option<Inspection>, String> {
    let arguments = ["container", "inspect", "--", name];
    // An engine that has just started takes longer than systemd.
    let output = response_timeout(4 * QUERY_TIMEOUT, run_program(engine.program(), &arguments));
    let Ok(output) = output.await else {
        return Err(format!("{} does not respond", engine.program()));
    };

    match output {
        Ok(text) => Inspection::parse(&text).map(Some),
        Err(error) if error.to_lowercase().contains("no such container") => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the end of what a container has written since its last start.
pub(super) async fn read_log(container: &Container, inspection: &Inspection) -> String {
    let since = inspection.state("StartedAt").as_str().unwrap_or_default();
    // The engine repeats etcd's standard error on its own.
    let script = r#"exec "$0" logs --tail 200 --since "$1" -- "$2" 2>&1"#;
    query("sh", &["-c", script, container.engine.program(), since, &container.name]).await
}

impl Inspection {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let [details]: [Value; 1] =
            serde_json::from_str(text).map_err(|error| error.to_string())?;
        Ok(Self(details))
    }

    fn get(&self, pointer: &str) -> &Value {
        self.0.pointer(pointer).unwrap_or(&Value::Null)
    }

    pub(super) fn state(&self, field: &str) -> &Value {
        self.get(&format!("/State/{field}"))
    }

    /// Returns the ID of the container's first process, while it runs.
    pub(super) fn pid(&self) -> Option<i32> {
        let pid = i32::try_from(self.state("Pid").as_i64()?).ok()?;
        if pid > 0 { Some(pid) } else { None }
    }

    pub(super) fn label(&self, name: &str) -> Option<&str> {
        self.get("/Config/Labels").get(name)?.as_str()
    }

    pub(super) fn container(&self, engine: Engine) -> Container {
        let name = self.get("/Name").as_str().unwrap_or_default().trim_start_matches('/');
        Container { engine, name: name.to_owned(), compose: self.compose() }
    }

    fn compose(&self) -> Option<Compose> {
        let directory = PathBuf::from(self.compose_label("project.working_dir")?);
        let files = self.compose_label("project.config_files")?;
        let env_files = self.compose_label("project.environment_file").unwrap_or_default();
        Some(Compose {
            project: self.compose_label("project")?.to_owned(),
            service: self.compose_label("service")?.to_owned(),
            files: split_paths(files, &directory),
            env_files: split_paths(env_files, &directory),
            directory,
        })
    }

    fn compose_label(&self, name: &str) -> Option<&str> {
        self.label(&format!("com.docker.compose.{name}"))
    }

    /// Returns the URLs on the host that lead to a URL on which the container listens.
    pub(super) fn published_urls(&self, url: &str) -> Vec<String> {
        let scheme = url.split(':').next().unwrap_or_default();
        let port = url.trim_end_matches('/').rsplit(':').next().unwrap_or_default();
        let ports = self.get("/NetworkSettings/Ports");
        let Some(bindings) = ports[format!("{port}/tcp")].as_array() else { return Vec::new() };

        let mut urls = Vec::new();
        for binding in bindings {
            let Some(address) = binding["HostIp"].as_str() else { continue };
            let Some(host_port) = binding["HostPort"].as_str() else { continue };
            let host = match address {
                "" | "0.0.0.0" => "127.0.0.1".to_owned(),
                "::" => "[::1]".to_owned(),
                _ if address.contains(':') => format!("[{address}]"),
                _ => address.to_owned(),
            };
            urls.push(format!("{scheme}://{host}:{host_port}"));
        }
        urls
    }

    /// Returns the host's path of a `path` in the container, if that is in a volume.
    pub(super) fn host_path(&self, path: &Path) -> Option<PathBuf> {
        let mut candidates = Vec::new();
        for mount in self.get("/Mounts").as_array()? {
            if let Some(point) = mount["Destination"].as_str()
                && let Some(source) = mount["Source"].as_str()
                && let Some(on_host) = rebase(path, Path::new(point), Path::new(source))
            {
                candidates.push((point.len(), on_host));
            }
        }

        // The longest mount point covers the others.
        let (_, on_host) = candidates.into_iter().max()?;
        if on_host.is_absolute() { Some(on_host) } else { None }
    }
}

/// Returns the paths in a comma-separated `list`, which are relative to `directory`.
fn split_paths(list: &str, directory: &Path) -> Vec<PathBuf> {
    list.split(',').filter(|path| !path.is_empty()).map(|path| directory.join(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_of_both_engines_are_read() {
        // Docker prefixes the name with a slash, and podman may leave the address empty.
        for (name, address) in [("/app-etcd-1", "0.0.0.0"), ("app-etcd-1", "")] {
            let details = serde_json::json!([{
                "Name": name,
                "State": {"Pid": 0},
                "Config": {"Labels": {
                    "com.docker.compose.project": "app",
                    "com.docker.compose.service": "etcd",
                    "com.docker.compose.project.working_dir": "/app",
                    "com.docker.compose.project.config_files": "c.yaml",
                }},
                "Mounts": [
                    {"Source": "/volumes/a", "Destination": "/etcd"},
                    {"Source": "/volumes/b", "Destination": "/etcd/wal"},
                ],
                "NetworkSettings": {"Ports": {
                    "2379/tcp": [{"HostIp": address, "HostPort": "12379"}],
                    "2380/tcp": null,
                }},
            }]);
            let inspection = Inspection::parse(&details.to_string()).unwrap();

            let starter = super::super::record::Starter::Container;
            let recorded = super::super::record::tests::record().starter;
            assert_eq!(starter(inspection.container(Engine::Docker)), recorded);
            assert_eq!(inspection.pid(), None);
            let published = inspection.published_urls("https://0.0.0.0:2379");
            assert_eq!(published, ["https://127.0.0.1:12379"]);
            assert!(inspection.published_urls("http://0.0.0.0:2380").is_empty());
            for (path, expected) in [
                ("/etcd/data", Some("/volumes/a/data")),
                ("/etcd/wal", Some("/volumes/b")),
                ("/etcd2", None),
            ] {
                assert_eq!(inspection.host_path(path.as_ref()), expected.map(Into::into));
            }
        }
    }
}
