//! Asks Docker or podman about a container. Both have the same commands and JSON fields.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::cgroup::Engine;
use super::record::{Compose, Container};
use crate::platform::process::rebase;
use crate::platform::program::run_program;
use crate::platform::status::{QUERY_TIMEOUT, query};
use crate::support::response_timeout::response_timeout;

/// The output of `container inspect` for one container.
pub(super) struct Inspection(Value);

/// Returns a container's details, `None` if it does not exist, or the engine's error.
pub(super) async fn inspect(engine: Engine, name: &str) -> Result<Option<Inspection>, String> {
    let arguments = ["container", "inspect", "--", name];
    // An engine that has just started takes longer than systemd.
    let output = response_timeout(4 * QUERY_TIMEOUT, run_program(engine.program(), &arguments));
    match output.await.map_err(|_| format!("{} does not respond", engine.program()))? {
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
        let [details]: [Value; 1] = serde_json::from_str(text).map_err(|it| it.to_string())?;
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
        self.state("Pid").as_i64()?.try_into().ok().filter(|pid| *pid > 0)
    }

    pub(super) fn label(&self, name: &str) -> Option<&str> {
        self.get("/Config/Labels").get(name)?.as_str()
    }

    pub(super) fn container(&self, engine: Engine) -> Container {
        let name = self.get("/Name").as_str().unwrap_or_default().trim_start_matches('/');
        Container { engine, name: name.to_owned(), compose: self.compose() }
    }

    fn compose(&self) -> Option<Compose> {
        let label = |name: &str| self.label(&format!("com.docker.compose.{name}"));
        let directory = PathBuf::from(label("project.working_dir")?);
        let paths = |list: &str| {
            list.split(',').filter(|it| !it.is_empty()).map(|it| directory.join(it)).collect()
        };
        Some(Compose {
            project: label("project")?.to_owned(),
            service: label("service")?.to_owned(),
            files: paths(label("project.config_files")?),
            env_files: paths(label("project.environment_file").unwrap_or_default()),
            directory,
        })
    }

    /// Returns the URLs on the host that lead to a URL on which the container listens.
    pub(super) fn published_urls(&self, url: &str) -> Vec<String> {
        let scheme = url.split(':').next().unwrap_or_default();
        let port = url.trim_end_matches('/').rsplit(':').next().unwrap_or_default();
        let bindings = self.get("/NetworkSettings/Ports").get(format!("{port}/tcp"));
        let to_url = |binding: &Value| {
            let host = match binding.get("HostIp")?.as_str()? {
                "" | "0.0.0.0" => "127.0.0.1".to_owned(),
                "::" => "[::1]".to_owned(),
                address if address.contains(':') => format!("[{address}]"),
                address => address.to_owned(),
            };
            Some(format!("{scheme}://{host}:{}", binding.get("HostPort")?.as_str()?))
        };
        bindings.and_then(Value::as_array).into_iter().flatten().filter_map(to_url).collect()
    }

    /// Returns the host's path of a `path` in the container, if that is in a volume.
    pub(super) fn host_path(&self, path: &Path) -> Option<PathBuf> {
        let mounts = self.get("/Mounts").as_array()?.iter().filter_map(|mount| {
            let field = |name| mount.get(name)?.as_str().map(Path::new);
            let point = field("Destination")?;
            Some((point.as_os_str().len(), rebase(path, point, field("Source")?)?))
        });
        mounts.max().map(|(_, path)| path).filter(|path| path.is_absolute())
    }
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
