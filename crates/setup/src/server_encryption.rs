//! Finds server-side encryption variables that the S3 client would silently ignore.

use std::collections::BTreeMap;

use etcdr_schemas::{Notice, NoticeKind};

use super::settings::Settings;

/// The variable that selects the kind of server-side encryption.
const MODE_VARIABLE: &str = "AWS_SERVER_SIDE_ENCRYPTION";

/// Each variable that depends on [`MODE_VARIABLE`], with the modes that use it.
const DEPENDENT_VARIABLES: [(&str, &[&str]); 3] = [
    ("AWS_SSE_KMS_KEY_ID", &["aws:kms", "aws:kms:dsse"]),
    ("AWS_SSE_BUCKET_KEY_ENABLED", &["aws:kms", "aws:kms:dsse"]),
    ("AWS_SSE_CUSTOMER_KEY_BASE64", &["sse-c"]),
];

impl Settings {
    /// Returns a note for each server-side encryption variable that has no effect on the selected
    /// repository. Invalid settings yield no note, because opening the repository reports them.
    #[must_use]
    pub fn server_encryption_notices(&self) -> Vec<Notice> {
        if !self.location().is_ok_and(|location| location.to_string().starts_with("s3://")) {
            return Vec::new();
        }
        let url = &self.config.repository.url;
        self.store_options().map_or_else(|_| Vec::new(), |it| ignored_variables(&it.variables, url))
    }
}

fn ignored_variables(variables: &BTreeMap<String, String>, url: &str) -> Vec<Notice> {
    let mode = variables.get(MODE_VARIABLE).map_or("", |mode| mode.trim());
    let ignored = DEPENDENT_VARIABLES
        .iter()
        .filter(|(name, modes)| variables.contains_key(*name) && !modes.contains(&mode));
    let to_notice = |(name, modes): &(&str, &[&str])| {
        NoticeKind::StoreEncryptionIgnored.with(format!(
            "{name} does not apply to {url} unless you set {MODE_VARIABLE} to {}",
            modes.join(" or ")
        ))
    };
    ignored.map(to_notice).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_is_noted_unless_the_mode_uses_it() {
        for (name, mode, is_noted) in [
            ("AWS_SSE_KMS_KEY_ID", None, true),
            ("AWS_SSE_KMS_KEY_ID", Some("sse-c"), true),
            ("AWS_SSE_KMS_KEY_ID", Some("aws:kms\n"), false),
            ("AWS_SSE_KMS_KEY_ID", Some("aws:kms:dsse"), false),
            ("AWS_SSE_BUCKET_KEY_ENABLED", None, true),
            ("AWS_SSE_CUSTOMER_KEY_BASE64", None, true),
            ("AWS_SSE_CUSTOMER_KEY_BASE64", Some("AES256"), true),
            ("AWS_SSE_CUSTOMER_KEY_BASE64", Some("sse-c"), false),
            ("AWS_REGION", Some("AES256"), false),
        ] {
            let mut variables = BTreeMap::from([(name.to_owned(), "hunter2".to_owned())]);
            variables.extend(mode.map(|mode| (MODE_VARIABLE.to_owned(), mode.to_owned())));
            let notices = ignored_variables(&variables, "s3://b");
            assert_eq!(notices.len(), usize::from(is_noted), "{name} {mode:?}");
            assert!(
                notices
                    .iter()
                    .all(|it| !it.is_warning() && !it.text.to_string().contains("hunter2"))
            );
        }
    }
}
