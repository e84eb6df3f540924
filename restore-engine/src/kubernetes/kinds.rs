//! The names that kubectl has for kinds: those that are built in, and those of definitions.

use serde::Deserialize;

use super::ObjectKey;
use super::knowledge::stored_name;
use super::metadata::{MAX_OBJECT, first_ones};

/// Where definitions are, below the prefix of an API server.
pub const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions/";

/// The stored kinds of `kubectl api-resources`, by group: `plural` or `plural:short`.
const BUILT_IN: [(&str, &str); 18] = [
    (
        "",
        "configmaps:cm endpoints:ep events:ev limitranges:limits namespaces:ns nodes:no \
         persistentvolumeclaims:pvc persistentvolumes:pv pods:po podtemplates \
         replicationcontrollers:rc resourcequotas:quota secrets serviceaccounts:sa services:svc",
    ),
    (
        "admissionregistration.k8s.io",
        "mutatingwebhookconfigurations validatingadmissionpolicies \
         validatingadmissionpolicybindings validatingwebhookconfigurations",
    ),
    ("apiextensions.k8s.io", "customresourcedefinitions:crd:crds"),
    ("apiregistration.k8s.io", "apiservices"),
    (
        "apps",
        "controllerrevisions daemonsets:ds deployments:deploy replicasets:rs statefulsets:sts",
    ),
    ("autoscaling", "horizontalpodautoscalers:hpa"),
    ("batch", "cronjobs:cj jobs"),
    ("certificates.k8s.io", "certificatesigningrequests:csr"),
    ("coordination.k8s.io", "leases"),
    ("discovery.k8s.io", "endpointslices"),
    ("flowcontrol.apiserver.k8s.io", "flowschemas prioritylevelconfigurations"),
    (
        "networking.k8s.io",
        "ingressclasses ingresses:ing ipaddresses:ip networkpolicies:netpol servicecidrs",
    ),
    ("node.k8s.io", "runtimeclasses"),
    ("policy", "poddisruptionbudgets:pdb"),
    ("rbac.authorization.k8s.io", "clusterrolebindings clusterroles rolebindings roles"),
    ("resource.k8s.io", "deviceclasses resourceclaims resourceclaimtemplates resourceslices"),
    ("scheduling.k8s.io", "priorityclasses:pc"),
    (
        "storage.k8s.io",
        "csidrivers csinodes csistoragecapacities storageclasses:sc volumeattachments \
         volumeattributesclasses:vac",
    ),
];

/// A kind of objects, with all its names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectKind {
    /// Its API group; empty for the core group.
    pub group: String,
    /// `deployments`.
    pub plural: String,
    /// Its singular and short names.
    aliases: Vec<String>,
    /// Keys of most built-in kinds have no group.
    is_built_in: bool,
}

impl ObjectKind {
    /// The kinds that every API server has.
    pub fn built_in() -> impl Iterator<Item = Self> {
        BUILT_IN.into_iter().flat_map(|(group, kinds)| {
            kinds.split(' ').map(move |names| {
                let mut names = names.split(':').map(str::to_owned);
                let plural = names.next().unwrap_or_default();
                let aliases = names.chain([singular(&plural)]).collect();
                Self { group: group.to_owned(), plural, aliases, is_built_in: true }
            })
        })
    }

    /// The group of a built-in kind, which its keys do not have.
    #[must_use]
    pub fn group_of(plural: &str) -> Option<&'static str> {
        let has = |kinds: &str| kinds.split([' ', ':']).any(|name| name == plural);
        BUILT_IN.into_iter().find(|(_, kinds)| has(kinds)).map(|(group, _)| group)
    }

    /// The kind that a CustomResourceDefinition defines. API servers store these as JSON.
    #[must_use]
    pub fn defined_by(value: &[u8]) -> Option<Self> {
        /// Longest name in DNS.
        const MAX_NAME: usize = 253;
        #[derive(Deserialize)]
        struct Definition {
            spec: Spec,
        }
        #[derive(Deserialize)]
        struct Spec {
            group: String,
            names: Names,
        }
        #[derive(Deserialize)]
        struct Names {
            plural: String,
            singular: Option<String>,
            kind: Option<String>,
            #[serde(default, rename = "shortNames", deserialize_with = "first_ones")]
            short: Vec<String>,
        }
        let value = Some(value).filter(|value| value.len() <= MAX_OBJECT)?;
        let Spec { group, names } = serde_json::from_slice::<Definition>(value).ok()?.spec;
        let aliases = names.short.into_iter().chain(names.singular).chain(names.kind);
        let aliases: Vec<_> = aliases.map(|name| name.to_lowercase()).collect();
        let bytes: usize = aliases.iter().chain([&group, &names.plural]).map(String::len).sum();
        let kind = Self { group, plural: names.plural, aliases, is_built_in: false };
        (bytes <= 4 * MAX_NAME).then_some(kind)
    }

    /// Returns whether a `kind` of an API group, as in an owner reference, is this one.
    #[must_use]
    pub fn is_kind(&self, group: &str, kind: &str) -> bool {
        let is_same = |name: &String| name.eq_ignore_ascii_case(kind);
        self.group == group && (is_same(&self.plural) || self.aliases.iter().any(is_same))
    }

    /// Returns the part of its keys between the API server's prefix and the namespace or name.
    #[must_use]
    pub fn key_directory(&self) -> String {
        let has_group = !self.is_built_in
            || matches!(&*self.group, "apiextensions.k8s.io" | "apiregistration.k8s.io");
        match &*self.plural {
            plural if has_group => format!("{}/{plural}", self.group),
            "services" => "services/specs".to_owned(),
            "endpoints" => "services/endpoints".to_owned(),
            plural => stored_name(plural).to_owned(),
        }
    }

    /// Whether this is one of its names: `deploy`, `deployment.apps`, `deployments.v1.apps`.
    pub(super) fn is_called(&self, text: &str) -> bool {
        let (name, group) = text.split_once('.').unwrap_or((text, &self.group));
        let behind_version = group.split_once('.').filter(|(version, _)| {
            version.strip_prefix('v').is_some_and(|rest| rest.starts_with(char::is_numeric))
        });
        (group == self.group || behind_version.is_some_and(|(_, group)| group == self.group))
            && (name == self.plural || self.aliases.iter().any(|alias| alias == name))
    }

    /// Whether an object is of this kind.
    pub(super) fn has(&self, object: &ObjectKey<'_>) -> bool {
        object.resource == self.plural
            && object.group.map_or(self.is_built_in, |group| group == self.group)
    }
}

/// The singular by the rules of English.
pub(super) fn singular(plural: &str) -> String {
    let endings = [("ies", "y"), ("sses", "ss"), ("xes", "x"), ("s", "")];
    let found =
        endings.iter().find_map(|(end, new)| Some([plural.strip_suffix(end)?, new].concat()));
    found.unwrap_or_else(|| plural.to_owned())
}
