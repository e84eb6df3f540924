//! A seeded model that tests the decisions about the change archive against known truth.
//!
//! A history is a list of `steps`: writes, breaks, splits, storage outages, prunes and so on. The
//! `world` applies them to simulated clusters (`etcd`), agents and a repository (`store`), without
//! threads or real time. The product's own functions decide what is recorded, uploaded, kept and
//! restored. After each step, the `invariants` compare the results with the truth:
//!
//! 1. Every plan yields a state that existed, and `now` is the furthest state of its history.
//! 2. Every point that a listing shows has a plan, and its time selects the revision shown with it.
//! 3. `prune` and `copy` keep every lost end, and `prune` frees the rest once it has expired.
//! 4. A loss that a save saw raises an alarm, a proved one is true, and all commands agree on them.
//!
//! A case is excused only if the model's own `facts` show that the evidence never existed, or
//! that it is one of the limits that `invariants` lists. The test prints how often each occurs.
//!
//! `ETCDR_TEST_HISTORIES` sets the number of histories, and `ETCDR_TEST_SEED` the first seed.

mod agent;
mod etcd;
mod facts;
mod invariants;
mod restore;
mod save;
mod spool;
mod steps;
mod store;
mod stories;
mod upkeep;
mod world;

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::invariants::{Fault, Trial};
    use super::steps::{Step, generate};

    const DEFAULT_HISTORIES: u64 = 1000;

    /// The number of failures of one rule that are shortened and shown.
    const MAX_SHOWN_FAILURES: usize = 5;

    /// Returns the end of a history, or its first fault.
    fn run(steps: &[Step]) -> Result<Trial, Fault> {
        let run = || {
            let mut trial = Trial::new();
            if let Err(mut fault) = steps.iter().try_for_each(|step| trial.step(*step)) {
                fault.details.push_str(&trial.world.store.to_string());
                return Err(fault);
            }
            Ok(trial)
        };
        let panicked = |_| Err(Fault { rule: "0: nothing panics", details: String::new() });
        std::panic::catch_unwind(run).unwrap_or_else(panicked)
    }

    /// Removes steps for as long as the same rule is broken, and describes the rest.
    fn describe_shortest(seed: u64, mut fault: Fault) -> String {
        let mut steps = generate(seed);
        let mut length = usize::MAX;
        while steps.len() < length {
            length = steps.len();
            for index in (0..length).rev() {
                let shorter = [&steps[..index], &steps[index + 1..]].concat();
                if let Some(same) = run(&shorter).err().filter(|it| it.rule == fault.rule) {
                    (steps, fault) = (shorter, same);
                }
            }
        }
        format!("\n  seed {seed}: {steps:?}\n    {}", fault.details)
    }

    #[test]
    fn random_histories_keep_the_invariants() {
        let number = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
        let first = number("ETCDR_TEST_SEED").unwrap_or(1);
        let count = number("ETCDR_TEST_HISTORIES").unwrap_or(DEFAULT_HISTORIES);

        let mut excuses = BTreeMap::<_, usize>::new();
        let mut points = [0, 0];
        let mut failures = BTreeMap::<_, (usize, String)>::new();
        for seed in first..first + count {
            match run(&generate(seed)) {
                Ok(trial) => {
                    let [stored, refused] = trial.count_refused_points();
                    points = [points[0] + stored, points[1] + refused];
                    let cases = BTreeSet::from_iter(trial.excuses);
                    cases.into_iter().for_each(|it| *excuses.entry(it).or_default() += 1);
                }
                Err(fault) => {
                    let (count, text) = failures.entry(fault.rule).or_default();
                    *count += 1;
                    if *count <= MAX_SHOWN_FAILURES {
                        text.push_str(&describe_shortest(seed, fault));
                    }
                }
            }
        }

        println!("Of {count} histories, these needed an excuse: {excuses:#?}");
        println!("Of {} archived points, {} are refused at the end", points[0], points[1]);
        let describe = |(rule, (count, text))| format!("\n{count} break invariant {rule}{text}");
        assert!(failures.is_empty(), "{}", failures.into_iter().map(describe).collect::<String>());
    }
}
