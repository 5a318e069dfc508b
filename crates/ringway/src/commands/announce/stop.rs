//! The end of a companion: `--leave`, the word to the proxies, and the end of the server.

use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use ringway_companion::StoreCompanion;
use ringway_control::{CompanionCommand, OrderPhase, servers};
use ringway_member::Goodbye;
use tokio::time::{Instant, sleep, timeout};

use super::{AnnounceArgs, Companion, ORDER_INTERVAL, end_of, exit_code, own_phase};
use crate::exit::Failure;
use crate::process::{StopSignals, service_manager};

impl Companion<'_> {
    /// Tells the proxies, and then ends the server. Returns the companion's exit code.
    pub(super) async fn stop(
        mut self,
        end: &Result<Option<ExitStatus>, Failure>,
        signals: &mut StopSignals,
    ) -> ExitCode {
        let AnnounceArgs { grace, stop_timeout, leave, .. } = *self.args;
        let is_planned = matches!(end, Ok(None)) && self.is_announced;
        let leave_time = if leave { grace + self.args.store.leave_timeout } else { Duration::ZERO };
        service_manager::stopping(leave_time + grace + 2 * stop_timeout);
        let mut code = ExitCode::SUCCESS;
        let mut child = self.child.take();
        if is_planned && leave {
            let left = tokio::select! {
                result = self.leave() => result,
                _ = end_of(&mut child) => Err("the backend has ended"),
                _ = self.member.fatal() => Err("this companion has failed or was replaced"),
                _ = signals.next() => Err("another signal has arrived"),
            };
            if let Err(cause) = left
                && self.store.is_some()
            {
                tracing::error!(
                    cause,
                    "the store is not empty; requests for its keys fail until it starts again"
                );
                code = ExitCode::FAILURE;
            }
        }
        self.member.handle().companion(CompanionCommand::Stop).await;
        if is_planned {
            let _ = timeout(grace, signals.next()).await;
        }
        if let Some(store) = self.store.take() {
            store.stop(if is_planned { stop_timeout } else { Duration::ZERO }).await;
        }
        let mut status = None;
        if let Some(child) = child
            && !matches!(end, Ok(Some(_)))
        {
            status = child.stop(timeout(stop_timeout, signals.next())).await;
        }
        self.member.shutdown(Goodbye::Leave).await;
        tracing::info!("stopped");
        status.filter(|status| !status.success()).map_or(code, exit_code)
    }

    /// Drains the server. *Errors*: its store has not become empty.
    async fn leave(&self) -> Result<(), &'static str> {
        self.member.handle().companion(CompanionCommand::Leave).await;
        sleep(self.args.grace.max(ORDER_INTERVAL)).await;
        match &self.store {
            Some(store) => self.wait_until_empty(store).await,
            None if own_phase(&self.member, &self.server.id) == OrderPhase::Active => {
                tracing::warn!("the drain was taken back: this backend keeps its keys");
                Ok(())
            }
            None => Ok(()),
        }
    }

    async fn wait_until_empty(&self, store: &StoreCompanion) -> Result<(), &'static str> {
        let deadline = Instant::now() + self.args.store.leave_timeout;
        while !store.is_empty() {
            let view = self.member.view();
            let mut heirs = servers::heirs(view.servers.as_deref().unwrap_or_default(), &self.server);
            if !heirs.any(|heir| heir.has_companion() && !heir.record.is_stopped) {
                // Stores that stop together keep their keys, and so are listed while they are stopped.
                self.member.handle().companion(CompanionCommand::Stay).await;
                sleep(ORDER_INTERVAL).await;
                return Err("no active store is left to take the values");
            }
            if own_phase(&self.member, &self.server.id) == OrderPhase::Active {
                return Err("the drain was taken back");
            }
            if Instant::now() >= deadline {
                return Err("--leave-timeout has passed");
            }
            sleep(ORDER_INTERVAL).await;
        }
        Ok(())
    }
}
