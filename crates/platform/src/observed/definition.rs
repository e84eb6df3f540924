//! Follows the references in the definition of a recorded container, or of the unit that runs one.

use std::path::{Path, PathBuf};

use super::compose;
use super::record::{Container, Record, Starter};
use crate::file_flags::parse_flags;
use crate::kubeadm::named_files::Naming;
use crate::systemd::units::{Service, UnitFiles};

/// Calls `read` with each file that the member's definition names. It returns the contents.
/// Returns the YAML files that cannot be parsed.
pub(crate) fn visit(
    record: &Record,
    units: &UnitFiles<'_>,
    mut read: impl FnMut(&Path, Naming) -> Option<Vec<u8>>,
) -> Vec<PathBuf> {
    match &record.starter {
        Starter::Container(Container { compose: Some(project), .. }) => {
            compose::visit(project, &mut read)
        }
        Starter::Unit(name) => {
            let Ok(Some(service)) = Service::read(name, units) else { return Vec::new() };

            // The record has the program only if that is a script.
            let mut script = String::new();
            if let Some(path) = record.files.iter().find(|file| **file == service.program)
                && let Ok(Some(text)) = units.read(path)
            {
                script = text;
            }

            for path in environment_files(&service.arguments, &script) {
                read(&service.working_dir.join(path), Naming::Flag);
            }
            Vec::new()
        }
        Starter::Container(_) | Starter::Unknown => Vec::new(),
    }
}

/// Returns the values of the `--env-file` flags of a container engine.
fn environment_files(arguments: &[String], script: &str) -> Vec<String> {
    let mut words = arguments.to_vec();
    for line in script.lines() {
        if !line.trim_start().starts_with('#') {
            words.extend(line.split_whitespace().map(|word| word.replace(['"', '\''], "")));
        }
    }

    parse_flags(&words).filter(|(name, _)| name == "env-file").map(|(_, path)| path).collect()
}

#[cfg(test)]
mod tests {
    use etcdr_repository::{FileContent, HostFile};

    use super::super::record::tests::record;
    use super::*;

    #[test]
    fn environment_files_of_a_unit_that_runs_a_container_are_found() {
        let script = "#!/bin/sh\n# --env-file=/old\ndocker run \\\n --env-file='/s.env' \\\n etcd";
        for (command, expected) in [
            ("/bin/docker run --env-file /a --env-file=b etcd", "/a /srv/b"),
            ("/script", "/s.env"),
            ("/bin/etcd --name=a", ""),
        ] {
            let unit = format!("[Service]\nWorkingDirectory=/srv\nExecStart={command}");
            let texts = [("/etc/systemd/system/a.service", unit.as_str()), ("/script", script)];
            let files = texts.map(|(path, text)| {
                let content = FileContent::Bytes(text.into());
                HostFile { path: path.into(), mode: 0o644, uid: 0, gid: 0, content }
            });
            let starter = Starter::Unit("a.service".to_owned());
            let record = Record { starter, files: vec!["/script".into()], ..record() };

            let mut found = Vec::new();
            visit(&record, &UnitFiles::saved("host", &files), |path, _| {
                found.push(path.display().to_string());
                None
            });
            assert_eq!(found.join(" "), expected, "{command}");
        }
    }
}
