//! Derives the rules of a prune from the configuration.

use etcdr_repository::Error;
use etcdr_schemas::config::Config;

use super::Rules;

impl<'a> Rules<'a> {
    /// Returns the rules for the selected repository.
    ///
    /// # Errors
    /// Returns [`Error::BadPolicy`] if a retention period has two meanings.
    pub fn from_config(config: &'a Config) -> Result<Self, Error> {
        let problems = config.ambiguous_periods();
        if !problems.is_empty() {
            let problems: Vec<_> = problems.iter().map(ToString::to_string).collect();
            return Err(Error::BadPolicy { what: problems.join("; ") });
        }
        let changes = config.stream.keep.span();
        Ok(Self { retention: &config.retention, grace: config.prune.grace, changes })
    }
}
