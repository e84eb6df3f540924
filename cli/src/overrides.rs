//! Collects the flags and environment variables that override the configuration file.

use std::path::Path;

use etcdr_schemas::config::SettingOverride;
use etcdr_setup::settings::CommandLineOptions;
use serde::Serialize;
use serde_json::Value;

/// The values from flags and environment variables that override the configuration file.
#[derive(Default)]
pub(crate) struct ConfigOverrides {
    /// The overridden settings, in the order in which they are applied.
    pub(crate) values: Vec<SettingOverride>,
    /// The values that have no corresponding setting in the configuration file.
    pub(crate) cli_only_options: CommandLineOptions,
    /// Whether the command accepts any certificate from etcd.
    pub(crate) skips_tls_verification: bool,
}

impl ConfigOverrides {
    /// Overrides the setting `key` with the value of `flag`, unless `value` is `None`.
    pub(crate) fn set<T: Serialize>(
        &mut self,
        flag: &'static str,
        key: &'static str,
        value: Option<T>,
    ) {
        let value = value.and_then(|value| serde_json::to_value(value).ok());
        self.values.extend(value.map(|value| SettingOverride { flag, key, value }));
    }

    /// Overrides the setting `key` with a path, unless `path` is `None`.
    pub(crate) fn set_path(&mut self, flag: &'static str, key: &'static str, path: Option<&Path>) {
        self.set(flag, key, path.map(Path::to_string_lossy));
    }

    /// Overrides the setting `key` with a list, unless the list is empty.
    pub(crate) fn set_list<T: Serialize>(
        &mut self,
        flag: &'static str,
        key: &'static str,
        list: &[T],
    ) {
        self.set(flag, key, Some(list).filter(|list| !list.is_empty()));
    }

    /// Clears the settings in `keys`, so that values from the file are not combined with `flag`.
    pub(crate) fn unset(&mut self, flag: &'static str, keys: &[&'static str]) {
        let cleared = keys.iter().map(|key| SettingOverride { flag, key, value: Value::Null });
        self.values.extend(cleared);
    }
}
