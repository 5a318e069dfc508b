//! Asks a directory for the keys that the workers do not know.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use ringway_backends::HttpConnection;
use ringway_proxy::{Directory, DirectoryQuestion, TableSource};
use ringway_table::{DirectoryAnswer, shown};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::TableStatus;
use crate::options::{DirectoryOptions, KEY};

/// Largest number of questions that the directory gets at the same time.
const CONNECTIONS_MAX: usize = 64;
/// Time without questions after which one that has failed is repeated.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Largest body of an answer that is read. An error page may be longer than the name of a pool.
const ANSWER_BYTES_MAX: usize = 64 << 10;
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A table whose rows are the answers of a directory. Its task ends with the last clone of its source.
#[derive(Debug, Clone)]
pub struct AskedTable {
    source: TableSource,
    asker: Arc<Asker>,
}

#[derive(Debug)]
struct Asker {
    table: String,
    options: DirectoryOptions,
    /// The names of all pools. Any other answer is wrong.
    pools: Mutex<Arc<BTreeSet<String>>>,
    idle: Mutex<Vec<HttpConnection>>,
    status: Mutex<TableStatus>,
    /// The key of the last question, if that has failed.
    failed_key: Mutex<Option<Vec<u8>>>,
}

impl AskedTable {
    /// Starts the task that asks. Call this inside a runtime.
    #[must_use]
    pub fn start(table: String, options: DirectoryOptions, pools: Arc<BTreeSet<String>>) -> Self {
        let (directory, questions) = Directory::new(options.limits, options.timeout);
        let asker = Arc::new(Asker {
            table,
            options,
            pools: Mutex::new(pools),
            idle: Mutex::default(),
            status: Mutex::default(),
            failed_key: Mutex::default(),
        });
        tokio::spawn(Arc::clone(&asker).run(questions));
        Self { source: TableSource::of_directory(directory), asker }
    }

    /// Applies the pools of a reload.
    pub fn set_pools(&self, pools: Arc<BTreeSet<String>>) {
        *lock(&self.asker.pools) = pools;
    }

    /// What the workers read.
    #[must_use]
    pub fn source(&self) -> &TableSource {
        &self.source
    }

    /// The numbers of questions, and the problem of the last one.
    #[must_use]
    pub fn status(&self) -> TableStatus {
        lock(&self.asker.status).clone()
    }
}

impl Asker {
    async fn run(self: Arc<Self>, mut questions: mpsc::Receiver<DirectoryQuestion>) {
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(place) = Arc::clone(&places).acquire_owned().await
            && let Some(question) = self.next_question(&mut questions).await
        {
            let asker = Arc::clone(&self);
            tokio::spawn(async move {
                asker.answer(question).await;
                drop(place);
            });
        }
    }

    /// While no request needs the directory, repeats the question that has failed. Otherwise a repair would go unnoticed.
    async fn next_question(
        &self,
        questions: &mut mpsc::Receiver<DirectoryQuestion>,
    ) -> Option<DirectoryQuestion> {
        let recheck = async {
            loop {
                sleep(RECHECK_INTERVAL).await;
                let Some(key) = lock(&self.failed_key).clone() else { continue };
                if let Ok(Ok(_)) = timeout(self.options.timeout, self.ask(&key)).await {
                    self.record(&key, None);
                }
            }
        };
        tokio::select! {
            question = questions.recv() => question,
            never = recheck => never,
        }
    }

    async fn answer(&self, question: DirectoryQuestion) {
        // Servers read these as another path, even if they are percent-encoded.
        if matches!(question.key(), b"" | b"." | b"..") {
            return question.answer(DirectoryAnswer::Unlisted);
        }
        let DirectoryOptions { url, timeout, .. } = &self.options;
        let answer = match Instant::now() < question.deadline() {
            true => timeout_at(question.deadline(), self.ask(question.key())).await.ok(),
            false => None,
        };
        let answer =
            answer.unwrap_or_else(|| Err(format!("{}: no response within {timeout:?}", url.endpoint)));
        self.record(question.key(), answer.as_ref().err());
        question.answer(answer.unwrap_or(DirectoryAnswer::Failed));
    }

    async fn ask(&self, key: &[u8]) -> Result<DirectoryAnswer, String> {
        let DirectoryOptions { url, tls, timeout, .. } = &self.options;
        let path = url.path.replace(KEY, &percent_encode(key, ENCODED).to_string());
        let request = Request::get(path).body(Bytes::new()).map_err(|error| error.to_string())?;
        let idle = lock(&self.idle).pop();
        let mut connection = idle.unwrap_or_else(|| HttpConnection::new(url.endpoint.clone(), tls.clone()));
        // The caller has the time limit.
        let response = connection.send(request, *timeout * 2, ANSWER_BYTES_MAX).await?;
        lock(&self.idle).push(connection);
        answer_of(&response, &lock(&self.pools)).map_err(|problem| format!("{} {problem}", url.endpoint))
    }

    fn record(&self, key: &[u8], problem: Option<&String>) {
        *lock(&self.failed_key) = problem.map(|_| key.to_vec());
        let mut status = lock(&self.status);
        status.questions += 1;
        status.failed_questions += u64::from(problem.is_some());
        let Some(problem) = problem else {
            (status.read_at, status.problem) = (Some(Instant::now().into_std()), None);
            return;
        };
        // The requests that fail meanwhile have lines of their own.
        if status.problem.replace(problem.clone()).is_none() {
            tracing::warn!(
                table = self.table,
                "the directory fails, and earlier responses stay in use: {problem}"
            );
        }
    }
}

fn answer_of(response: &Response<Bytes>, pools: &BTreeSet<String>) -> Result<DirectoryAnswer, String> {
    let body = response.body().trim_ascii();
    match response.status() {
        StatusCode::NOT_FOUND => Ok(DirectoryAnswer::Unlisted),
        StatusCode::OK => {
            match std::str::from_utf8(body).ok().and_then(|text| pools.get(text.trim_matches('"'))) {
                Some(name) => Ok(DirectoryAnswer::Pool(name.as_str().into())),
                None => Err(format!("responds with `{}`, which is no pool of this proxy", shown(body))),
            }
        }
        status => Err(format!("responds with {status}; only 200 and 404 are valid")),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pool_name_or_404_is_an_answer_of_a_directory() {
        let read = |status: u16, body: &'static str| {
            answer_of(
                &Response::builder().status(status).body(Bytes::from(body)).unwrap(),
                &["north".to_owned()].into(),
            )
        };
        for body in ["north", "north\r\n", "\"north\"\n"] {
            assert_eq!(read(200, body), Ok(DirectoryAnswer::Pool("north".into())));
        }
        assert_eq!(read(404, "no such user"), Ok(DirectoryAnswer::Unlisted));
        for (status, body) in
            [(200, ""), (200, "<html>"), (200, "{\"a\":1}"), (200, "Maintenance"), (302, ""), (500, "north")]
        {
            assert!(read(status, body).is_err(), "{status} {body}");
        }
    }
}
