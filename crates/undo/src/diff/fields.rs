//! Lists the fields in which two versions of an object differ.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_restore_engine::kubernetes::LAST_APPLIED_ANNOTATION;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::{ChangeKind, FieldDifference};
use serde_json::{Map, Value};
use similar::DiffTag;

use super::content::Content;
use super::{credentials, excerpt};

/// The maximum number of listed fields of one object.
const MAX_LISTED_FIELDS: usize = 100;
/// The maximum size of a value that is shown, as JSON.
const MAX_VALUE_BYTES: usize = 32 << 10;
/// The fields that identify an item of a list, in order of preference.
const ITEM_NAME_FIELDS: [&str; 3] = ["name", "mountPath", "type"];
/// The fields of a Secret whose values are shown. Annotations are not among them, because kubectl
/// and other tools copy the data there.
const PUBLIC_SECRET_FIELDS: [&str; 6] = [
    "type",
    "immutable",
    "metadata.labels",
    "metadata.finalizers",
    "metadata.ownerReferences",
    "metadata.uid",
];

/// The values that may be shown. Paths are always shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Visibility {
    All,
    /// All but those that may be credentials.
    WithoutCredentials,
    /// Only the fields of a Secret that cannot contain its data.
    SecretMetadata,
    None,
}

/// Returns the first fields that differ, and the number of further ones.
pub(super) fn compare(
    contents: &[Content; 2],
    visibility: Visibility,
) -> (Vec<FieldDifference>, u64) {
    let mut list = FieldList { visibility, is_in_credential: false, fields: Vec::new(), more: 0 };
    if let [Some(before), Some(after)] = contents.each_ref().map(Content::json) {
        list.compare("", before, after);
    } else if let [Content::Bytes(before), Content::Bytes(after)] = contents
        && let (Ok(before), Ok(after)) = (str::from_utf8(before), str::from_utf8(after))
    {
        list.compare("value", &before.into(), &after.into());
    }
    (list.fields, list.more)
}

struct FieldList {
    visibility: Visibility,
    /// Whether the current field, or one that contains it, looks like a credential.
    is_in_credential: bool,
    fields: Vec<FieldDifference>,
    more: u64,
}

impl FieldList {
    /// Compares two values, of which `null` is a missing one. The JSON parser and the decoder have
    /// already bounded the recursion depth.
    fn compare(&mut self, path: &str, before: &Value, after: &Value) {
        if before == after {
            return;
        }
        match (before, after) {
            (Value::Object(_), Value::Object(_)) => self.compare_objects(path, before, after),
            (Value::Object(fields), Value::Null) | (Value::Null, Value::Object(fields))
                if has_own_paths(path, fields) =>
            {
                self.compare_objects(path, before, after);
            }
            (Value::Array(old), Value::Array(new))
                if old.iter().chain(new).all(Value::is_object) =>
            {
                self.compare_lists(path, old, new);
            }
            _ => self.add(path, before, after),
        }
    }

    fn compare_objects(&mut self, path: &str, old: &Value, new: &Value) {
        let was_in_credential = self.is_in_credential;
        let is_confidential = [old, new].into_iter().any(credentials::is_confidential_object);
        let names = [old, new].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
        for name in names.collect::<BTreeSet<_>>() {
            let (before, after) = (&old[name], &new[name]);
            if before == after {
                continue;
            }
            self.is_in_credential = is_confidential
                || was_in_credential && !(name == "secretName" || name == "name")
                || credentials::suggests_credential(name)
                || credentials::is_unknown_field(name);
            self.compare(&field_path(path, name), before, after);
        }
        self.is_in_credential = was_in_credential;
    }

    fn compare_lists(&mut self, path: &str, old: &[Value], new: &[Value]) {
        for field in ITEM_NAME_FIELDS {
            let (Some(old), Some(new)) = (by_name(old, field), by_name(new, field)) else {
                continue;
            };
            // The order matters, as for init containers, and only indexes show a new one.
            let shared =
                old.iter().filter_map(|(name, (index, _))| Some((index, new.get(name)?.0)));
            if !shared.collect::<BTreeMap<_, _>>().values().is_sorted() {
                break;
            }

            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let [before, after] =
                    [&old, &new].map(|items| items.get(name).map_or(&Value::Null, |item| item.1));
                self.compare(&format!("{path}[{}]", shortened(name)), before, after);
            }
            return;
        }

        // Where items were replaced, those at the same offset are compared. A removed or changed
        // item has its earlier index.
        let [old_texts, new_texts] =
            [old, new].map(|items| Vec::from_iter(items.iter().map(Value::to_string)));
        for op in excerpt::align(&old_texts, &new_texts) {
            let (tag, removed, added) = op.as_tag_tuple();
            if tag == DiffTag::Equal {
                continue;
            }
            for offset in 0..removed.len().max(added.len()) {
                let before = old[removed.clone()].get(offset).unwrap_or(&Value::Null);
                let after = new[added.clone()].get(offset).unwrap_or(&Value::Null);
                let index = offset + if before.is_null() { added.start } else { removed.start };
                self.compare(&format!("{path}[{index}]"), before, after);
            }
        }
    }

    fn add(&mut self, path: &str, before: &Value, after: &Value) {
        if self.fields.len() == MAX_LISTED_FIELDS {
            self.more += 1;
            return;
        }

        let change = match (before, after) {
            (Value::Null, _) => ChangeKind::Created,
            (_, Value::Null) => ChangeKind::Deleted,
            _ => ChangeKind::Changed,
        };
        let path = path.to_owned();
        let mut field = FieldDifference { path, change, before: None, after: None, lines: vec![] };
        if self.shows_values(&field.path, [before, after]) {
            field.lines = excerpt::differing_lines(before, after);
            if [before, after].iter().all(|value| value.to_string().len() <= MAX_VALUE_BYTES) {
                [field.before, field.after] = [before, after]
                    .map(|value| if value.is_null() { None } else { Some(value.clone()) });
            }
        }
        self.fields.push(field);
    }

    fn shows_values(&self, path: &str, values: [&Value; 2]) -> bool {
        match self.visibility {
            // The annotation repeats the other fields.
            _ if path.contains(LAST_APPLIED_ANNOTATION) => false,
            Visibility::All => true,
            Visibility::WithoutCredentials if self.is_in_credential => {
                values.iter().all(|value| value.is_boolean() || value.is_null())
            }
            Visibility::WithoutCredentials => !values.into_iter().any(credentials::has_credential),
            Visibility::SecretMetadata => PUBLIC_SECRET_FIELDS.iter().any(|field| {
                let rest = path.strip_prefix(field);
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
            }),
            Visibility::None => false,
        }
    }
}

/// Returns `true` if each field of an added or removed object is listed by itself. A whole list
/// item is easier to read in one piece.
fn has_own_paths(path: &str, object: &Map<String, Value>) -> bool {
    !path.ends_with(']') && object.values().any(|value| !value.is_null())
}

fn field_path(parent: &str, name: &str) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || "-_#".contains(c);
    let name = shortened(name);
    if name.is_empty() || !name.chars().all(is_word) {
        format!("{parent}[\"{name}\"]")
    } else if parent.is_empty() {
        name.into_owned()
    } else {
        format!("{parent}.{name}")
    }
}

/// Returns the indexes and items of a list by the text in `field`, if that identifies each item.
fn by_name<'a>(items: &'a [Value], field: &str) -> Option<BTreeMap<&'a str, (usize, &'a Value)>> {
    let mut named = BTreeMap::new();
    for (index, item) in items.iter().enumerate() {
        if named.insert(item[field].as_str()?, (index, item)).is_some() {
            return None;
        }
    }
    Some(named)
}
