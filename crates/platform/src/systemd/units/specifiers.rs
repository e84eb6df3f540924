//! Replaces the specifiers of systemd.unit(5), such as `%H`, as the system manager does.

use std::path::Path;

use super::files::UnitFiles;
use super::syntax::parse_environment_file;

/// The character that takes the place of the `%` of a specifier whose value is unknown. That is an
/// error only if the text ends up in a setting that matters.
const UNKNOWN: char = '\u{f8ff}';
/// The machine ID of a host of which only saved files are known.
const SAVED_MACHINE_ID: &str = "00000000000000000000000000000000";

/// The source of the values for one unit.
pub(super) struct Specifiers<'a> {
    pub(super) unit: &'a str,
    /// The path of the unit file.
    pub(super) fragment: &'a Path,
    pub(super) files: &'a UnitFiles<'a>,
}

impl Specifiers<'_> {
    pub(super) fn expand(&self, text: &str) -> String {
        let mut expanded = String::new();
        let mut rest = text.chars();
        while let Some(character) = rest.next() {
            if character == '%' {
                let letter = rest.next().unwrap_or('%');
                match self.value(letter) {
                    Some(value) => expanded.push_str(&value),
                    None => expanded.extend([UNKNOWN, letter]),
                }
            } else {
                expanded.push(character);
            }
        }
        expanded
    }

    fn value(&self, letter: char) -> Option<String> {
        let stem = self.unit.trim_end_matches(".service");
        let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
        let last_component = prefix.rsplit('-').next()?;
        let short_host_name = self.files.host_name.split('.').next()?;

        let text = match letter {
            '%' => "%",
            'n' => self.unit,
            'N' => stem,
            'p' => prefix,
            'i' => instance,
            'j' => last_component,
            'P' => return unescape(prefix),
            'I' => return unescape(instance),
            'J' => return unescape(last_component),
            'f' => {
                let name = if instance.is_empty() { prefix } else { instance };
                return unescape(name).map(|path| format!("/{path}"));
            }
            'y' => self.fragment.to_str()?,
            'Y' => self.fragment.parent()?.to_str()?,
            'd' => return Some(format!("/run/credentials/{}", self.unit)),
            'H' => self.files.host_name,
            'l' => short_host_name,
            'q' => {
                let pretty = self.variable("/etc/machine-info", "PRETTY_HOSTNAME");
                return Some(pretty.unwrap_or_else(|| short_host_name.to_owned()));
            }
            'm' if !self.files.reads_disk => SAVED_MACHINE_ID,
            'm' => return self.read("/etc/machine-id").filter(|id| id.len() == 32),
            'v' => return self.read("/proc/sys/kernel/osrelease"),
            'a' if std::env::consts::ARCH == "x86_64" => "x86-64",
            'a' if std::env::consts::ARCH == "aarch64" => "arm64",
            'u' | 'g' => "root",
            'U' | 'G' => "0",
            'h' => "/root",
            'C' => "/var/cache",
            'D' => "/usr/share",
            'E' => "/etc",
            'L' => "/var/log",
            'S' => "/var/lib",
            't' => "/run",
            'T' => "/tmp",
            'V' => "/var/tmp",
            _ => return self.os_release_value(letter),
        };
        Some(text.to_owned())
    }

    fn os_release_value(&self, letter: char) -> Option<String> {
        let name = match letter {
            'o' => "ID",
            'w' => "VERSION_ID",
            'W' => "VARIANT_ID",
            'A' => "IMAGE_VERSION",
            'B' => "BUILD_ID",
            'M' => "IMAGE_ID",
            _ => return None,
        };
        let text = match self.read("/etc/os-release") {
            Some(text) => text,
            None => self.read("/usr/lib/os-release")?,
        };
        Some(parse_environment_file(&text).remove(name).unwrap_or_default())
    }

    fn variable(&self, file: &str, name: &str) -> Option<String> {
        parse_environment_file(&self.read(file)?).remove(name)
    }

    fn read(&self, file: &str) -> Option<String> {
        let Ok(Some(text)) = self.files.read(Path::new(file)) else { return None };
        Some(text.trim().to_owned())
    }
}

/// Turns a part of a unit's name back into a path. Escape sequences are not supported.
fn unescape(text: &str) -> Option<String> {
    if text.contains('\\') {
        return None;
    }
    Some(text.replace('-', "/"))
}

/// Returns an error if `text` depends on a specifier whose value is unknown, such as the boot ID.
pub(super) fn check_known(text: &str) -> Result<(), String> {
    if let Some((_, rest)) = text.split_once(UNKNOWN)
        && let Some(letter) = rest.chars().next()
    {
        return Err(format!("etcdr cannot determine the value of its specifier %{letter}"));
    }
    Ok(())
}
