//! What a store does in a partition: it follows, is a candidate, or leads. Each role has data of its own.

use crate::deciding::Proposal;
use crate::replication::LeaderTerm;
use crate::takeover::Candidacy;
use crate::types::Ballot;

/// The role of a store in the election of a partition's primary.
#[derive(Debug, Default)]
pub(crate) enum ElectionRole {
    /// The store follows a primary. Joiners and former owners have this role, too.
    #[default]
    Follower,
    /// The store tries to take over.
    Candidate(Box<Candidacy>),
    /// The store is the primary.
    Leader(Box<LeaderTerm>),
}

impl ElectionRole {
    pub(crate) fn is_follower(&self) -> bool {
        matches!(self, Self::Follower)
    }

    pub(crate) fn leader(&self) -> Option<&LeaderTerm> {
        match self {
            Self::Leader(term) => Some(term),
            Self::Candidate(_) | Self::Follower => None,
        }
    }

    pub(crate) fn leader_mut(&mut self) -> Option<&mut LeaderTerm> {
        match self {
            Self::Leader(term) => Some(term),
            Self::Candidate(_) | Self::Follower => None,
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.leader().is_some()
    }

    /// Takes the data of a leader, which becomes a follower. Other roles stay.
    pub(crate) fn take_leader(&mut self) -> Option<Box<LeaderTerm>> {
        match std::mem::take(self) {
            Self::Leader(term) => Some(term),
            other => {
                *self = other;
                None
            }
        }
    }

    pub(crate) fn candidate(&self) -> Option<&Candidacy> {
        match self {
            Self::Candidate(candidacy) => Some(candidacy),
            Self::Leader(_) | Self::Follower => None,
        }
    }

    pub(crate) fn candidate_mut(&mut self) -> Option<&mut Candidacy> {
        match self {
            Self::Candidate(candidacy) => Some(candidacy),
            Self::Leader(_) | Self::Follower => None,
        }
    }

    /// The candidate with this ballot.
    pub(crate) fn candidate_at(&mut self, ballot: &Ballot) -> Option<&mut Candidacy> {
        self.candidate_mut().filter(|candidacy| candidacy.ballot == *ballot)
    }

    /// The proposal with this ballot: of a planned move or of a candidate.
    pub(crate) fn proposal_at(&mut self, ballot: &Ballot) -> Option<&mut Proposal> {
        let proposal = match self {
            Self::Leader(term) => term.planned_move.as_mut()?.proposal.as_mut(),
            Self::Candidate(candidacy) => candidacy.proposal.as_mut(),
            Self::Follower => None,
        };
        proposal.filter(|proposal| proposal.ballot == *ballot)
    }
}
