//! Somebody can write anything into the bucket, and has none of our keys. Here he does it: to every
//! kind of object, everything that can be done to one. What comes of each command afterwards is a
//! table ([`TABLES`]): refused, noticed, or harmless. `ETCDR_BLESS=1` writes the tables anew.

#![allow(missing_docs, clippy::unwrap_used, clippy::print_stderr, reason = "a test, helpers too")]

mod attack;
mod kills;
mod living_agent;
mod lying_store;
mod verbs;
mod world;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use attack::{Act, Target, carry_out};
use verbs::{Outcome, Usual, Verb};
use world::{Who, World};

/// Whose machine, and the table of what it notices.
const TABLES: [(&str, Who); 3] = [
    ("known-with-key", Who { knows: true, key: true }),
    ("new-with-key", Who { knows: false, key: true }),
    ("known-without-key", Who { knows: true, key: false }),
];

/// Attacks that are under way at once.
const AT_ONCE: usize = 4;

struct Row {
    target: Target,
    act: Act,
    outcomes: Vec<Outcome>,
}

#[test]
#[ignore = "extended: exhaustive loop"]
fn whatever_a_bucket_writer_does_is_refused_noticed_or_harmless() {
    let world = World::new();
    for (name, who) in TABLES {
        let began = std::time::Instant::now();
        let usual: Vec<Usual> = {
            let machine = world.machine(who);
            Verb::ALL.iter().map(|verb| verb.usual(&machine)).collect()
        };
        let rows = attack_all(&world, who, &usual);
        eprintln!("{name}: {} attacks, {:?}", rows.len(), began.elapsed());
        compare(name, &table(&rows));
        if who.key {
            rows.iter().for_each(|row| assert_not_fooled(who, row));
        }
    }
}

fn attack_all(world: &World, who: Who, usual: &[Usual]) -> Vec<Row> {
    let all: Vec<_> =
        Target::ALL.into_iter().flat_map(|target| Act::ALL.map(|act| (target, act))).collect();
    let (next, rows) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some((target, act)) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Some(row) = attack(world, who, usual, *target, *act) {
                        rows.lock().unwrap().push(row);
                    }
                }
            });
        }
    });
    let mut rows = rows.into_inner().unwrap();
    rows.sort_by_key(|row| all.iter().position(|one| *one == (row.target, row.act)));
    rows
}

/// `None` where there is nothing to do it with.
fn attack(world: &World, who: Who, usual: &[Usual], target: Target, act: Act) -> Option<Row> {
    let machine = world.machine(who);
    if !carry_out(&machine, target, act) {
        return None;
    }
    let judged = Verb::ALL.iter().zip(usual).map(|(verb, usual)| {
        let (outcome, said) = verb.judge(&machine, usual);
        if std::env::var_os("ETCDR_TEST_SHOW").is_some() {
            let (target, act) = (target.name(), act.name());
            eprintln!("{target}, {act}, {}: {outcome:?}\n{}", verb.name(), said.stderr);
        }
        outcome
    });
    Some(Row { target, act, outcomes: judged.collect() })
}

/// With a key, nothing of a stranger's counts, and nothing good is lost without a word.
fn assert_not_fooled(who: Who, row: &Row) {
    let Row { target, act, outcomes } = row;
    let attack = format!("{}: {}: {outcomes:?}", target.name(), act.name());
    // What was held, only a machine can know that has seen it.
    let unknowable = !who.knows && (*target, *act) == (Target::Hold, Act::Delete);
    assert!(unknowable || !outcomes.contains(&Outcome::Fooled), "{attack}");
}

fn table(rows: &[Row]) -> String {
    let mut text = format!("{:<38}", "attack");
    let line = |text: &mut String, words: &mut dyn Iterator<Item = &str>| {
        words.for_each(|word| write!(text, "{word:<9}").unwrap());
        text.truncate(text.trim_end().len());
        text.push('\n');
    };
    line(&mut text, &mut Verb::ALL.iter().map(|verb| verb.name()));
    for row in rows {
        let attack = format!("{}: {}", row.target.name(), row.act.name());
        write!(text, "{attack:<38}").unwrap();
        line(&mut text, &mut row.outcomes.iter().map(|outcome| outcome.word()));
    }
    text
}

fn compare(name: &str, found: &str) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/adversary/{name}.txt"));
    if std::env::var_os("ETCDR_BLESS").is_some() {
        return std::fs::write(file, found).unwrap();
    }
    let expected = std::fs::read_to_string(&file).unwrap_or_default();
    let (found, expected): (Vec<_>, Vec<_>) = (found.lines().collect(), expected.lines().collect());
    if found.len() != expected.len() {
        let only = |some: &[&str], others: &[&str]| {
            let known: BTreeSet<_> = others.iter().map(|row| row.get(..40)).collect();
            let new = some.iter().filter(|row| !known.contains(&row.get(..40)));
            new.map(|row| format!("  {row}\n")).collect::<String>()
        };
        let (new, gone) = (only(&found, &expected), only(&expected, &found));
        panic!("{name}: new rows\n{new}rows that are gone\n{gone}");
    }
    let other = found.iter().zip(expected).filter(|(found, expected)| *found != expected);
    let other: Vec<_> =
        other.map(|(found, expected)| format!("found    {found}\nexpected {expected}\n")).collect();
    assert!(other.is_empty(), "{name}\n{:9}{}\n{}", "", found[0], other.concat());
}
