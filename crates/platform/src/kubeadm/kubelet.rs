//! The definition of a kubelet that does not run with kubeadm's configuration, as on a host of
//! external etcd. A replacement machine gets only the kubelet's unit from its packages.

use std::path::{Path, PathBuf};

use super::named_files::Naming;
use super::status::KUBELET_CONFIG;
use crate::Error;
use crate::file_flags::{may_name_file, parse_flags};
use crate::program::run_program;
use crate::systemd::units::{Service, UnitError, UnitFiles, defining_files};

pub(crate) const KUBELET_UNIT: &str = "kubelet.service";

/// Returns the kubelet's drop-ins and environment files, and the files that its flags name.
///
/// # Errors
/// Fails if a file of the unit cannot be read.
pub(crate) fn own_files(units: &UnitFiles<'_>) -> Result<Vec<(PathBuf, Naming)>, UnitError> {
    let (definition, arguments) = match Service::read(KUBELET_UNIT, units) {
        Ok(Some(service)) => (service.definition_files, service.arguments),
        Ok(None) | Err(UnitError::Unsupported(_)) => {
            (defining_files(KUBELET_UNIT, units), Vec::new())
        }
        Err(error @ UnitError::Unreadable { .. }) => return Err(error),
    };

    let flags: Vec<_> = parse_flags(&arguments).collect();
    let config = flags.iter().rfind(|(name, _)| name == "config");
    if config.is_some_and(|(_, path)| path == KUBELET_CONFIG) {
        return Ok(Vec::new());
    }

    // The unit itself would hide the package's, and name a program that may be elsewhere.
    let settings = definition.into_iter().filter(|path| !path.ends_with(KUBELET_UNIT));
    let mut files: Vec<_> = settings.map(|path| (path, Naming::Flag)).collect();
    for (name, path) in flags.iter().filter(|(name, _)| may_name_file(name)) {
        // The kubelet creates its kubeconfig, and its bootstrap kubeconfig is deleted afterward.
        files.push((path.into(), if name == "config" { Naming::Flag } else { Naming::Word }));
    }
    Ok(files)
}

pub(super) fn is_drop_in(path: &Path) -> bool {
    path.parent().is_some_and(|directory| directory.ends_with("kubelet.service.d"))
}

/// Starts the kubelet with its restored drop-ins, even if it has failed without them.
pub(super) async fn restart_with_new_definition() -> Result<(), Error> {
    for arguments in [&["daemon-reload"][..], &["restart", KUBELET_UNIT]] {
        if let Err(reason) = run_program("systemctl", arguments).await {
            return Err(Error::UnitFailed { unit: KUBELET_UNIT.to_owned(), reason });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use etcdr_repository::{FileContent, HostFile};

    use super::*;

    #[test]
    fn only_a_kubelet_with_settings_of_its_own_has_further_files() {
        const DROP_IN: &str = "/etc/systemd/system/kubelet.service.d/20-etcd.conf";
        let cases: [(&str, &[&str]); 5] = [
            ("Restart=always", &[]),
            ("ExecStart=\nExecStart=/k --config /c --kubeconfig=/d", &[DROP_IN, "/c", "/d"]),
            ("ExecStart=\nExecStart=/k --pod-manifest-path=/m", &[DROP_IN]),
            ("ExecStart=\nEnvironmentFile=/env\nExecStart=/k $ARGS", &[DROP_IN, "/env", "/e"]),
            ("ExecStart=\nExecStart=+/k", &[DROP_IN]),
        ];
        for (directives, expected) in cases {
            let texts = [
                (
                    "/lib/systemd/system/kubelet.service",
                    format!("[Service]\nExecStart=/k --config={KUBELET_CONFIG}"),
                ),
                (DROP_IN, format!("[Service]\n{directives}")),
                ("/env", "ARGS=--config=/e".to_owned()),
            ];
            let files = texts.map(|(path, text)| {
                let content = FileContent::Bytes(text.into());
                HostFile { path: path.into(), mode: 0o644, uid: 0, gid: 0, content }
            });
            let found = own_files(&UnitFiles::saved("host", &files)).unwrap();
            let paths: Vec<_> = found.iter().map(|(path, _)| path.to_str().unwrap()).collect();
            assert_eq!(paths, expected, "{directives}");
        }
    }
}
