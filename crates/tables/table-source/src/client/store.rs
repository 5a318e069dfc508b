//! Rows as one value in ringway's store, with the text of a table's file. The version is the value's position in the log of
//! its partition, with which its entity tag begins.
//!
//! Changes are found by `HEAD` requests. A long poll would count as a slow answer of its node.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::request::Builder;
use http::{HeaderValue, Request, Response, StatusCode};
use ringway_backends::etcd::WriteError;
use ringway_backends::{ClientTls, HttpConnection};
use ringway_table::file::{DOUBTS_SHOWN_MAX, Doubt, RewriteRisk, read_rows_with_doubts, write_rows};
use ringway_table::row_move::WriteOutcome;
use ringway_table::{TableProblem, Target, Version, shown};

use super::{Part, REGISTRY_ENDING, WatchEnd};
use crate::options::HttpUrl;

/// Longer than a store takes to replace a primary, and shorter than a router holds a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// Largest value of a store in `claimed` ownership.
const VALUE_BYTES_MAX: usize = 4 << 20;
/// The version of a value that does not exist. Every value is newer.
pub(crate) const ABSENT: Version = Version(0, 1);
/// Makes the primary ask a majority of the owners before it answers.
const CONFIRMED: (&str, &str) = ("ringway-reads", "confirmed");

pub(super) struct StoreRows {
    connection: HttpConnection,
    url: HttpUrl,
    /// The value that [`Self::read`] has found, and the pools that it knew.
    last: Option<(StoredValue, BTreeSet<String>)>,
    /// The doubts about the value that [`Self::read_all`] has found.
    pub(super) doubts: Vec<Doubt>,
}

struct StoredValue {
    /// `None`: there is no value.
    tag: Option<HeaderValue>,
    version: Version,
    reading: Reading,
    text: Bytes,
}

/// The rows of a value, and the first doubts about them.
#[derive(Default)]
struct Reading {
    rows: Vec<(String, String)>,
    doubts: Vec<Doubt>,
}

impl StoreRows {
    pub(super) fn new(url: &HttpUrl, tls: &ClientTls, part: Part) -> Self {
        let mut url = url.clone();
        if part == Part::Registry {
            url.path.push_str(REGISTRY_ENDING);
        }
        Self {
            connection: HttpConnection::new(url.endpoint.clone(), tls.clone()),
            url,
            last: None,
            doubts: Vec::new(),
        }
    }

    pub(super) async fn read_all(
        &mut self,
        pools: &BTreeSet<String>,
        mut add: impl FnMut(&[u8], &[u8]),
    ) -> Result<Version, String> {
        let value = self.read_value(pools).await?;
        value.reading.rows.iter().for_each(|(key, text)| add(key.as_bytes(), text.as_bytes()));
        self.doubts = value.reading.doubts;
        Ok(value.version)
    }

    pub(super) async fn read(
        &mut self,
        pools: &BTreeSet<String>,
        key: &str,
    ) -> Result<(Option<String>, Version), String> {
        let value = self.read_value(pools).await?;
        let rows = &value.reading.rows;
        let text = position(rows, key).map(|at| rows[at].1.clone());
        Ok((text, self.last.insert((value, pools.clone())).0.version))
    }

    pub(super) async fn write(
        &mut self,
        key: &str,
        text: Option<&str>,
        version: Version,
    ) -> Result<WriteOutcome, WriteError> {
        let last = self.last.take().filter(|(last, _)| last.version == version);
        let Some((StoredValue { tag, mut reading, text: before, .. }, pools)) = last else {
            return Ok(WriteOutcome::Conflict);
        };
        let needs_copy = reading.may_lose_text() && before != write_rows(&reading.rows).as_bytes();
        change_row(&mut reading.rows, key, text);
        let body = reading.rewrite(&pools).map_err(|problem| self.not_rewritten(&problem))?;
        if needs_copy {
            self.keep_copy(before, version).await.map_err(|problem| self.not_rewritten(&problem))?;
        }
        let request = Request::put(&self.url.path).header(CONTENT_TYPE, "text/csv; charset=utf-8");
        let request = match tag {
            Some(tag) => request.header(IF_MATCH, tag),
            None => request.header(IF_NONE_MATCH, "*"),
        };
        let response = self.send(request, body.into()).await?;
        match response.status() {
            StatusCode::PRECONDITION_FAILED => Ok(WriteOutcome::Conflict),
            status if status.is_success() => Ok(WriteOutcome::Written(self.version_of(&response)?)),
            status => {
                let is_refused = status.is_client_error() || status == StatusCode::INSUFFICIENT_STORAGE;
                Err(WriteError { problem: self.refusal(&response), is_refused })
            }
        }
    }

    pub(super) async fn watch(
        &mut self,
        after: Version,
        pause: impl Fn() -> Duration,
    ) -> Result<WatchEnd, String> {
        loop {
            tokio::time::sleep(pause()).await;
            let response = self.send(Request::head(&self.url.path), Bytes::new()).await?;
            let version = match response.status() {
                StatusCode::OK => self.version_of(&response)?,
                StatusCode::NOT_FOUND => ABSENT,
                _ => return Err(self.refusal(&response)),
            };
            if version != after {
                return Ok(WatchEnd::Outdated);
            }
        }
    }

    /// Saves a doubtful value, from which the operator can restore a misread row.
    async fn keep_copy(&mut self, text: Bytes, version: Version) -> Result<(), String> {
        let copy = format!("{}.before-{}", self.url.path, version.0);
        let response = self.send(Request::put(&copy), text).await?;
        if !response.status().is_success() {
            return Err(format!("its copy {copy} cannot be written: {}", self.refusal(&response)));
        }
        tracing::warn!(
            copy,
            "a table with doubtful lines is rewritten; compare it with its copy, then delete the copy"
        );
        Ok(())
    }

    fn not_rewritten(&self, problem: &str) -> WriteError {
        WriteError {
            problem: format!("the value {} is not rewritten: {problem}", self.url.path),
            is_refused: true,
        }
    }

    async fn read_value(&mut self, pools: &BTreeSet<String>) -> Result<StoredValue, String> {
        let request = Request::get(&self.url.path).header(CONFIRMED.0, CONFIRMED.1);
        let response = self.send(request, Bytes::new()).await?;
        match response.status() {
            StatusCode::OK => {}
            // Any other 404 comes from a wrong path.
            StatusCode::NOT_FOUND if String::from_utf8_lossy(response.body()).contains("no_such_key") => {
                return Ok(StoredValue {
                    tag: None,
                    version: ABSENT,
                    reading: Reading::default(),
                    text: Bytes::new(),
                });
            }
            _ => return Err(self.refusal(&response)),
        }
        let version = self.version_of(&response)?;
        let reading = Reading::of(response.body(), pools)
            .map_err(|problem| format!("the value {}: {problem}", self.url.path))?;
        Ok(StoredValue {
            tag: response.headers().get(ETAG).cloned(),
            version,
            reading,
            text: response.into_body(),
        })
    }

    async fn send(&mut self, request: Builder, body: Bytes) -> Result<Response<Bytes>, String> {
        let request = request.body(body).map_err(|error| error.to_string())?;
        self.connection.send(request, RESPONSE_TIMEOUT, VALUE_BYTES_MAX).await
    }

    /// The first part of an entity tag like `"000000000000012d-9555e8555c62dcfd"`.
    fn version_of(&self, response: &Response<Bytes>) -> Result<Version, String> {
        let tag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok()?.strip_prefix('"'));
        let parts = tag.and_then(|tag| tag.split_once('-')).filter(|(version, _)| version.len() == 16);
        let version = parts.and_then(|(version, _)| u64::from_str_radix(version, 16).ok());
        let problem =
            || format!("{} is no value in ringway's store: it has no entity tag with a version", self.url);
        version.map(|version| Version(version, 1)).ok_or_else(problem)
    }

    fn refusal(&self, response: &Response<Bytes>) -> String {
        format!("{} responds with {}: {}", self.url, response.status(), shown(response.body().trim_ascii()))
    }
}

/// The row of a key. Among several rows, that of a move counts.
fn position(rows: &[(String, String)], key: &str) -> Option<usize> {
    (0..rows.len()).filter(|at| rows[*at].0 == key).min_by_key(|at| !is_move(&rows[*at].1))
}

fn is_move(text: &str) -> bool {
    text.parse().ok().and_then(Target::into_move).is_some()
}

/// Writes or removes all rows of a key, of which a typed value can have several. A move changes only its own row,
/// because only the operator knows which row is right.
fn change_row(rows: &mut Vec<(String, String)>, key: &str, text: Option<&str>) {
    let at = position(rows, key);
    match (at, text) {
        (Some(at), Some(text)) if is_move(text) || is_move(&rows[at].1) => text.clone_into(&mut rows[at].1),
        _ => {
            rows.retain(|(row, _)| row != key);
            if let Some(text) = text {
                rows.insert(at.unwrap_or(rows.len()), (key.to_owned(), text.to_owned()));
            }
        }
    }
}

impl Reading {
    fn of(text: &[u8], pools: &BTreeSet<String>) -> Result<Self, TableProblem> {
        let (mut rows, mut doubts) = (Vec::new(), Vec::new());
        let on_row = |_, key: &str, target: &str| {
            rows.push((key.to_owned(), target.to_owned()));
            Ok(())
        };
        read_rows_with_doubts(text, pools, on_row, |doubt| {
            if doubts.len() < DOUBTS_SHOWN_MAX || doubts.iter().all(|kept: &Doubt| kept.risk != doubt.risk) {
                doubts.push(doubt);
            }
        })?;
        let Some(doubt) = doubts.iter().find(|it| it.risk == RewriteRisk::PoolColumn && !pools.is_empty())
        else {
            return Ok(Self { rows, doubts });
        };
        // This proxy may lack the pools of the more likely column, and all proxies must read the same column.
        let mut reading = Self::of(text, &BTreeSet::new())?;
        reading.doubts.push(Doubt::new(
            doubt.line,
            "two columns could have the pools".to_owned(),
            doubt.remedy,
        ));
        Ok(reading)
    }

    fn may_lose_text(&self) -> bool {
        self.doubts.iter().any(|doubt| !matches!(doubt.risk, RewriteRisk::Header(..)))
    }

    /// The text of the rows. It must keep each row that a proxy with other pools uses.
    fn rewrite(&self, pools: &BTreeSet<String>) -> Result<String, String> {
        let mut text = write_rows(&self.rows);
        for Doubt { line, cause, remedy, risk, .. } in &self.doubts {
            let keeps_rows = match risk {
                RewriteRisk::UnusedText | RewriteRisk::PoolColumn => true,
                RewriteRisk::Rows => false,
                RewriteRisk::Header(key, target) => {
                    let with_header =
                        write_rows(&[&[(key.clone(), target.clone())], &self.rows[..]].concat());
                    with_header.split_once('\n').unwrap_or_default().1.clone_into(&mut text);
                    Self::of(text.as_bytes(), pools).is_ok_and(|again| again.rows == self.rows)
                }
            };
            if !keeps_rows {
                return Err(format!("line {line}: {cause}; {remedy}"));
            }
        }
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remove_and_set_change_all_rows_of_a_key_and_a_move_only_its_own() {
        for (before, text, after) in [
            ("a,x;b,x;a,y;a,x", None, "b,x"),
            ("b,x;a,x;c,x;a,y", Some("z"), "b,x;a,z;c,x"),
            ("b,x", Some("z"), "b,x;a,z"),
            ("a,x;a,y", Some("hold x z 5 m"), "a,hold x z 5 m;a,y"),
            ("a,y;a,hold x z 5 m", Some("z"), "a,y;a,z"),
        ] {
            let rows = |text: &str| -> Vec<(String, String)> {
                text.split(';')
                    .filter_map(|row| row.split_once(','))
                    .map(|(a, b)| (a.into(), b.into()))
                    .collect()
            };
            let mut changed = rows(before);
            change_row(&mut changed, "a", text);
            assert_eq!(changed, rows(after), "{before}, {text:?}");
        }
    }

    #[test]
    fn proxy_that_lacks_a_pool_loses_no_row_when_it_rewrites_the_value() {
        let rewritten = |before: &str| {
            let pools = ["north".into(), "south".into()].into();
            let mut reading = Reading::of(before.as_bytes(), &pools).unwrap();
            change_row(&mut reading.rows, "b", Some("south"));
            reading.rewrite(&pools)
        };
        assert_eq!(rewritten("tenant;pool\nb;north\n").unwrap(), "Key,Pool\nb,south\n");
        assert_eq!(rewritten("acme;db\nb;north\n").unwrap(), "acme,db\nb,south\n");
        for (before, cause) in [
            ("a west\ntenant,pool\nb,north\n", "line 1: `a west` is skipped as a title"),
            ("Database,prod\ntenant,pool\nb,north\n", "line 2: the row looks like a header"),
        ] {
            assert!(rewritten(before).unwrap_err().starts_with(cause), "{before:?}");
        }
    }
}
