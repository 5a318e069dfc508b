//! Follows a list at the members of a cluster, such as etcd or ZooKeeper: at one member until it fails, then at the next.

use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::listing::Reading;
use crate::retry::{Backoff, READ_INTERVAL_MIN};

/// Why following a member has ended.
pub(crate) enum FollowEnd {
    ReceiverGone,
    Problem(String),
}

impl From<String> for FollowEnd {
    fn from(problem: String) -> Self {
        Self::Problem(problem)
    }
}

/// A member of a cluster that knows the list.
pub(crate) trait Member {
    /// Sends the list, and sends it again whenever it changes. Sets `has_worked` after the first successful reading.
    /// Returns without an error when the list must be read from the beginning.
    fn follow(
        &mut self,
        readings: &mpsc::Sender<Reading>,
        has_worked: &mut bool,
    ) -> impl Future<Output = Result<(), FollowEnd>> + Send;
}

/// Follows the list until the receiver is dropped. Reports a problem only after every member has failed: the others of a
/// cluster go on while one restarts.
pub(crate) async fn follow_members<M: Member>(mut members: Vec<M>, readings: mpsc::Sender<Reading>) {
    let mut backoff = Backoff::default();
    // The last problem of every member since one of them worked. All are reported together, so that the message does not
    // change with every attempt.
    let mut problems = vec![None::<String>; members.len()];
    let mut failures_in_a_row = 0;
    for current in (0..members.len()).cycle() {
        let mut has_worked = false;
        let problem = loop {
            match members[current].follow(&readings, &mut has_worked).await {
                Ok(()) => sleep(READ_INTERVAL_MIN).await,
                Err(FollowEnd::ReceiverGone) => return,
                Err(FollowEnd::Problem(problem)) => break problem,
            }
        };
        if has_worked {
            // Older problems of the others are obsolete.
            problems.fill(None);
            (backoff, failures_in_a_row) = (Backoff::default(), 0);
        }
        failures_in_a_row += 1;
        problems[current] = Some(problem);
        if problems.iter().all(Option::is_some) {
            let reported: Vec<&str> = problems.iter().flatten().map(String::as_str).collect();
            if readings.send(Err(reported.join("; "))).await.is_err() {
                return;
            }
        }
        // Pauses grow only from round to round. Otherwise a member that works again would wait for its turn for minutes.
        let is_end_of_round = failures_in_a_row % members.len() == 0;
        let pause = if is_end_of_round { backoff.pause() } else { Backoff::default().pause() };
        sleep(pause).await;
    }
    // This point is reached only without members, which the configuration refuses.
    if readings.send(Err("no server is given".to_owned())).await.is_ok() {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::listing::Listing;

    /// A member that works from a given time on.
    struct Restarting {
        works_from: Instant,
    }

    impl Member for Restarting {
        async fn follow(
            &mut self,
            readings: &mpsc::Sender<Reading>,
            has_worked: &mut bool,
        ) -> Result<(), FollowEnd> {
            if Instant::now() < self.works_from {
                return Err(FollowEnd::Problem("refused".to_owned()));
            }
            *has_worked = true;
            readings.send(Ok(Listing::default())).await.map_err(|_| FollowEnd::ReceiverGone)?;
            std::future::pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recovered_service_registry_server_is_queried_again_within_35_seconds() {
        let start = Instant::now();
        let never = start + Duration::from_secs(86_400);
        let works_from = start + Duration::from_secs(600);
        let members = [never, works_from, never, never].map(|works_from| Restarting { works_from }).into();
        let (sender, mut readings) = mpsc::channel(1);
        tokio::spawn(follow_members(members, sender));
        assert_eq!(readings.recv().await, Some(Err(["refused"; 4].join("; "))), "once all have failed");
        while readings.recv().await.expect("a reading").is_err() {}
        let late = Instant::now() - works_from;
        assert!(late < Duration::from_secs(35), "{late:?}");
    }
}
