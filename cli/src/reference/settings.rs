//! Renders the settings from the JSON Schema of the configuration file.

use etcdr_schemas::config::Config;
use serde_json::Value;

use super::{definition, join_paragraphs, markdown_paragraphs};

/// Returns the top-level settings, followed by each section in alphabetical order.
pub(super) fn render() -> String {
    let root = serde_json::to_value(schemars::schema_for!(Config)).unwrap();
    let (sections, settings): (Vec<_>, Vec<_>) =
        properties(&root).partition(|(_, setting)| has_properties(value_type(&root, setting)));

    let links: Vec<_> = sections.iter().map(|(name, _)| format!("[{name}](#{name})")).collect();
    let mut text = format!("## Top level\n\nSections: {}\n\n", links.join(" · "));
    text.extend(settings.iter().map(|(name, setting)| render_setting(&root, name, setting)));

    for (name, section) in sections {
        let section_type = value_type(&root, section);
        let mut paragraphs = description(section_type);
        if is_list(section) {
            paragraphs.push("This section is a list. Each entry has these settings:".to_owned());
        }
        text += &format!("\n## {name}\n\n{}\n\n", join_paragraphs(&paragraphs, ""));
        text += &render_children(&root, name, section);
    }
    text
}

/// Renders the setting at `path`, followed by the settings that it contains.
fn render_setting(root: &Value, path: &str, setting: &Value) -> String {
    let setting_type = value_type(root, setting);
    let mut paragraphs = description(setting);
    // The possible values follow the summary, so that they do not join a list in the details.
    paragraphs.splice(1..1, variants(setting_type));

    let term = format!("`{path}`{}", default_text(&setting["default"]));
    let mut sections = properties(root).filter(|(_, section)| section["$ref"].is_string());
    match sections.find(|(_, section)| value_type(root, section) == setting_type) {
        Some((name, _)) if has_properties(setting_type) => {
            paragraphs.push(format!("It has the same settings as [{name}](#{name})."));
            definition(&term, &paragraphs)
        }
        _ => definition(&term, &paragraphs) + &render_children(root, path, setting),
    }
}

fn render_children(root: &Value, path: &str, parent: &Value) -> String {
    let brackets = if is_list(parent) { "[]" } else { "" };
    properties(value_type(root, parent))
        .map(|(name, child)| render_setting(root, &format!("{path}{brackets}.{name}"), child))
        .collect()
}

/// Formats a default, unless it is empty or belongs to a group of settings.
fn default_text(default: &Value) -> String {
    let text = match default {
        Value::Null | Value::Object(_) => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    if text.is_empty() || text == "[]" { String::new() } else { format!(" (default: `{text}`)") }
}

/// Returns the type of a setting's value or list items, following references and ignoring `null`.
fn value_type<'a>(root: &'a Value, schema: &'a Value) -> &'a Value {
    let referenced = schema["$ref"].as_str().and_then(|name| root.pointer(name.strip_prefix('#')?));
    let inner = referenced.or_else(|| schema.get("items")).or_else(|| schema["anyOf"].get(0));
    inner.map_or(schema, |inner| value_type(root, inner))
}

fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema["properties"].as_object().into_iter().flatten()
}

fn has_properties(schema: &Value) -> bool {
    schema["properties"].is_object()
}

fn is_list(schema: &Value) -> bool {
    schema["type"] == "array"
}

/// Returns a list item for each variant of an enum.
pub(super) fn variants(schema: &Value) -> Vec<String> {
    let item = |variant: &Value| {
        format!("- `{}`: {}", variant["const"].as_str().unwrap(), description(variant).join(" "))
    };
    schema["oneOf"].as_array().into_iter().flatten().map(item).collect()
}

pub(super) fn description(schema: &Value) -> Vec<String> {
    markdown_paragraphs(schema["description"].as_str().expect("a doc comment"))
}
