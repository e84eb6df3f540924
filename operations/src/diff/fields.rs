//! Lists the fields in which two versions of an object differ.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_restore_engine::kubernetes::LAST_APPLIED_ANNOTATION;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::{ChangeKind, FieldDifference};
use serde_json::{Map, Value};

use super::content::Content;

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
    /// Only the fields of a Secret that cannot contain its data.
    SecretMetadata,
    None,
}

/// Returns the first fields that differ, and the number of further ones.
pub(super) fn compare(
    contents: &[Content; 2],
    visibility: Visibility,
) -> (Vec<FieldDifference>, u64) {
    let mut list = FieldList { visibility, fields: Vec::new(), more: 0 };
    match contents {
        [Content::Object(before), Content::Object(after)] => list.compare("", before, after),
        [Content::Bytes(before), Content::Bytes(after)] => {
            if let (Ok(before), Ok(after)) = (str::from_utf8(before), str::from_utf8(after)) {
                list.compare("value", &before.into(), &after.into());
            }
        }
        _ => {}
    }
    (list.fields, list.more)
}

struct FieldList {
    visibility: Visibility,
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
        let empty = Map::new();
        match (before, after) {
            (Value::Object(old), Value::Object(new)) => self.compare_objects(path, old, new),
            (Value::Object(old), Value::Null) if has_own_paths(path, old) => {
                self.compare_objects(path, old, &empty);
            }
            (Value::Null, Value::Object(new)) if has_own_paths(path, new) => {
                self.compare_objects(path, &empty, new);
            }
            (Value::Array(old), Value::Array(new))
                if old.iter().chain(new).all(Value::is_object) =>
            {
                self.compare_lists(path, old, new);
            }
            _ => self.add(path, before, after),
        }
    }

    fn compare_objects(&mut self, path: &str, old: &Map<String, Value>, new: &Map<String, Value>) {
        for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            let [before, after] = [old, new].map(|object| object.get(name).unwrap_or(&Value::Null));
            self.compare(&field_path(path, name), before, after);
        }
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

        for index in 0..old.len().max(new.len()) {
            let [before, after] = [old, new].map(|items| items.get(index).unwrap_or(&Value::Null));
            self.compare(&format!("{path}[{index}]"), before, after);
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
        let is_shown = self.shows_values(path)
            && [before, after].iter().all(|value| value.to_string().len() <= MAX_VALUE_BYTES);
        let [before, after] = [before, after]
            .map(|value| if is_shown && !value.is_null() { Some(value.clone()) } else { None });
        self.fields.push(FieldDifference { path: path.to_owned(), change, before, after });
    }

    fn shows_values(&self, path: &str) -> bool {
        match self.visibility {
            // The annotation repeats the other fields.
            Visibility::All => !path.contains(LAST_APPLIED_ANNOTATION),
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
