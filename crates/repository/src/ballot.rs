//! Decides which of several writers' contents an object gets, without conditional writes.
//!
//! A writer alternates between storing a [`Vote`] and listing all votes for the object. In each
//! round it first proposes a candidate, and confirms it if the listing shows no other. If the next
//! listing shows no other either, the candidate is chosen. After a conflict, the writer takes the
//! round's confirmed candidate into the next round, or else the lowest one.
//!
//! Of two writers that each store and then list, at least one sees the other. So a round has at
//! most one confirmed candidate, and if that was chosen, every writer that has proposed another one
//! sees the confirmation. No step depends on a clock or waits for another writer.

use std::fmt;

use etcdr_schemas::{MemberId, Sha256Digest};

const PROPOSED: &str = "proposed";
const CONFIRMED: &str = "confirmed";

/// The contents that a writer wants to store. The lowest member ID wins a tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    member: MemberId,
    sha256: Sha256Digest,
}

/// A proposal, which is stored with the candidate's contents, or a confirmation, which is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vote {
    round: u16,
    candidate: Candidate,
    is_confirmation: bool,
}

impl Vote {
    /// Returns the checksum of the contents that the vote is for.
    #[must_use]
    pub const fn sha256(self) -> Sha256Digest {
        self.candidate.sha256
    }

    pub(crate) const fn is_confirmation(self) -> bool {
        self.is_confirmation
    }

    /// Parses the last part of a vote's object key.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (round, rest) = name.split_once('-')?;
        let (member, rest) = rest.split_once('-')?;
        let (sha256, stage) = rest.split_once('.')?;
        let vote = Self {
            round: round.parse().ok()?,
            candidate: Candidate { member: member.parse().ok()?, sha256: sha256.parse().ok()? },
            is_confirmation: stage == CONFIRMED,
        };
        (vote.to_string() == name).then_some(vote)
    }

    const fn to_proposal(self) -> Self {
        Self { is_confirmation: false, ..self }
    }
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Candidate { member, sha256 } = self.candidate;
        let stage = if self.is_confirmation { CONFIRMED } else { PROPOSED };
        write!(f, "{}-{member}-{sha256}.{stage}", self.round)
    }
}

/// One writer's part in the choice of an object's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    /// The vote to store next, or the confirmation of the chosen candidate.
    vote: Vote,
    is_decided: bool,
    /// Whether a listing has shown a vote of another writer, or of an earlier attempt.
    is_contested: bool,
}

impl Ballot {
    /// Starts with a proposal of the contents that have the checksum `sha256`.
    #[must_use]
    pub const fn new(member: MemberId, sha256: Sha256Digest) -> Self {
        let candidate = Candidate { member, sha256 };
        let vote = Vote { round: 0, candidate, is_confirmation: false };
        Self { vote, is_decided: false, is_contested: false }
    }

    /// Returns the vote to store, or `None` if the contents of the previous one have been chosen.
    #[must_use]
    pub fn next_vote(&self) -> Option<Vote> {
        (!self.is_decided).then_some(self.vote)
    }

    /// Advances by a listing that was requested after [`Self::next_vote`] had been stored.
    pub fn observe(&mut self, listed: &[Vote]) {
        let own = self.vote;
        self.is_contested |= listed.iter().any(|vote| ![own, own.to_proposal()].contains(vote));

        // A confirmation without its proposal is left from a deletion, and has no contents.
        let has_contents = |it: &Vote| !it.is_confirmation || listed.contains(&it.to_proposal());
        let votes = listed.iter().copied().filter(has_contents).chain([own]);

        // Later rounds count too, because the writer that won this one may have deleted its votes.
        if votes.clone().all(|vote| vote.round < own.round || vote.candidate == own.candidate) {
            self.is_decided = own.is_confirmation;
            self.vote.is_confirmation = true;
            return;
        }

        let round = votes.filter(|vote| vote.round == own.round);
        let preferred = round.min_by_key(|vote| (!vote.is_confirmation, vote.candidate));
        let preferred = preferred.unwrap_or(own);
        self.vote = preferred.to_proposal();
        // Another writer's proposal may be in flight, and not in every listing yet. It is repeated
        // in the same round before anything relies on it.
        if preferred.is_confirmation || preferred.candidate == own.candidate {
            self.vote.round = own.round.saturating_add(1);
        }
    }

    /// Returns the votes to delete once the object exists, if none of this writer's uploads can
    /// still arrive. Contested votes stay, because another writer's upload can: they keep the key
    /// from getting other contents even after the object has been deleted.
    #[must_use]
    pub fn disposable_votes(&self) -> Vec<Vote> {
        if self.is_contested { Vec::new() } else { vec![self.vote, self.vote.to_proposal()] }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn ballot(member: u8) -> Ballot {
        Ballot::new(MemberId(member.into()), Sha256Digest::of(&[member]))
    }

    /// The stored votes, and each writer with the votes that existed when it started to list.
    #[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
    struct Race {
        stored: BTreeSet<Vote>,
        writers: Vec<(Ballot, Option<BTreeSet<Vote>>)>,
    }

    impl Race {
        /// Returns the possible results of a writer's next request. A listing may or may not show
        /// each vote that is in flight, or was stored while the listing ran.
        fn after_request(&self, index: usize, vote: Vote) -> Vec<Self> {
            let mut next = self.clone();
            let Some(certain) = next.writers[index].1.take() else {
                next.stored.insert(vote);
                next.writers[index].1 = Some(next.stored.clone());
                return vec![next];
            };

            let mut possible = self.stored.clone();
            possible.extend(self.writers.iter().filter_map(|(ballot, _)| ballot.next_vote()));
            let mut listings = vec![Vec::from_iter(certain.clone())];
            for vote in possible.difference(&certain) {
                listings.extend(listings.clone().into_iter().map(|it| [it, vec![*vote]].concat()));
            }

            let observe = |listed: Vec<Vote>| {
                let mut ballot = next.writers[index].0;
                ballot.observe(&listed);
                Ballot { is_contested: false, ..ballot }
            };
            let ballots: BTreeSet<_> = listings.into_iter().map(observe).collect();
            let with_ballot = |ballot| {
                next.writers[index].0 = ballot;
                next.clone()
            };
            ballots.into_iter().map(with_ballot).collect()
        }

        /// Lets the writers finish one after the other, and returns the members that they choose.
        fn finish(mut self) -> BTreeSet<MemberId> {
            let finish = |(mut ballot, _): (Ballot, _)| {
                while let Some(vote) = ballot.next_vote() {
                    assert!(vote.round < 8, "a writer that runs alone must finish");
                    self.stored.insert(vote);
                    ballot.observe(&Vec::from_iter(self.stored.clone()));
                }
                ballot.vote.candidate.member
            };
            self.writers.into_iter().map(finish).collect()
        }
    }

    #[test]
    fn writers_choose_the_same_contents_in_every_order_of_requests() {
        // The writers' candidates, of which a retry repeats one, and the rounds that are explored.
        for (members, rounds) in [(&[1, 2][..], 3), (&[1, 2, 3], 1), (&[2, 2, 1], 1)] {
            let writers = members.iter().map(|member| (ballot(*member), None)).collect();
            let mut pending = vec![Race { stored: BTreeSet::new(), writers }];
            let mut seen = BTreeSet::new();
            let mut winners = BTreeSet::new();
            while let Some(race) = pending.pop() {
                for (index, (ballot, _)) in race.writers.iter().enumerate() {
                    if let Some(vote) = ballot.next_vote().filter(|vote| vote.round < rounds) {
                        let results = race.after_request(index, vote).into_iter();
                        pending.extend(results.filter(|next| seen.insert(next.clone())));
                    }
                }
                let chosen = race.finish();
                assert_eq!(chosen.len(), 1, "{members:?} choose {chosen:?}");
                winners.extend(chosen);
            }
            assert_eq!(winners.len(), BTreeSet::from_iter(members).len());
        }
    }

    #[test]
    fn votes_that_a_writer_finds_decide_its_choice() {
        let proposal = |round, member| Vote { round, ..ballot(member).vote };
        let confirmation =
            |round, member| Vote { is_confirmation: true, ..proposal(round, member) };
        for (name, stored, winner) in [
            ("alone", vec![], 2),
            ("a tie with a lower member", vec![proposal(0, 1), proposal(0, 3)], 1),
            ("a tie with a higher member", vec![proposal(0, 3)], 2),
            ("a stalled upload", vec![proposal(0, 3), confirmation(0, 3)], 3),
            ("the winner's votes are deleted", vec![proposal(1, 3), confirmation(1, 3)], 3),
            ("a confirmation without contents", vec![confirmation(0, 1)], 2),
        ] {
            let race =
                Race { stored: BTreeSet::from_iter(stored), writers: vec![(ballot(2), None)] };
            assert_eq!(race.finish(), BTreeSet::from([MemberId(winner)]), "{name}");
        }
    }

    #[test]
    fn only_the_canonical_name_is_a_vote() {
        let name = ballot(1).vote.to_string();
        assert_eq!(Vote::parse(&name), Some(ballot(1).vote));
        for other in [format!("0{name}"), format!("{name}#1"), name.replace('-', "")] {
            assert_eq!(Vote::parse(&other), None, "{other}");
        }
    }
}
