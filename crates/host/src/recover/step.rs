//! A step that the operator types, as data.

use etcdr_platform::profile::ManualControl;
use etcdr_schemas::report::RecoverInstruction;

use super::request::{Action, Mode, Request};

/// Commands for one machine, with their explanation.
#[derive(Debug, Clone)]
pub(crate) struct Step {
    pub(crate) place: Place,
    pub(crate) why: String,
    pub(crate) commands: Vec<String>,
    /// The request that the commands make, if they run `etcdr recover`.
    pub(crate) request: Option<Box<Request>>,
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
    /// Creates a step. An empty command is one that etcdr does not know, and is left out.
    pub(crate) fn new(
        place: Place,
        why: impl Into<String>,
        commands: impl IntoIterator<Item = String>,
    ) -> Self {
        let mut commands = Vec::from_iter(commands);
        let has_unknown_command = commands.iter().any(String::is_empty);
        commands.retain(|command| !command.is_empty());

        let mut why = why.into();
        if has_unknown_command && why.ends_with(':') {
            why.replace_range(why.len() - 1.., ".");
        }
        Self { place, why, commands, request: None }
    }

    /// Creates a step with one command for this host.
    pub(crate) fn here(why: impl Into<String>, command: String) -> Self {
        Self::new(Place::ThisHost, why, [command])
    }

    /// Creates a step without a command.
    pub(crate) fn text(why: impl Into<String>) -> Self {
        Self::new(Place::Described, why, [])
    }

    /// Creates a step that runs `etcdr recover`, after any stop that is the operator's task.
    pub(crate) fn recover(place: Place, why: impl Into<String>, request: Request) -> Self {
        let mut why = why.into();
        let mut command = request.render();
        let needs_stop = request.mode == Mode::Execute
            && (request.action.replaces_data() || request.action == Action::Stop);

        if needs_stop && let Some(stop) = &request.manual_stop {
            // Another host may be stopped with another command.
            if matches!(place, Place::Member(_) | Place::Described) {
                let why =
                    format!("{}. This prints that host's commands:", why.trim_end_matches(':'));
                let diagnosis = Request { mode: Mode::Diagnose, ..request };
                return Self::recover(place, why, diagnosis);
            }
            if request.action == Action::Stop {
                return Self::new(place, why, [stop.clone()]);
            }
            if stop.is_empty() {
                why = format!("First stop etcd, and keep it stopped. {why}");
            } else {
                command = format!("{stop} && {command}");
            }
        }
        Self { request: Some(Box::new(request)), ..Self::new(place, why, [command]) }
    }

    /// Creates the step in which the operator starts etcd, and then makes the `next` request.
    pub(crate) fn start_manually(control: &ManualControl, next: &Request) -> Self {
        if control.start.is_empty() {
            return Self::here("Start etcd, and then continue:", next.render());
        }
        let why = format!("Start etcd, and continue. If it exits, read `{}`:", control.show_log);
        Self::here(why, control.start.clone()).and_then(&next.render())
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

    /// Returns the request that this step executes on this host, unless it is only an option.
    pub(crate) fn request_to_execute_here(&self) -> Option<&Request> {
        let request = self.request.as_deref()?;
        if request.mode == Mode::Execute && self.place == Place::ThisHost {
            return Some(request);
        }
        None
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
