//! Builds the printed commands that show or take back a change.

use etcdr_restore_engine::kubernetes::{ObjectKey, Selector};
use etcdr_revert::ObjectId;
use etcdr_schemas::Subcommand;
use etcdr_schemas::message::quote;

/// The flags that every printed command of etcdr repeats.
#[derive(Debug, Clone, Default)]
pub struct Commands {
    /// The flags that select the backups and decrypt them.
    pub flags: Vec<String>,
}

impl Commands {
    /// Returns a command with its points, names and flags, in that order.
    #[must_use]
    pub fn build(
        &self,
        subcommand: Subcommand,
        points: &[&str],
        names: &[String],
        flags: &[String],
    ) -> String {
        let flags = [flags, &self.flags].concat();
        let words = if names.iter().any(|name| name.starts_with('-')) {
            [&flags[..], &["--".to_owned()], names].concat()
        } else {
            [names, &flags].concat()
        };

        let mut command = subcommand.command();
        for word in points.iter().copied().chain(words.iter().map(String::as_str)) {
            command = command.value(word);
        }
        command.to_string()
    }

    /// Like [`Self::build`], for the keys or objects of `selector`.
    #[must_use]
    pub fn for_selection(
        &self,
        subcommand: Subcommand,
        points: &[&str],
        selector: &Selector,
        flags: &[String],
    ) -> String {
        if selector.keys.iter().any(Vec::is_empty) {
            return self.build(subcommand, points, &[], flags);
        }
        if selector.keys.is_empty() {
            return self.build(
                subcommand,
                points,
                &[],
                &[&selector.to_arguments(), flags].concat(),
            );
        }
        let prefix = if selector.prefix { vec!["--prefix".to_owned()] } else { Vec::new() };
        self.build(subcommand, points, &selector.to_arguments(), &[&prefix, flags].concat())
    }

    /// Like [`Self::build`], for objects of which the namespaced ones are in one namespace.
    pub(super) fn for_objects(
        &self,
        subcommand: Subcommand,
        points: &[&str],
        objects: &[&ObjectId],
        flags: &[String],
    ) -> String {
        let names: Vec<_> = objects.iter().map(|id| object_argument(id)).collect();
        let namespace = objects.iter().find_map(|id| id.namespace.as_deref());
        self.build(subcommand, points, &names, &[&namespace_flag(namespace), flags].concat())
    }
}

/// Returns `KIND/NAME`.
pub(super) fn object_argument(id: &ObjectId) -> String {
    let (group, namespace) = (id.group.as_deref(), id.namespace.as_deref());
    ObjectKey { group, resource: &id.resource, namespace, name: &id.name }.to_argument()
}

pub(super) fn namespace_flag(namespace: Option<&str>) -> Vec<String> {
    namespace.map_or_else(Vec::new, |name| vec!["-n".to_owned(), name.to_owned()])
}

/// Returns the command that previews a rollback to `previous`, or else lists the revisions.
/// `helm uninstall` is never printed, because it deletes claims.
pub(super) fn helm_command(namespace: &str, release: &str, previous: Option<u64>) -> String {
    let (namespace, release) = (quote(namespace), quote(release));
    match previous {
        Some(revision) => format!("helm rollback {release} {revision} -n {namespace} --dry-run"),
        None => format!("helm history {release} -n {namespace}"),
    }
}
