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
//! 5. A point that an agent has reported as archived survives an upload that arrives late.
//!
//! A case is excused only if the model's own `facts` show that the evidence never existed, or
//! that it is one of the limits that `invariants` lists. The test prints how often each occurs.
//!
//! `model/known-failures.txt` lists the seeds that break an invariant within the documented limits.
//!
//! `ETCDR_TEST_HISTORIES` sets the number of histories, and `ETCDR_TEST_SEED` the first seed.

mod agent;
mod etcd;
mod facts;
mod invariants;
mod keys;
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
    use super::steps::{Step, generate, generate_with_key_changes, generate_with_stalls};

    const DEFAULT_HISTORIES: u64 = 1000;
    const DEFAULT_LATE_HISTORIES: u64 = 150;

    /// The number of failures of one rule that are shortened and shown.
    const MAX_SHOWN_FAILURES: usize = 5;

    /// The storage backend of a history, or what else sets it apart.
    /// `known-failures.txt` has a section for each.
    #[derive(Debug, Clone, Copy)]
    enum Backend {
        Prompt,
        LateConditional,
        LateUnconditional,
        KeyChanges,
    }

    impl Backend {
        fn generate(self, seed: u64) -> Vec<Step> {
            match self {
                Self::Prompt => generate(seed),
                Self::LateConditional => generate_with_stalls(seed, false),
                Self::LateUnconditional => generate_with_stalls(seed, true),
                Self::KeyChanges => generate_with_key_changes(seed),
            }
        }
    }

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
    fn describe_shortest(backend: Backend, seed: u64, mut fault: Fault) -> String {
        let mut steps = backend.generate(seed);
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

    /// Returns the invariant that each listed seed breaks.
    fn known_failures(backend: Backend) -> BTreeMap<u64, &'static str> {
        let lines = include_str!("model/known-failures.txt").lines();
        let heading = format!("[{backend:?}]");
        let section = lines.skip_while(|line| *line != heading).skip(1);
        let lines = section.take_while(|line| !line.is_empty());
        let rows = lines.filter(|line| !line.starts_with('#')).map(|line| {
            let (seed, rule) = line.split_once(' ').expect("a seed and an invariant");
            (seed.parse().expect("a seed"), rule)
        });
        rows.collect()
    }

    /// Asserts that exactly the listed seeds fail, each on its listed invariant.
    fn check_histories(backend: Backend, first: u64, count: u64) {
        let known = known_failures(backend);
        let mut excuses = BTreeMap::<_, usize>::new();
        let mut points = [0, 0];
        let mut failures = BTreeMap::<_, usize>::new();
        let mut surprises = Vec::new();
        for seed in first..first + count {
            match run(&backend.generate(seed)) {
                Ok(_) if known.contains_key(&seed) => surprises.push(format!("{seed} passes")),
                Ok(trial) => {
                    let [stored, refused] = trial.count_refused_points();
                    points = [points[0] + stored, points[1] + refused];
                    let cases = BTreeSet::from_iter(trial.excuses);
                    cases.into_iter().for_each(|it| *excuses.entry(it).or_default() += 1);
                }
                Err(fault) if known.get(&seed) == Some(&fault.rule) => {}
                Err(fault) => {
                    surprises.push(format!("{seed} {}", fault.rule));
                    let count = failures.entry(fault.rule).or_default();
                    *count += 1;
                    if *count <= MAX_SHOWN_FAILURES {
                        println!("{}", describe_shortest(backend, seed, fault));
                    }
                }
            }
        }

        println!("Of {count} histories, these needed an excuse: {excuses:#?}");
        println!("Of {} archived points, {} are refused at the end", points[0], points[1]);
        assert!(surprises.is_empty(), "not as in known-failures.txt:\n{}", surprises.join("\n"));
    }

    fn check_requested_histories(backend: Backend, default_count: u64) {
        let number = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
        let first = number("ETCDR_TEST_SEED").unwrap_or(1);
        check_histories(backend, first, number("ETCDR_TEST_HISTORIES").unwrap_or(default_count));
    }

    #[test]
    fn random_histories_keep_the_invariants() {
        check_requested_histories(Backend::Prompt, DEFAULT_HISTORIES);
    }

    #[test]
    fn late_uploads_with_conditional_writes_keep_the_invariants() {
        check_requested_histories(Backend::LateConditional, DEFAULT_LATE_HISTORIES);
    }

    #[test]
    fn late_uploads_without_conditional_writes_keep_the_invariants() {
        check_requested_histories(Backend::LateUnconditional, DEFAULT_LATE_HISTORIES);
    }

    #[test]
    fn rotated_keys_and_lost_secrets_keep_the_invariants() {
        check_requested_histories(Backend::KeyChanges, DEFAULT_LATE_HISTORIES);
    }

    #[test]
    #[ignore = "extended: randomized loop"]
    fn long_run_key_changes() {
        check_histories(Backend::KeyChanges, 1, 5000);
    }

    #[test]
    #[ignore = "extended: randomized loop"]
    fn long_run_late_conditional() {
        check_histories(Backend::LateConditional, 1, 5000);
    }

    #[test]
    #[ignore = "extended: randomized loop"]
    fn long_run_late_unconditional() {
        check_histories(Backend::LateUnconditional, 1, 5000);
    }

    /// Declares the parts of the long run, which can run side by side or on different days.
    macro_rules! long_run {
        ($(fn $name:ident = $first_seed:literal;)*) => { $(
            #[test]
            #[ignore = "extended: randomized loop"]
            fn $name() {
                check_histories(Backend::Prompt, $first_seed, 10_000);
            }
        )* };
    }

    long_run! {
        fn long_run_0 = 1;
        fn long_run_1 = 10_001;
        fn long_run_2 = 20_001;
        fn long_run_3 = 30_001;
        fn long_run_4 = 40_001;
        fn long_run_5 = 50_001;
        fn long_run_6 = 60_001;
        fn long_run_7 = 70_001;
        fn long_run_8 = 80_001;
        fn long_run_9 = 90_001;
    }
}
