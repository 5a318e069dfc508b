//! Starts a member and waits for its map, within a time limit.

use std::time::Duration;

use ringway_control::{FatalReason, Readiness};
use ringway_topology::ClusterSettings;
use thiserror::Error;

use crate::error::{Fatal, StartError};
use crate::member::{Goodbye, Member, MemberOptions};

/// Why a member has not joined its cluster. Nothing is left running.
#[derive(Debug, Error)]
pub enum JoinError {
    /// The member did not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The cluster has refused the member, or the member has failed.
    #[error(transparent)]
    Stopped(#[from] Fatal),
    /// The member had no map in time.
    #[error(
        "no map from {} in time: {reason}; check that these are gossip addresses of a running cluster, that it has the \
         same keyring, and that it can reach this process",
        seeds.join(", ")
    )]
    TimedOut {
        /// The addresses that were asked.
        seeds: Vec<String>,
        /// What the member was waiting for.
        reason: String,
    },
}

impl Member {
    /// Starts a member, and returns it when it is ready.
    ///
    /// # Errors
    /// [`JoinError`], at the latest after `timeout`.
    pub async fn join(options: MemberOptions, timeout: Duration) -> Result<Self, JoinError> {
        Self::start_and_wait(options, timeout, false).await
    }

    /// Asks the seeds for the settings of their cluster. A seed names them when it refuses other ones, so
    /// `options.settings` may be anything. This process does not stay a member.
    ///
    /// # Errors
    /// As for [`Self::join`]. Settings that this version does not know are a refusal.
    pub async fn ask_settings(
        options: MemberOptions,
        timeout: Duration,
    ) -> Result<ClusterSettings, JoinError> {
        let guess = options.settings.clone();
        let error = match Self::start_and_wait(options, timeout, true).await {
            Ok(member) => {
                member.shutdown(Goodbye::Leave).await;
                return Ok(guess);
            }
            Err(error) => error,
        };
        match &error {
            JoinError::Stopped(Fatal::Refused(FatalReason::TermsRefused { differences, .. })) => {
                guess.with_differences(differences).ok_or(error)
            }
            _ => Err(error),
        }
    }

    async fn start_and_wait(
        options: MemberOptions,
        timeout: Duration,
        expects_refusal: bool,
    ) -> Result<Self, JoinError> {
        let seeds = options.seeds.clone();
        let timed_out = |reason: String| JoinError::TimedOut { seeds, reason };
        let mut deadline = std::pin::pin!(tokio::time::sleep(timeout));
        let member = tokio::select! {
            member = Self::start_with(options, None, expects_refusal) => member?,
            () = &mut deadline => return Err(timed_out("host names are still being resolved".to_owned())),
        };
        let mut readiness = member.readiness();
        // The channel also closes when the member fails, and `fatal` then has the reason.
        let is_ready = async { readiness.wait_for(Readiness::is_ready).await.is_ok() };
        let error = tokio::select! {
            true = is_ready => return Ok(member),
            fatal = member.fatal() => fatal.into(),
            () = deadline => timed_out(match &*member.readiness().borrow() {
                Readiness::NotReady { reason } => reason.clone(),
                Readiness::Ready => "it came too late".to_owned(),
            }),
        };
        member.shutdown(Goodbye::Vanish).await;
        Err(error)
    }
}
