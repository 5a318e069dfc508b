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
use ringway_table::file::{Doubt, read_rows, read_rows_with_doubts, write_rows};
use ringway_table::row_move::WriteOutcome;
use ringway_table::{Target, Version, shown};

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
}

struct StoredValue {
    /// `None`: there is no value.
    tag: Option<HeaderValue>,
    version: Version,
    rows: Vec<(String, String)>,
    text: Bytes,
}

impl StoreRows {
    pub(super) fn new(url: &HttpUrl, tls: &ClientTls, part: Part) -> Self {
        let mut url = url.clone();
        if part == Part::Registry {
            url.path.push_str(REGISTRY_ENDING);
        }
        Self { connection: HttpConnection::new(url.endpoint.clone(), tls.clone()), url, last: None }
    }

    pub(super) async fn read_all(
        &mut self,
        pools: &BTreeSet<String>,
        mut add: impl FnMut(&[u8], &[u8]),
    ) -> Result<Version, String> {
        let value = self.read_value(pools).await?;
        value.rows.iter().for_each(|(key, text)| add(key.as_bytes(), text.as_bytes()));
        Ok(value.version)
    }

    pub(super) async fn read(
        &mut self,
        pools: &BTreeSet<String>,
        key: &str,
    ) -> Result<(Option<String>, Version), String> {
        let value = self.read_value(pools).await?;
        let text = position(&value.rows, key).map(|at| value.rows[at].1.clone());
        Ok((text, self.last.insert((value, pools.clone())).0.version))
    }

    pub(super) async fn write(
        &mut self,
        key: &str,
        text: Option<&str>,
        version: Version,
    ) -> Result<WriteOutcome, WriteError> {
        let last = self.last.take().filter(|(last, _)| last.version == version);
        let Some((StoredValue { tag, mut rows, text: before, .. }, pools)) = last else {
            return Ok(WriteOutcome::Conflict);
        };
        change_row(&mut rows, key, text);
        let body = rewrite(&before, &rows, &pools).map_err(|problem| WriteError {
            problem: format!("the value {} is not rewritten: {problem}", self.url.path),
            is_refused: true,
        })?;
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

    async fn read_value(&mut self, pools: &BTreeSet<String>) -> Result<StoredValue, String> {
        let request = Request::get(&self.url.path).header(CONFIRMED.0, CONFIRMED.1);
        let response = self.send(request, Bytes::new()).await?;
        let mut rows = Vec::new();
        match response.status() {
            StatusCode::OK => {}
            // Any other 404 comes from a wrong path.
            StatusCode::NOT_FOUND if String::from_utf8_lossy(response.body()).contains("no_such_key") => {
                return Ok(StoredValue { tag: None, version: ABSENT, rows, text: Bytes::new() });
            }
            _ => return Err(self.refusal(&response)),
        }
        let version = self.version_of(&response)?;
        let read = read_rows(&response.body()[..], pools, |_, key, text| {
            rows.push((key.to_owned(), text.to_owned()));
            Ok(())
        });
        read.map_err(|problem| format!("the value {}: {problem}", self.url.path))?;
        Ok(StoredValue {
            tag: response.headers().get(ETAG).cloned(),
            version,
            rows,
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

/// The text of a value that had the text `before`. A doubtful reading must not become that of all proxies.
fn rewrite(before: &[u8], rows: &[(String, String)], pools: &BTreeSet<String>) -> Result<String, String> {
    let (text, mut hidden, mut doubt) = (write_rows(rows), None, None);
    let on_doubt = |found: Doubt| match found {
        Doubt { may_hide_row: true, .. } => hidden = hidden.take().or(Some(found)),
        Doubt { depends_on_pools: true, .. } => doubt = doubt.take().or(Some(found)),
        _ => {}
    };
    read_rows_with_doubts(before, pools, |_, _, _| Ok(()), on_doubt)
        .map_err(|problem| problem.to_string())?;
    if let Some(Doubt { line, cause, remedy, .. }) = hidden {
        return Err(format!("line {line}: {cause}; {remedy}"));
    }
    let Some(Doubt { line, cause, remedy, .. }) = doubt else { return Ok(text) };
    // A header like `acme,db` is a row for a proxy with the pool `db`, so it stays.
    let before = String::from_utf8_lossy(before);
    let header = before.trim_start_matches('\u{feff}').lines().nth(line - 1).unwrap_or_default();
    let names: Vec<_> = header.split([',', ';', '\t', ' ', '|']).filter(|name| !name.is_empty()).collect();
    let text = format!("{}\n{}", names.join(","), text.split_once('\n').unwrap_or_default().1);
    let (mut expected, mut is_same) = (rows.iter(), names.len() == 2);
    let read = read_rows(text.as_bytes(), pools, |_, key, target| {
        is_same &= expected.next().is_some_and(|row| (&*row.0, &*row.1) == (key, target));
        Ok(())
    });
    let is_same = is_same && read.is_ok() && expected.next().is_none();
    is_same.then_some(text).ok_or_else(|| format!("line {line}: {cause}; {remedy}"))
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
            rewrite(
                before.as_bytes(),
                &[("b".into(), "south".into())],
                &["north".into(), "south".into()].into(),
            )
        };
        assert_eq!(rewritten("tenant;pool\nb;north\n").unwrap(), "Key,Pool\nb,south\n");
        assert_eq!(rewritten("acme;db\nb;north\n").unwrap(), "acme,db\nb,south\n");
        assert!(rewritten("tenant,cell,home_cell\nb,db,north\n").unwrap_err().contains("not from `cell`"));
        for (before, cause) in [
            ("a west\ntenant,pool\nb,north\n", "line 1: `a west` is skipped as a title"),
            ("tenant,pool,note\nb,north,xa,west,y\n", "line 2: the row has more fields"),
            ("Database,prod\ntenant,pool\nb,north\n", "line 2: the row looks like a header"),
        ] {
            assert!(rewritten(before).unwrap_err().starts_with(cause), "{before:?}");
        }
    }
}
