//! Reads the properties of a unit from systemd.

use crate::status::query;

/// The output of `systemctl show` for one unit.
pub(super) struct Properties(pub(super) String);

impl Properties {
    /// Reads the properties with these `names`, which commas separate.
    pub(super) async fn read(unit: &str, names: &str) -> Self {
        let selection = format!("--property={names}");
        Self(query("systemctl", &["show", &selection, "--", unit]).await)
    }

    pub(super) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix('='))
    }

    /// Returns the first value of a property, which is empty if systemd did not show it.
    pub(super) fn get(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or_default()
    }

    /// Returns the units without which this one does not start, and whether it starts each itself.
    pub(super) fn dependencies(&self) -> Vec<(String, bool)> {
        let mut units = Vec::new();
        for kind in ["Requires", "BindsTo", "Requisite"] {
            for word in self.get(kind).split_whitespace() {
                // systemctl quotes a name with an escape sequence, as many mount units have.
                let name = word.trim_matches('"').replace(r"\\", r"\");
                let is_started = kind != "Requisite" && !name.ends_with(".device");
                units.push((name, is_started));
            }
        }
        units
    }
}
