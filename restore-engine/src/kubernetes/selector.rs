//! Selects keys, either by raw etcd key or by kubectl-style object name.

use std::fmt;

use etcdr_schemas::escape::key_text;

use super::ObjectKey;
use super::kinds::{ObjectKind, singular};
use super::labels::LabelSelector;
use super::metadata::Metadata;

/// A selection of etcd keys and Kubernetes objects. A key is selected if it matches either list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selector {
    /// The raw etcd keys to select.
    pub keys: Vec<Vec<u8>>,
    /// Whether the entries of `keys` are prefixes rather than exact keys.
    pub prefix: bool,
    /// The namespaced or cluster-scoped objects to select.
    pub objects: Vec<ObjectName>,
    /// The namespace of the objects, or `None` for `default`. With no keys or objects, this selects
    /// the namespace and everything in it.
    pub namespace: Option<String>,
    /// Whether to select matching objects in every namespace. With no keys or objects, this selects
    /// every Kubernetes object.
    pub all_namespaces: bool,
    /// The labels that the objects must have. [`Self::matches`] sees only the key, so a caller that
    /// reads values must also apply these.
    pub labels: Option<LabelSelector>,
}

/// A kubectl-style resource type or object name, such as `deployments`, `secret/db` or
/// `widgets.example.com/a`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectName {
    /// The resource type as the user typed it, in lowercase.
    kind_as_entered: String,
    /// The resolved resource type. For a custom type, this is `None` until its definition is found.
    kind: Option<ObjectKind>,
    name: Option<String>,
    /// Whether the name was a word of its own, as in `secret db`.
    has_separate_name: bool,
}

/// The error for a word whose meaning depends on a choice that only the user can make.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AmbiguousKind {
    /// A resource type name matches several CustomResourceDefinitions.
    #[error("resource type {typed} is ambiguous: it could be {}", .kinds.join(" or "))]
    SeveralDefinitions {
        /// The name as the user typed it.
        typed: String,
        /// The qualified names of the matching types.
        kinds: Vec<String>,
    },
    /// A name in `KIND NAME…` is also a resource type.
    #[error("{name} could be the name of an object or a resource type")]
    NameIsKind {
        /// The first such name.
        name: String,
        /// The arguments that select objects with these names.
        as_names: Vec<String>,
        /// The arguments that select all objects of these types.
        as_kinds: Vec<String>,
    },
}

/// The error for arguments that are no valid names of objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InvalidNames {
    /// A kind or a name is empty.
    Empty,
    /// `KIND NAME` and `KIND/NAME` are mixed. Reading each word as a kind would select every object
    /// of the first.
    Mixed {
        /// The arguments that were probably meant.
        meant: Vec<String>,
    },
}

impl ObjectName {
    /// Parses the object arguments of a command line.
    ///
    /// As in kubectl, several words without a slash are `KIND[,KIND…] NAME…`. Otherwise, each word
    /// is a comma-separated list of `KIND` and `KIND/NAME`, and only one word can have a `KIND`.
    ///
    /// # Errors
    /// Fails if a part is empty, or if the two forms are mixed.
    pub fn parse_arguments(words: &[String]) -> Result<Vec<Self>, InvalidNames> {
        let has_slash = words.iter().any(|word| word.contains('/'));
        if let [kinds, names @ ..] = words
            && !names.is_empty()
            && !has_slash
        {
            return Self::parse_separate_names(kinds, names).ok_or(InvalidNames::Empty);
        }

        let mut objects = Vec::new();
        // Each word without its parts of the form `KIND/NAME`, if anything remains.
        let mut bare_words = Vec::new();
        for word in words {
            let parts: Option<Vec<_>> = word.split(',').map(Self::parse).collect();
            objects.extend(parts.ok_or(InvalidNames::Empty)?);
            let bare: Vec<_> = word.split(',').filter(|part| !part.contains('/')).collect();
            if !bare.is_empty() {
                bare_words.push(bare.join(","));
            }
        }
        let [kinds, names @ ..] = bare_words.as_slice() else { return Ok(objects) };
        if names.is_empty() {
            return Ok(objects);
        }

        let mut meant = Vec::new();
        if objects.iter().all(|object| object.name.is_some() || object.is_resolved()) {
            meant.push(bare_words.join(","));
        } else {
            let names: Vec<_> = names.join(",").split(',').map(str::to_owned).collect();
            let named = Self::parse_separate_names(kinds, &names).ok_or(InvalidNames::Empty)?;
            meant.extend(named.iter().map(Self::to_argument));
        }
        meant.extend(objects.iter().filter(|object| object.name.is_some()).map(Self::to_argument));
        Err(InvalidNames::Mixed { meant })
    }

    fn parse_separate_names(kinds: &str, names: &[String]) -> Option<Vec<Self>> {
        let mut objects = Vec::new();
        for name in names {
            for kind in kinds.split(',') {
                let object = Self::parse(&format!("{kind}/{name}"))?;
                objects.push(Self { has_separate_name: true, ..object });
            }
        }
        Some(objects)
    }

    /// Parses `KIND` or `KIND/NAME`. Returns `None` if either part is empty.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (typed, name) =
            text.split_once('/').map_or((text, None), |(kind, name)| (kind, Some(name)));
        if typed.is_empty() || name == Some("") {
            return None;
        }
        let typed = typed.to_lowercase();
        let kind = ObjectKind::built_in().find(|kind| kind.has_name(&typed));
        let name = name.map(str::to_owned);
        Some(Self { kind_as_entered: typed, kind, name, has_separate_name: false })
    }

    /// Returns `true` if the resource type is built into every API server.
    #[must_use]
    pub fn is_built_in(&self) -> bool {
        ObjectKind::built_in().any(|kind| kind.has_name(&self.kind_as_entered))
    }

    /// Returns `true` if the resource type is built in, or its definition has been found.
    #[must_use]
    pub const fn is_resolved(&self) -> bool {
        self.kind.is_some()
    }

    fn to_argument(&self) -> String {
        match &self.name {
            Some(name) => format!("{}/{name}", self.kind_as_entered),
            None => self.kind_as_entered.clone(),
        }
    }

    /// Returns `true` if the argument `word` is this object, or its separate name.
    fn was_entered_as(&self, word: &[u8]) -> bool {
        match &self.name {
            Some(name) if self.has_separate_name => word == name.as_bytes(),
            _ => word.eq_ignore_ascii_case(self.to_argument().as_bytes()),
        }
    }

    /// Returns the separate name if it is also a built-in or `defined` type, or a list with one.
    fn name_that_is_a_kind(&self, defined: &[&ObjectKind]) -> Option<&str> {
        if !self.has_separate_name {
            return None;
        }
        let name = self.name.as_deref()?;
        for part in name.to_lowercase().split(',') {
            if ObjectKind::built_in().any(|kind| kind.has_name(part))
                || defined.iter().any(|kind| kind.has_name(part))
            {
                return Some(name);
            }
        }
        None
    }

    fn matches(&self, object: &ObjectKey<'_>) -> bool {
        // Aggregated types, and types from newer Kubernetes versions, can only be matched by key.
        let by_key = || {
            let (name, group) = self
                .kind_as_entered
                .split_once('.')
                .map_or((&*self.kind_as_entered, None), |(name, group)| (name, Some(group)));
            (group.is_none() || group == object.group)
                && (name == object.resource || name == singular(object.resource))
        };
        self.name.as_ref().is_none_or(|name| name == object.name)
            && self.kind.as_ref().map_or_else(by_key, |kind| kind.matches_object(object))
    }
}

impl Selector {
    /// Returns the selector of every Kubernetes object.
    #[must_use]
    pub fn every_object() -> Self {
        Self { all_namespaces: true, ..Self::default() }
    }

    /// Returns `true` if `key` is selected.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        let matches_key = |selected: &Vec<u8>| {
            if self.prefix { key.starts_with(selected) } else { key == selected }
        };
        if self.keys.iter().any(matches_key) {
            return true;
        }

        let Some(object) = ObjectKey::parse(key) else { return false };
        if self.is_every_object() {
            return true;
        }
        let namespace = self.namespace.as_deref().unwrap_or("default");
        if self.is_whole_namespace() {
            return object.namespace == Some(namespace)
                || object.is_namespace() && object.name == namespace;
        }
        (self.all_namespaces || object.namespace.is_none_or(|actual| actual == namespace))
            && self.objects.iter().any(|name| name.matches(&object))
    }

    /// Returns `true` if an object is known to lack the selected labels.
    #[must_use]
    pub fn rejects_labels(&self, metadata: &Metadata) -> bool {
        self.labels.as_ref().is_some_and(|labels| labels.matches(metadata) == Some(false))
    }

    /// Returns `true` if this selects a namespace and everything in it.
    #[must_use]
    pub const fn is_whole_namespace(&self) -> bool {
        self.keys.is_empty() && self.objects.is_empty() && self.namespace.is_some()
    }

    /// Returns `true` if this selects the objects of every kind in every namespace.
    #[must_use]
    pub const fn is_every_object(&self) -> bool {
        self.keys.is_empty() && self.objects.is_empty() && self.all_namespaces
    }

    /// Returns `true` if `key` is selected by its own name, and not as part of a list.
    #[must_use]
    pub fn names_individually(&self, key: &[u8]) -> bool {
        if !self.prefix && self.keys.iter().any(|selected| selected == key) {
            return true;
        }
        let Some(object) = ObjectKey::parse(key) else { return false };
        !self.all_namespaces
            && self.matches(key)
            && self.objects.iter().any(|name| name.name.is_some() && name.matches(&object))
    }

    /// Returns `true` if this selects a single key or object rather than a list.
    #[must_use]
    pub fn is_single(&self) -> bool {
        match self.objects.as_slice() {
            [] => self.keys.len() == 1 && !self.prefix,
            // Two words that do not start with a known type are probably two keys.
            [object] if self.keys.len() > 1 && object.kind.is_none() => false,
            [object] => object.name.is_some() && !self.all_namespaces,
            _ => false,
        }
    }

    /// Splits this selector into one selector per requested name. An argument that could be either
    /// a key or an object yields one selector that matches both.
    #[must_use]
    pub fn split(&self) -> Vec<Self> {
        if self.is_whole_namespace() || self.is_every_object() {
            return vec![self.clone()];
        }
        let empty = Self {
            prefix: self.prefix,
            namespace: self.namespace.clone(),
            all_namespaces: self.all_namespaces,
            labels: self.labels.clone(),
            ..Self::default()
        };

        let mut parts = Vec::new();
        let mut other_keys = self.keys.clone();
        for object in &self.objects {
            let keys = other_keys.extract_if(.., |key| object.was_entered_as(key)).collect();
            parts.push(Self { keys, objects: vec![object.clone()], ..empty.clone() });
        }

        // The first word of `KIND NAME…` is either a key or the type of all the objects.
        if self.has_separate_names() && !other_keys.is_empty() {
            parts.insert(0, Self { keys: other_keys, objects: self.objects.clone(), ..empty });
            return parts;
        }

        // An argument with commas is a list of objects, which the loop above already handled.
        other_keys.retain(|key| self.objects.is_empty() || !key.contains(&b','));
        parts.extend(other_keys.into_iter().map(|key| Self { keys: vec![key], ..empty.clone() }));
        parts
    }

    /// Returns the selected keys and the names of the selected objects.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        let objects = self.objects.iter().filter_map(|object| object.name.as_deref());
        self.keys.iter().map(Vec::as_slice).chain(objects.map(str::as_bytes))
    }

    /// Returns `true` if the kind and the name of each selected object are known.
    #[must_use]
    pub fn names_every_object(&self) -> bool {
        let is_named = |object: &ObjectName| object.kind.is_some() && object.name.is_some();
        !self.is_whole_namespace() && !self.is_every_object() && self.objects.iter().all(is_named)
    }

    fn has_separate_names(&self) -> bool {
        self.objects.iter().any(|object| object.has_separate_name)
    }

    /// Returns `true` if the meaning of a word depends on the CustomResourceDefinitions.
    #[must_use]
    pub fn needs_definitions(&self) -> bool {
        self.has_separate_names() || self.objects.iter().any(|object| object.kind.is_none())
    }

    /// Resolves the resource types that are not built in, using the custom types in `defined`.
    ///
    /// # Errors
    /// Returns [`AmbiguousKind`] if a type matches several definitions, or if a name in
    /// `KIND NAME…` is also a type.
    pub fn resolve(&mut self, defined: &[&ObjectKind]) -> Result<(), AmbiguousKind> {
        self.reject_names_that_are_kinds(defined)?;
        for object in self.objects.iter_mut().filter(|object| object.kind.is_none()) {
            let candidates: Vec<_> =
                defined.iter().filter(|kind| kind.has_name(&object.kind_as_entered)).collect();
            if candidates.len() > 1 {
                let kinds = candidates.iter().map(|kind| format!("{}.{}", kind.plural, kind.group));
                return Err(AmbiguousKind::SeveralDefinitions {
                    typed: object.kind_as_entered.clone(),
                    kinds: kinds.take(8).collect(),
                });
            }
            object.kind = candidates.first().map(|kind| (**kind).clone());
        }
        Ok(())
    }

    fn reject_names_that_are_kinds(&self, defined: &[&ObjectKind]) -> Result<(), AmbiguousKind> {
        let mut named_kinds = Vec::new();
        let mut as_kinds = Vec::new();
        for object in &self.objects {
            match object.name_that_is_a_kind(defined) {
                Some(name) => named_kinds.push(name),
                None => as_kinds.push(object.to_argument()),
            }
        }
        named_kinds.dedup();
        let Some(name) = named_kinds.first() else { return Ok(()) };

        // If no name remains, the first word is a list of types too.
        let mut kinds = Vec::new();
        if as_kinds.is_empty() {
            let typed = self.objects.iter().filter(|object| object.name.as_deref() == Some(name));
            kinds.extend(typed.map(|object| object.kind_as_entered.as_str()));
        }
        kinds.extend(&named_kinds);
        as_kinds.push(kinds.join(","));

        Err(AmbiguousKind::NameIsKind {
            name: (*name).to_owned(),
            as_names: self.objects.iter().map(ObjectName::to_argument).collect(),
            as_kinds,
        })
    }

    /// Returns the first selected key or object, using the plural resource name. Similar keys are
    /// found by comparing them with this text.
    #[must_use]
    pub fn first_name(&self) -> String {
        let Some(first) = self.objects.first() else {
            let namespace = || format!("namespaces/{}", self.namespace.as_deref().unwrap_or(""));
            return self.keys.first().map_or_else(namespace, |key| key_text(key));
        };

        let kind = first.kind.as_ref().map_or(&first.kind_as_entered, |kind| &kind.plural);
        let name = first.name.iter().map(|name| format!("/{name}"));
        let namespace = self.namespace.iter().map(|name| format!(" -n {name}"));
        [kind.clone()].into_iter().chain(name).chain(namespace).collect()
    }

    /// Formats `key` in the same style as this selector: as an object name or as a raw key.
    #[must_use]
    pub fn name_of(&self, key: &[u8]) -> String {
        let by_name = !self.objects.is_empty() || self.keys.is_empty();
        ObjectKey::parse(key)
            .filter(|_| by_name)
            .map_or_else(|| key_text(key), |object| object.to_string())
    }

    /// Returns the command-line arguments that reproduce this selector, except for `--prefix`.
    #[must_use]
    pub fn to_arguments(&self) -> Vec<String> {
        if !self.keys.is_empty() {
            return self.keys.iter().map(|key| key_text(key)).collect();
        }

        let (named, kinds): (Vec<_>, Vec<_>) =
            self.objects.iter().partition(|object| object.name.is_some());
        let mut arguments: Vec<_> = named.into_iter().map(ObjectName::to_argument).collect();
        // As separate words, the types after the first would be read as names.
        if !kinds.is_empty() {
            let kinds: Vec<_> = kinds.into_iter().map(ObjectName::to_argument).collect();
            arguments.push(kinds.join(","));
        }
        if let Some(namespace) = &self.namespace {
            arguments.extend(["-n".to_owned(), namespace.clone()]);
        }
        if self.all_namespaces {
            arguments.push("-A".to_owned());
        }
        if let Some(labels) = &self.labels {
            arguments.extend(["-l".to_owned(), labels.to_string()]);
        }
        arguments
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_arguments().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(namespace: &str, objects: &str) -> Selector {
        Selector {
            namespace: (!namespace.is_empty()).then(|| namespace.to_owned()),
            objects: objects
                .split_whitespace()
                .map(|name| ObjectName::parse(name).unwrap())
                .collect(),
            ..Selector::default()
        }
    }

    fn mouse_kind(group: &str) -> ObjectKind {
        let names = serde_json::json!({"plural": "mice", "kind": "Mouse", "shortNames": ["ms"]});
        let definition = serde_json::json!({"spec": {"group": group, "names": names}});
        ObjectKind::defined_by(definition.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn selectors_accept_kubectl_names() {
        // The namespace and object arguments, a key, and whether the key is selected.
        let cases = [
            ("shop", "", "secrets/shop/db", true),
            ("shop", "", "namespaces/shop", true),
            ("shop", "", "namespaces/blog", false),
            ("shop", "", "example.com/widgets/shop/a", true),
            ("shop", "", "clusterroles/shop", false),
            ("shop", "pods", "pods/shop/db-0", true),
            ("shop", "secret/db", "secrets/shop/db", true),
            ("shop", "secret/db", "secrets/shop/dba", false),
            ("shop", "secret/db", "secrets/blog/db", false),
            ("", "secret/db", "secrets/default/db", true),
            ("", "svc/web", "services/specs/default/web", true),
            ("", "services", "serving.knative.dev/services/default/web", false),
            ("", "services.serving.knative.dev", "services/specs/default/web", false),
            ("", "Deployment.apps/a", "deployments/default/a", true),
            ("", "deployments.v1.apps", "deployments/default/a", true),
            ("", "ingress", "ingress/default/web", true),
            ("", "networkpolicy", "networkpolicies/default/a", true),
            ("", "storageclass/fast", "storageclasses/fast", true),
            ("", "node/cp1", "minions/cp1", true),
            ("", "crd", "apiextensions.k8s.io/customresourcedefinitions/mice.a.io", true),
            ("", "widgets.example.com", "example.com/widgets/default/a", true),
            ("", "widget", "example.com/widgets/default/a", true),
            ("", "mouse/a", "a.io/mice/default/a", true),
            ("", "ms", "a.io/mice/default/a", true),
            ("", "ms", "b.io/mice/default/a", false),
        ];
        for (namespace, objects, key, expected) in cases {
            let mut selector = select(namespace, objects);
            selector.resolve(&[&mouse_kind("a.io")]).unwrap();
            let is_selected = selector.matches(format!("/registry/{key}").as_bytes());
            assert_eq!(is_selected, expected, "{namespace} {objects} {key}");
        }

        assert_eq!((ObjectName::parse("secret/"), ObjectName::parse("/a")), (None, None));
        let raw = |prefix| Selector { keys: vec!["/shop/".into()], prefix, ..Selector::default() };
        assert!(raw(true).matches(b"/shop/a") && !raw(false).matches(b"/shop/a"));
    }

    #[test]
    fn all_namespaces_without_a_kind_selects_every_object() {
        let selector = Selector { all_namespaces: true, ..Selector::default() };
        assert!(
            selector.matches(b"/registry/pods/a/b") && selector.matches(b"/registry/minions/n")
        );
        assert!(
            !selector.matches(b"/app/a") && !selector.names_individually(b"/registry/pods/a/b")
        );
        assert_eq!(selector.split(), [selector]);
    }

    #[test]
    fn argument_of_an_object_selects_it() {
        let directories = ObjectKind::built_in().map(|kind| kind.key_directory());
        for directory in directories.chain(["a.io/mice".into(), "routes".into()]) {
            let key = format!("/registry/{directory}/shop/a.b");
            let argument = ObjectKey::parse(key.as_bytes()).unwrap().to_argument();
            assert!(select("shop", &argument).names_individually(key.as_bytes()), "{argument}");
        }
    }

    /// Parses and resolves object arguments, which could also be keys.
    fn parse_line(line: &str) -> Result<Selector, AmbiguousKind> {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let objects = ObjectName::parse_arguments(&words).unwrap();
        let keys = words.into_iter().map(String::into_bytes).collect();
        let mut selector = Selector { keys, objects, ..Selector::default() };
        selector.resolve(&[&mouse_kind("a.io")])?;
        Ok(selector)
    }

    #[test]
    fn words_without_a_slash_are_a_kind_and_its_names() {
        let cases = [
            ("secret", "secret"),
            ("secret,cm", "secret,cm"),
            ("secret db", "secret/db"),
            ("Secret db tls", "secret/db secret/tls"),
            ("secret,ms db", "secret/db ms/db"),
            ("secret/db deploy", "secret/db deploy"),
            ("deploy,cm secret/cm", "secret/cm deploy,cm"),
        ];
        for (line, expected) in cases {
            let objects = Selector { keys: Vec::new(), ..parse_line(line).unwrap() };
            assert_eq!(objects.to_string(), expected, "{line}");
        }
    }

    #[test]
    fn mix_of_the_two_forms_is_refused_with_arguments_that_work() {
        let cases = [
            ("secret db cm/x", "secret/db cm/x"),
            ("cm/x secret db tls", "secret/db secret/tls cm/x"),
            ("secret db,cm/x", "secret/db cm/x"),
            ("mice a cm/x", "mice/a cm/x"),
            ("deploy cm secret/cm", "deploy,cm secret/cm"),
        ];
        for (line, expected) in cases {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let Err(InvalidNames::Mixed { meant }) = ObjectName::parse_arguments(&words) else {
                panic!("{line} is accepted");
            };
            assert_eq!(meant.join(" "), expected);
            assert!(parse_line(expected).is_ok(), "{line}");
        }
    }

    #[test]
    fn name_that_is_also_a_kind_is_refused_with_both_forms() {
        let cases = [
            ("secrets cm", "secrets/cm", "secrets,cm"),
            ("secrets mice", "secrets/mice", "secrets,mice"),
            ("secret,cm svc", "secret/svc cm/svc", "secret,cm,svc"),
            ("secret db svc", "secret/db secret/svc", "secret/db svc"),
        ];
        for (line, names, kinds) in cases {
            let Err(AmbiguousKind::NameIsKind { as_names, as_kinds, .. }) = parse_line(line) else {
                panic!("{line} is accepted");
            };
            assert_eq!([as_names.join(" "), as_kinds.join(" ")], [names, kinds]);
            assert!(parse_line(names).is_ok() && parse_line(kinds).is_ok(), "{line}");
        }
    }

    #[test]
    fn each_word_is_found_as_a_key_or_as_part_of_an_object() {
        // The arguments, the only existing key, and the words that are not found.
        let cases = [
            ("secret db", "/registry/secrets/default/db", ""),
            ("secret db tls", "/registry/secrets/default/db", "tls"),
            ("widgets a", "/registry/b.io/widgets/default/a", ""),
            ("left right", "left", "right"),
            ("left right", "right", "left"),
        ];
        for (line, key, expected) in cases {
            let mut parts = parse_line(line).unwrap().split();
            parts.retain(|part| !part.matches(key.as_bytes()));
            let missing: Vec<_> = parts.iter().map(Selector::to_string).collect();
            assert_eq!(missing.join(" "), expected, "{line}");
        }
    }

    #[test]
    fn ambiguous_type_error_lists_both_candidates() {
        let both = [&mouse_kind("a.io"), &mouse_kind("b.io")];
        let error = select("", "mouse").resolve(&both).unwrap_err();
        assert_eq!(
            error.to_string(),
            "resource type mouse is ambiguous: it could be mice.a.io or mice.b.io"
        );
        assert_eq!(select("", "mouse.b.io").resolve(&both), Ok(()));
    }
}
