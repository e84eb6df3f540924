//! A step that the operator types, as data.

use etcdr_schemas::report::RecoverInstruction;

use super::request::RecoveryRequest;

/// Commands for one machine, with their explanation.
#[derive(Debug, Clone)]
pub(crate) struct Step {
    pub(crate) place: Place,
    pub(crate) why: String,
    pub(crate) commands: Vec<String>,
    /// The request that the first command makes, if that is `etcdr recover`.
    pub(crate) request: Option<Box<RecoveryRequest>>,
}

/// The machine on which a step is typed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Place {
    ThisHost,
    /// This host, but only if the operator chooses this option.
    Option,
    /// The host of this member, which is another machine even if it has this host's name.
    Member(String),
    /// The explanation names the machines, or the step has no command.
    Described,
}

impl Step {
    pub(crate) fn new(
        place: Place,
        why: impl Into<String>,
        commands: impl IntoIterator<Item = String>,
    ) -> Self {
        Self { place, why: why.into(), commands: commands.into_iter().collect(), request: None }
    }

    /// Creates a step with one command for this host.
    pub(crate) fn here(why: impl Into<String>, command: String) -> Self {
        Self::new(Place::ThisHost, why, [command])
    }

    /// Creates a step without a command.
    pub(crate) fn text(why: impl Into<String>) -> Self {
        Self::new(Place::Described, why, [])
    }

    /// Creates a step that runs `etcdr recover`.
    pub(crate) fn recover(place: Place, why: impl Into<String>, request: RecoveryRequest) -> Self {
        let command = request.render();
        Self { request: Some(Box::new(request)), ..Self::new(place, why, [command]) }
    }

    /// Converts a platform's instruction. This host's member is named `own_name`.
    pub(crate) fn from_instruction(instruction: RecoverInstruction, own_name: &str) -> Self {
        let RecoverInstruction { host, why, commands } = instruction;
        let place = match host {
            Some(name) if name == own_name => Place::ThisHost,
            Some(name) => Place::Member(name),
            None => Place::Described,
        };
        Self::new(place, why, commands)
    }

    /// Appends `command` to the line of the last command.
    pub(crate) fn and_then(mut self, command: &str) -> Self {
        if let Some(last) = self.commands.last_mut() {
            last.extend([" && ", command]);
        }
        self
    }

    /// Puts a sentence, which ends with a space, in front of the explanation.
    pub(crate) fn prefaced(mut self, sentence: &str) -> Self {
        self.why.insert_str(0, sentence);
        self
    }

    /// Returns the form of the JSON report, in which this host has its member's name, `own_name`.
    pub(crate) fn to_instruction(&self, own_name: &str) -> RecoverInstruction {
        let host = match &self.place {
            Place::ThisHost => Some(own_name.to_owned()),
            Place::Member(name) => Some(name.clone()),
            Place::Option | Place::Described => None,
        };
        RecoverInstruction { host, why: self.why.clone(), commands: self.commands.clone() }
    }
}
