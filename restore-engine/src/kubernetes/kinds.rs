//! Resolves the names that kubectl accepts for built-in and custom resource types.

use serde::Deserialize;

use super::ObjectKey;
use super::key_rules::stored_resource_name;
use super::value::Document;

/// The key prefix of CustomResourceDefinitions, relative to the API server's prefix.
pub const CRD_KEY_PREFIX: &str = "apiextensions.k8s.io/customresourcedefinitions/";

/// The maximum number of short names that are kept of a custom kind.
const MAX_SHORT_NAMES: usize = 64;

/// The stored resource types from `kubectl api-resources`, by API group. Each is written as
/// `plural` or `plural:short`.
const BUILT_IN_RESOURCES: [(&str, &str); 18] = [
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

/// The stored resource types that only recent releases have, or only with a feature gate. They take
/// no precedence over custom resources, which often have names such as `workloads` and `podgroups`.
const OPTIONAL_RESOURCES: [(&str, &str); 8] = [
    ("admissionregistration.k8s.io", "mutatingadmissionpolicies mutatingadmissionpolicybindings"),
    ("certificates.k8s.io", "clustertrustbundles podcertificaterequests"),
    ("coordination.k8s.io", "leasecandidates"),
    ("internal.apiserver.k8s.io", "storageversions"),
    ("lifecycle.k8s.io", "evictionrequests evictions"),
    ("resource.k8s.io", "devicetaintrules resourcepoolstatusrequests"),
    ("scheduling.k8s.io", "compositepodgroups podgroups workloads"),
    ("storagemigration.k8s.io", "storageversionmigrations"),
];

/// A Kubernetes resource type, with all the names that kubectl accepts for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectKind {
    /// The API group, which is empty for the core group.
    pub group: String,
    /// The plural resource name, such as `deployments`.
    pub plural: String,
    /// The singular and short names.
    aliases: Vec<String>,
    /// Whether the type is built in. The keys of most built-in types omit the API group.
    is_built_in: bool,
}

impl ObjectKind {
    /// Returns the resource types that are built into every API server.
    pub fn built_in() -> impl Iterator<Item = Self> {
        BUILT_IN_RESOURCES.into_iter().flat_map(|(group, kinds)| {
            kinds.split(' ').map(move |names| {
                let mut names = names.split(':').map(str::to_owned);
                let plural = names.next().unwrap_or_default();
                let aliases = names.chain([singular(&plural)]).collect();
                Self { group: group.to_owned(), plural, aliases, is_built_in: true }
            })
        })
    }

    /// Returns the API group of a built-in resource type, which its keys omit.
    #[must_use]
    pub fn group_of(plural: &str) -> Option<&'static str> {
        let lists_plural = |kinds: &str| kinds.split([' ', ':']).any(|name| name == plural);
        BUILT_IN_RESOURCES
            .into_iter()
            .chain(OPTIONAL_RESOURCES)
            .find(|(_, kinds)| lists_plural(kinds))
            .map(|(group, _)| group)
    }

    /// Parses the resource type from a CustomResourceDefinition, which API servers store as JSON.
    /// Returns `None` if the value is invalid or too large.
    #[must_use]
    pub fn defined_by(value: &[u8]) -> Option<Self> {
        /// The maximum length of a DNS name.
        const MAX_NAME_BYTES: usize = 253;
        #[derive(Deserialize)]
        struct CustomResourceDefinition {
            spec: CrdSpec,
        }
        #[derive(Deserialize)]
        struct CrdSpec {
            group: String,
            names: CrdNames,
        }
        #[derive(Deserialize)]
        struct CrdNames {
            plural: String,
            singular: Option<String>,
            kind: Option<String>,
            #[serde(default, rename = "shortNames", deserialize_with = "deserialize_bounded_list")]
            short: Vec<String>,
        }

        let Document::Json { text, .. } = Document::open_for_parsing(value)? else { return None };
        let CrdSpec { group, names } =
            serde_json::from_slice::<CustomResourceDefinition>(&text).ok()?.spec;
        let aliases = names.short.into_iter().chain(names.singular).chain(names.kind);
        let aliases: Vec<_> = aliases.map(|name| name.to_lowercase()).collect();
        let bytes: usize = aliases.iter().chain([&group, &names.plural]).map(String::len).sum();
        let kind = Self { group, plural: names.plural, aliases, is_built_in: false };
        (bytes <= 4 * MAX_NAME_BYTES).then_some(kind)
    }

    /// Returns `true` if `group` and `kind`, as given in an owner reference, refer to this type.
    #[must_use]
    pub fn is_kind(&self, group: &str, kind: &str) -> bool {
        let is_same = |name: &String| name.eq_ignore_ascii_case(kind);
        self.group == group && (is_same(&self.plural) || self.aliases.iter().any(is_same))
    }

    /// Returns the part of this type's keys between the API server's prefix and the namespace or
    /// name.
    #[must_use]
    pub fn key_directory(&self) -> String {
        let has_group = !self.is_built_in
            || matches!(&*self.group, "apiextensions.k8s.io" | "apiregistration.k8s.io");
        match &*self.plural {
            plural if has_group => format!("{}/{plural}", self.group),
            "services" => "services/specs".to_owned(),
            "endpoints" => "services/endpoints".to_owned(),
            plural => stored_resource_name(plural).to_owned(),
        }
    }

    /// Returns `true` if `text` names this type, as in `deploy`, `deployment.apps` or
    /// `deployments.v1.apps`.
    pub(super) fn has_name(&self, text: &str) -> bool {
        let (name, group) = text.split_once('.').unwrap_or((text, &self.group));
        let versioned_group = group.split_once('.').filter(|(version, _)| {
            version.strip_prefix('v').is_some_and(|rest| rest.starts_with(char::is_numeric))
        });
        (group == self.group || versioned_group.is_some_and(|(_, group)| group == self.group))
            && (name == self.plural || self.aliases.iter().any(|alias| alias == name))
    }

    /// Returns `true` if `object` is of this type.
    pub(super) fn matches_object(&self, object: &ObjectKey<'_>) -> bool {
        object.resource == self.plural
            && object.group.map_or(self.is_built_in, |group| group == self.group)
    }
}

/// Converts a plural resource name to its singular, using English suffix rules.
pub(super) fn singular(plural: &str) -> String {
    let endings = [("ies", "y"), ("sses", "ss"), ("xes", "x"), ("s", "")];
    let singular_name = endings.iter().find_map(|(suffix, replacement)| {
        Some([plural.strip_suffix(suffix)?, replacement].concat())
    });
    singular_name.unwrap_or_else(|| plural.to_owned())
}

/// Deserializes the first [`MAX_SHORT_NAMES`] items of a list. `null` is treated as an empty list.
fn deserialize_bounded_list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de>,
{
    struct BoundedListVisitor<T>(Vec<T>);
    impl<'de, T: Deserialize<'de>> serde::de::Visitor<'de> for BoundedListVisitor<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list")
        }

        fn visit_unit<E>(self) -> Result<Vec<T>, E> {
            Ok(self.0)
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(
            mut self,
            mut items: A,
        ) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() < MAX_SHORT_NAMES {
                    self.0.push(item);
                }
            }
            Ok(self.0)
        }
    }
    deserializer.deserialize_any(BoundedListVisitor(Vec::new()))
}
