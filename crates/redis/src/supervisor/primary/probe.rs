//! A question that is repeated at one address. It runs in a task of its own, so a silent address delays no other.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::supervisor::connection::Connection;

/// An inspection waits this long for a reply. A later reply counts in a later inspection.
const REPLY_WAIT_MAX: Duration = Duration::from_millis(250);

pub(super) struct Probe<T> {
    connection: Option<Connection>,
    /// At most one task, which has the connection meanwhile.
    asking: JoinSet<Result<(Connection, T), String>>,
    /// The last result. `None` before the first one.
    result: Option<Result<T, String>>,
}

impl<T> Default for Probe<T> {
    fn default() -> Self {
        Self { connection: None, asking: JoinSet::new(), result: None }
    }
}

impl<T: Send + 'static> Probe<T> {
    /// Asks again, unless the last question is still open. Waits for the first result without a limit of its own.
    pub(super) async fn repeat<F>(&mut self, ask: impl FnOnce(Option<Connection>) -> F)
    where
        F: Future<Output = Result<(Connection, T), String>> + Send + 'static,
    {
        let mut ended = self.asking.try_join_next();
        if ended.is_none() && self.asking.is_empty() {
            self.asking.spawn(ask(self.connection.take()));
            ended = match self.result {
                None => self.asking.join_next().await,
                Some(_) => timeout(REPLY_WAIT_MAX, self.asking.join_next()).await.unwrap_or(None),
            };
        }
        let Some(ended) = ended else { return };
        self.result =
            Some(ended.unwrap_or_else(|error| Err(error.to_string())).map(|(connection, reply)| {
                self.connection = Some(connection);
                reply
            }));
    }

    pub(super) fn result(&self) -> Result<&T, &str> {
        self.result
            .as_ref()
            .map_or(Err("it has not been asked yet"), |it| it.as_ref().map_err(String::as_str))
    }
}
