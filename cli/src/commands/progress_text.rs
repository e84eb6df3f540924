//! The text that `recover` and `agent install` share: progress, findings and steps for hosts.

use etcdr_schemas::report::RecoverInstruction;
use etcdr_setup::support::wait::Event;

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
    instructions.iter().flat_map(|instruction| render_instruction("", instruction)).collect()
}

/// Like [`render_instructions`], with a number in front of each.
pub(super) fn render_numbered(instructions: &[RecoverInstruction]) -> Vec<String> {
    let numbered = instructions.iter().zip(1..);
    numbered.flat_map(|(it, number)| render_instruction(&format!("{number}. "), it)).collect()
}

fn render_instruction(marker: &str, instruction: &RecoverInstruction) -> Vec<String> {
    let RecoverInstruction { host, why, commands } = instruction;
    let host_label = host.as_ref().map(|host| format!("[{host}] ")).unwrap_or_default();
    let text = format!("{marker}{host_label}{why}");
    let mut lines = vec![text_wrap::wrap_indented_for_stdout(&text, marker.len())];

    let indent = " ".repeat(marker.len() + 2);
    if !commands.is_empty() {
        lines.push(format!("{indent}{}", commands.join(&format!(" &&\n{indent}"))));
    }
    lines
}
