//! Tests that the commands in each finding's advice text match its typed commands.

use etcdr_backup::{archive, verify};
use etcdr_restore_engine::{findings, semantic};
use etcdr_upkeep::audit;

#[test]
fn every_command_in_the_advice_of_a_finding_is_typed() {
    let tables = [
        audit::kinds::ALL,
        &verify::KINDS,
        &archive::reading::check::KINDS,
        findings::ALL,
        semantic::kinds::ALL,
    ];

    let mut checked = 0;
    for kind in tables.concat() {
        let in_text: Vec<_> =
            kind.advice.split('`').filter(|code| code.starts_with("etcdr ")).collect();
        let typed: Vec<_> = kind.at("", "").advice.commands().map(ToString::to_string).collect();
        assert_eq!(in_text, typed, "{}", kind.code);
        checked += typed.len();
    }
    assert!(checked > 20, "only {checked} commands were compared");
}
