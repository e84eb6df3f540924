//! `etcdr snapshot get --decode`: prints stored objects as manifests for kubectl.
//!
//! kubectl reads YAML 1.1, in which `no`, `0777` and `12:30` are not strings. So the YAML is
//! written here, and every string that is not an ordinary word is quoted.

use std::fmt::Write as _;
use std::io::Write as _;

use etcdr_backup::lookup::keyspace::KeyMatches;
use etcdr_restore_engine::kubernetes::{
    DecodedObject, Encoding, LOCAL_PROVIDERS, ManifestMetadata, encoding, to_manifest,
};
use etcdr_schemas::escape::{is_hidden, key_text, shortened};
use etcdr_schemas::{ExitCode, NoticeKind, Subcommand, message};
use etcdr_setup::support::at_rest::EncryptionConfig;
use serde_json::{Value, json};

use crate::exit::CliError;
use crate::failure::Result;
use crate::options::OutputFormat;
use crate::output;

/// The words that YAML 1.1 reads as a boolean or as null.
const YAML_RESERVED_WORDS: [&str; 9] =
    ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

/// Prints every object that can be decoded. Returns `true` if any object or field had to be
/// skipped.
pub(super) fn print_decoded_objects(
    search: &KeyMatches,
    encryption: &[EncryptionConfig],
    kept: ManifestMetadata,
    format: OutputFormat,
) -> Result<bool> {
    let mut manifests = Vec::new();
    let mut errors = Vec::new();
    let mut warnings = Vec::new();
    for (key, version) in &search.keys {
        match decode_kubernetes_object(key, &version.value, encryption, kept) {
            Ok(DecodedObject { json, unknown_fields, .. }) => {
                manifests.push(json);
                if !unknown_fields.is_empty() {
                    warnings.push(NoticeKind::GetUnknownFields.with(format!(
                        "the output lacks fields of {} that etcdr does not know: {}",
                        shortened(&key_text(key)),
                        unknown_fields.join(", ")
                    )));
                }
            }
            Err(error) => errors.push(error),
        }
    }
    if manifests.is_empty() && !errors.is_empty() {
        return Err(errors.swap_remove(0).into());
    }

    let text = match (format, &manifests[..]) {
        (OutputFormat::Json, [manifest]) => format!("{manifest:#}\n"),
        (OutputFormat::Json, _) => {
            format!("{:#}\n", json!({"apiVersion": "v1", "kind": "List", "items": manifests}))
        }
        _ => manifests.iter().map(to_yaml).collect::<Vec<_>>().join("---\n"),
    };
    let mut out = output::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()?;

    warnings.iter().for_each(output::print_notice);
    errors.iter().for_each(|error| output::print_stderr(format!("warning: {error}")));
    errors
        .first()
        .into_iter()
        .for_each(|error| output::print_stderr(error.diagnosis.next.to_string()));
    Ok(!errors.is_empty() || !warnings.is_empty())
}

/// Decrypts a stored value if necessary, and converts it into a Kubernetes manifest.
fn decode_kubernetes_object(
    key: &[u8],
    value: &[u8],
    encryption: &[EncryptionConfig],
    kept: ManifestMetadata,
) -> Result<DecodedObject, CliError> {
    let object = EncryptionConfig::object_with_any(encryption, key, value);
    if let Some(manifest) = to_manifest(&object, kept) {
        return Ok(manifest);
    }

    let describe = |cause| format!("cannot decode {}: {cause}", shortened(&key_text(key)));
    Err(match encoding(object.plaintext()) {
        Encoding::Encrypted { provider, .. } if LOCAL_PROVIDERS.contains(&provider) => {
            CliError::usage(
                describe(
                    "the value is encrypted at rest, and none of the available keys can decrypt \
                     it",
                ),
                "Pass --encryption-config FILE, where FILE is the API server's \
                 --encryption-provider-config file.",
            )
            .with_code(ExitCode::Key)
        }
        other => CliError::usage(
            describe(match other {
                Encoding::Unreadable(reason) => reason.text(),
                Encoding::Encrypted { .. } => {
                    "the value is encrypted by a KMS plugin or an unknown provider"
                }
                _ => "the object has an unknown kind or exceeds a limit of the decoder",
            }),
            message!["Run ", Subcommand::Open, " to read objects of any kind with kubectl."],
        ),
    })
}

fn to_yaml(manifest: &Value) -> String {
    let mut text = String::new();
    write_yaml_value(&mut text, manifest, 0, "");
    text
}

/// Writes a value as YAML, followed by a newline. `separator` precedes a scalar; if it is empty, a
/// collection starts on the current line. The JSON parser has already bounded the recursion depth.
fn write_yaml_value(text: &mut String, value: &Value, indent: usize, separator: &str) {
    let start_item = |text: &mut String, index: usize| {
        if index == 0 && !separator.is_empty() {
            text.push('\n');
        }
        if index > 0 || !separator.is_empty() {
            text.push_str(&" ".repeat(indent));
        }
    };

    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (index, (name, field)) in fields.iter().enumerate() {
                start_item(text, index);
                *text += &(format_inline_yaml_string(name) + ":");
                write_yaml_value(text, field, indent + 2, " ");
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                start_item(text, index);
                text.push_str("- ");
                write_yaml_value(text, item, indent + 2, "");
            }
        }
        Value::String(string) if can_use_literal_block(string) => {
            *text += &format!("{separator}|{}\n", if string.ends_with('\n') { "" } else { "-" });
            for line in string.lines() {
                let indent = if line.is_empty() { 0 } else { indent };
                *text += &format!("{}{line}\n", " ".repeat(indent));
            }
        }
        Value::String(string) => {
            *text += &format!("{separator}{}\n", format_inline_yaml_string(string));
        }
        scalar => *text += &format!("{separator}{scalar}\n"),
    }
}

/// Returns `true` if a YAML literal block reproduces the string without further indicators.
fn can_use_literal_block(string: &str) -> bool {
    string.contains('\n')
        && !string.starts_with(char::is_whitespace)
        && !string.ends_with("\n\n")
        && !string.contains(|c| c != '\n' && needs_yaml_escape(c))
        && !string.lines().any(|line| line.ends_with(' '))
}

/// Formats a string as a single-line YAML scalar, quoted unless it is an ordinary word.
fn format_inline_yaml_string(string: &str) -> String {
    let is_word = string.starts_with(|c: char| c.is_ascii_alphabetic())
        && string.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
        && !YAML_RESERVED_WORDS.iter().any(|word| word.eq_ignore_ascii_case(string));
    if is_word {
        return string.to_owned();
    }

    let mut quoted = String::from('"');
    for c in string.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted.push_str("\\n"),
            '\t' => quoted.push_str("\\t"),
            _ if needs_yaml_escape(c) => _ = write!(quoted, "\\U{:08x}", u32::from(c)),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}

fn needs_yaml_escape(c: char) -> bool {
    is_hidden(c) || matches!(c, '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_yaml_reads_back_as_the_same_object() {
        let strings = [
            "",
            "a",
            "No",
            "~",
            "0777",
            "12:30",
            "1e3",
            "a: b",
            "#",
            "\"\\",
            "a\nb",
            "a\n\n b\n",
            "a\n\n",
            " a\nb",
            "a \nb",
            "\n",
            "a\n---\nb",
            "\u{1b}[2J\r\t\u{85}\u{2028}ü",
            "<<",
        ];
        for string in strings {
            let object = json!({string: string, "list": [string, [string], {"a": string, "b": 1.5}],
                "empty": [{}, [], null], "map": {"a": {"b": [true]}}});
            let text = to_yaml(&object);
            assert!(!text.contains(|c| c != '\n' && is_hidden(c)), "{text}");
            assert_eq!(serde_saphyr::from_str::<Value>(&text).unwrap(), object, "{text}");
        }
        assert_eq!(to_yaml(&json!({"a": "on", "b": "x\ny\n"})), "a: \"on\"\nb: |\n  x\n  y\n");
    }
}
