//! The text that `recover` and `agent install` share: progress, findings and steps for hosts.

use etcdr_operations::recover::Event;
use etcdr_schemas::report::RecoverInstruction;

use crate::{output, text_wrap};

/// Prints a progress event on stderr.
pub(super) fn print_recovery_event(event: Event<'_>) {
    match event {
        Event::Info(text) => output::print_stderr(text),
        Event::Waiting(what) => output::print_stderr(format!("{:10}Waiting for {what}", "")),
        Event::Step(step) => {
            let seconds = step.milliseconds / 1000;
            let tenths = step.milliseconds % 1000 / 100;
            output::print_stderr(format!("{seconds:4}.{tenths} s  {}", step.what));
        }
        Event::Notice(notice) => output::print_notice(notice),
    }
}

/// Formats `text` as an indented list item.
pub(super) fn format_list_item(text: &str) -> String {
    text_wrap::wrap_indented_for_stdout(&format!("  {text}"), 4)
}

/// Renders the instructions for each host. Commands are never wrapped, so that they can be copied.
pub(super) fn render_instructions(instructions: &[RecoverInstruction]) -> Vec<String> {
    let mut lines = Vec::new();
    for RecoverInstruction { host, why, commands } in instructions {
        let host_label = host.as_ref().map(|host| format!("[{host}] ")).unwrap_or_default();
        lines.push(text_wrap::wrap_indented_for_stdout(&format!("{host_label}{why}"), 0));
        if !commands.is_empty() {
            lines.push(format!("  {}", commands.join(" &&\n  ")));
        }
    }
    lines
}
