//! Converts the objects that API servers store in a version which they have not served since
//! Kubernetes 1.22. Every release since 1.16 serves the result.

use serde_json::{Map, Value as Json};

/// The maximum number of versions that get a copy of the shared fields. An API server rejects a
/// further version, because it has no schema.
const MAX_VERSIONS: usize = 32;
/// The fields of a `v1beta1` definition that apply to all its versions, each with its name in a
/// version.
const SHARED_FIELDS: [(&str, &str); 4] = [
    ("validation", "schema"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];

/// Converts a CustomResourceDefinition or an APIService to `v1`. Leaves other objects unchanged.
pub(super) fn convert_to_served_version(object: &mut Json) {
    match object["apiVersion"].as_str() {
        Some("apiregistration.k8s.io/v1beta1") => {
            object["apiVersion"] = "apiregistration.k8s.io/v1".into();
        }
        Some("apiextensions.k8s.io/v1beta1") => {
            object["apiVersion"] = "apiextensions.k8s.io/v1".into();
            if let Some(Json::Object(spec)) = object.get_mut("spec") {
                convert_definition(spec);
            }
        }
        _ => {}
    }
}

fn convert_definition(spec: &mut Map<String, Json>) {
    spec.remove("version");
    if spec.get("preserveUnknownFields") == Some(&Json::Bool(false)) {
        spec.remove("preserveUnknownFields");
    }

    if let Some(Json::Object(conversion)) = spec.get_mut("conversion") {
        let mut webhook = Map::new();
        if let Some(config) = conversion.remove("webhookClientConfig") {
            webhook.insert("clientConfig".into(), config);
        }
        webhook.extend(conversion.remove_entry("conversionReviewVersions"));
        if !webhook.is_empty() {
            conversion.insert("webhook".into(), webhook.into());
        }
    }

    let shared = SHARED_FIELDS.map(|(name, own_name)| (own_name, spec.remove(name)));
    let Some(Json::Array(versions)) = spec.get_mut("versions") else { return };
    for version in versions.iter_mut().take(MAX_VERSIONS).filter_map(Json::as_object_mut) {
        for (name, value) in &shared {
            if let Some(value) = value {
                version.insert((*name).into(), value.clone());
            }
        }
        let columns = version.get_mut("additionalPrinterColumns").and_then(Json::as_array_mut);
        for column in columns.into_iter().flatten().filter_map(Json::as_object_mut) {
            if let Some(path) = column.remove("JSONPath") {
                column.insert("jsonPath".into(), path);
            }
        }
    }
}
