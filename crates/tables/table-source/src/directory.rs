//! Asks a directory for the keys that the workers do not know.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{Request, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use ringway_backends::HttpConnection;
use ringway_proxy::{Directory, DirectoryQuestion, DirectoryRow, TableSource};
use ringway_table::{DirectoryAnswer, Key, shown};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::TableStatus;
use crate::options::{DirectoryOptions, KEY};

/// Largest number of questions that the directory gets at the same time.
const CONNECTIONS_MAX: usize = 64;
/// Time without questions after which one that has failed is repeated.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Largest number of questions of one kind that wait for a connection. The oldest are dropped.
const QUEUE_MAX: usize = 4_096;
/// A question is dropped if its requests have given up this long ago.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(10);
/// How long after `timeout` an answer is still taken, for later requests.
const LATE_TIME_MAX: Duration = Duration::from_secs(5);
/// Largest number of other known keys that are looked up before a 404 counts.
const WITNESSES_MAX: usize = 8;
/// How long a directory that has denied all of those keys is not asked for them again.
const CHECK_TIME: Duration = Duration::from_secs(1);
/// How long a directory that has denied all of those keys counts as failed, unless it names a pool.
const DENIAL_REPORTED_TIME: Duration = Duration::from_secs(60);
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
    evidence: Mutex<Evidence>,
    /// One 404 is checked at a time, and the result stands for all that came before.
    checking: tokio::sync::Mutex<()>,
}

/// What is known about whether the directory's 404 can be trusted.
#[derive(Debug, Default)]
struct Evidence {
    /// The last key for which it has named a pool, and when it was asked.
    confirmed: Option<(Key, Instant)>,
    /// When it last denied all keys that were looked up. `None` if it has named a pool since.
    denied: Option<Instant>,
    /// Number of checks so far.
    checks: usize,
}

/// The questions that wait for a connection.
///
/// The newest goes first. In the order of arrival, an overloaded directory would only answer requests that have given up.
#[derive(Debug, Default)]
struct Queue {
    /// Requests wait for these.
    urgent: VecDeque<DirectoryQuestion>,
    refreshes: VecDeque<DirectoryQuestion>,
}

impl Queue {
    fn push(&mut self, question: DirectoryQuestion) {
        let queue = if question.has_known_pool() { &mut self.refreshes } else { &mut self.urgent };
        let is_old = |oldest: &DirectoryQuestion| oldest.deadline().elapsed() > QUEUE_TIME_MAX;
        while queue.len() >= QUEUE_MAX || queue.front().is_some_and(is_old) {
            queue.pop_front();
        }
        queue.push_back(question);
    }

    fn pop(&mut self) -> Option<DirectoryQuestion> {
        self.urgent.pop_back().or_else(|| self.refreshes.pop_back())
    }

    fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.refreshes.is_empty()
    }
}

impl AskedTable {
    /// Starts the task that asks. Call this inside a runtime.
    #[must_use]
    pub fn start(table: String, options: DirectoryOptions, pools: Arc<BTreeSet<String>>) -> Self {
        let directory = Directory::new(options.limits, options.timeout);
        Self::start_with(table, options, pools, directory)
    }

    /// [`Self::start`] with the rows of another process. A key whose pool is gone is asked for again.
    #[must_use]
    pub fn start_with_rows(
        table: String,
        options: DirectoryOptions,
        pools: Arc<BTreeSet<String>>,
        mut rows: Vec<DirectoryRow>,
    ) -> Self {
        rows.retain(|row| pools.contains(&*row.pool));
        let directory = Directory::with_rows(rows, options.limits, options.timeout);
        Self::start_with(table, options, pools, directory)
    }

    /// [`Self::start`] for a table that replaces this one. With the same URL, it begins with the answers and the
    /// problem of this one.
    #[must_use]
    pub fn start_successor(&self, options: DirectoryOptions, pools: Arc<BTreeSet<String>>) -> Self {
        let table = self.asker.table.clone();
        let Some(directory) = self.source.directory().filter(|_| options.url == self.asker.options.url)
        else {
            return Self::start(table, options, pools);
        };
        let directory = directory.with_limits(options.limits, options.timeout);
        let successor = Self::start_with(table, options, pools, directory);
        *lock(&successor.asker.status) = self.status();
        lock(&successor.asker.failed_key).clone_from(&lock(&self.asker.failed_key));
        successor
    }

    fn start_with(
        table: String,
        options: DirectoryOptions,
        pools: Arc<BTreeSet<String>>,
        (directory, questions): (Directory, mpsc::Receiver<DirectoryQuestion>),
    ) -> Self {
        let asker = Arc::new(Asker {
            table,
            options,
            pools: Mutex::new(pools),
            idle: Mutex::default(),
            status: Mutex::default(),
            failed_key: Mutex::default(),
            evidence: Mutex::default(),
            checking: tokio::sync::Mutex::default(),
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
        let (places, mut queue) = (Arc::new(Semaphore::new(CONNECTIONS_MAX)), Queue::default());
        loop {
            tokio::select! {
                biased;
                Ok(place) = Arc::clone(&places).acquire_owned(), if !queue.is_empty() => {
                    let (asker, Some(question)) = (Arc::clone(&self), queue.pop()) else { continue };
                    tokio::spawn(async move {
                        asker.answer(question).await;
                        drop(place);
                    });
                }
                question = self.next_question(&mut questions) => match question {
                    Some(question) => queue.push(question),
                    None => return,
                },
            }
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
                if let Ok(Ok(answer)) = timeout(self.options.timeout, self.ask(&key)).await {
                    self.record(&key, Ok(&answer));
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
        let (DirectoryOptions { url, timeout: wait_max, .. }, key) = (&self.options, question.key().to_vec());
        let mut asking = pin!(self.ask(&key));
        let in_time = timeout(*wait_max, &mut asking).await.ok();
        let is_late = in_time.is_none();
        let mut answer = match in_time {
            Some(answer) => answer,
            None => {
                self.record(&key, Err(&format!("{}: no response within {wait_max:?}", url.endpoint)));
                asking.await
            }
        };
        if answer == Ok(DirectoryAnswer::Unlisted) {
            // The 404 may come from a fault that has just ended.
            let confirm = async {
                match self.has_other_key(&question).await? {
                    true => self.ask(&key).await,
                    false => Ok(DirectoryAnswer::Unlisted),
                }
            };
            let checked = timeout(*wait_max + LATE_TIME_MAX, confirm).await;
            answer =
                checked.unwrap_or_else(|_| Err(format!("{}: no response for a known key", url.endpoint)));
        }
        if !is_late {
            self.record(&key, answer.as_ref());
        }
        question.answer(answer.unwrap_or(DirectoryAnswer::Failed));
    }

    /// Checks that the directory still knows another key. An ingress without its service responds with 404 to everything.
    /// `false`: no other key is known.
    async fn has_other_key(&self, question: &DirectoryQuestion) -> Result<bool, String> {
        let denial =
            || Err(format!("{} responds with 404 for all keys that it has known", self.options.url.endpoint));
        let answered_at = Instant::now();
        let _one_at_a_time = self.checking.lock().await;
        let (confirmed, round) = {
            let mut evidence = lock(&self.evidence);
            if evidence.denied.is_some_and(|at| at.elapsed() < CHECK_TIME) {
                return denial();
            }
            if evidence.confirmed.as_ref().is_some_and(|(_, asked_at)| *asked_at >= answered_at) {
                return Ok(true);
            }
            evidence.checks += 1;
            (evidence.confirmed.clone().map(|(key, _)| key), evidence.checks)
        };
        let mut witnesses = question.other_known_keys(WITNESSES_MAX, round);
        if witnesses.is_empty() {
            return Ok(false);
        }
        // The last key with a pool is the most likely one to have it still.
        if let Some(key) =
            confirmed.filter(|key| **key != *question.key() && witnesses.len() == WITNESSES_MAX)
        {
            witnesses.retain(|witness| *witness != key);
            witnesses.insert(0, key);
            witnesses.truncate(WITNESSES_MAX);
        }
        for key in &witnesses {
            if self.ask(key).await? != DirectoryAnswer::Unlisted {
                return Ok(true);
            }
        }
        lock(&self.evidence).denied = Some(Instant::now());
        denial()
    }

    async fn ask(&self, key: &[u8]) -> Result<DirectoryAnswer, String> {
        let DirectoryOptions { url, tls, timeout, token, .. } = &self.options;
        let asked_at = Instant::now();
        let mut request = Request::get(url.path.replace(KEY, &percent_encode(key, ENCODED).to_string()));
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token.header());
        }
        let request = request.body(Bytes::new()).map_err(|error| error.to_string())?;
        let idle = lock(&self.idle).pop();
        let mut connection = idle.unwrap_or_else(|| HttpConnection::new(url.endpoint.clone(), tls.clone()));
        let response = connection.send(request, *timeout + LATE_TIME_MAX, ANSWER_BYTES_MAX).await?;
        lock(&self.idle).push(connection);
        let answer = answer_of(&response, &lock(&self.pools))
            .map_err(|problem| format!("{} {problem}", url.endpoint))?;
        if answer != DirectoryAnswer::Unlisted {
            let mut evidence = lock(&self.evidence);
            (evidence.confirmed, evidence.denied) = (Some((key.into(), asked_at)), None);
        }
        Ok(answer)
    }

    fn record(&self, key: &[u8], answer: Result<&DirectoryAnswer, &String>) {
        let mut status = lock(&self.status);
        status.questions += 1;
        status.failed_questions += u64::from(answer.is_err());
        let is_denying = || lock(&self.evidence).denied.is_some_and(|at| at.elapsed() < DENIAL_REPORTED_TIME);
        if answer == Ok(&DirectoryAnswer::Unlisted) && is_denying() {
            return;
        }
        *lock(&self.failed_key) = answer.is_err().then(|| key.to_vec());
        let Err(problem) = answer else {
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
        status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
            Err(format!("responds with {status}; write a valid `token` beside `ask`"))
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
