//! A store whose paths a shell command prints, one on each line and not encoded, as `find . -type f` does.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use http::header::LOCATION;
use http::{HeaderMap, Method};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::client::{Client, Head};
use crate::error::StoreError;
use crate::listing::Spool;
use crate::path::StorePath;
use crate::store::marker_path;
use crate::value::{Upload, Value};

/// Longest line. Paths of Linux are no longer.
const LINE_BYTES_MAX: u64 = 4_096;

/// The command must print the marker. So one that lists another directory, or prints paths of another form, is noticed.
pub(crate) async fn list(
    command: &OsStr,
    within: &StorePath,
    spool: &mut Spool,
    pause_max: Duration,
) -> Result<(), StoreError> {
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(command).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = shell.spawn().map_err(StoreError::of_listing)?;
    let mut output = BufReader::new(child.stdout.take().expect("the output is piped"));
    let is_silent = |_| StoreError::Listing(format!("its command has printed nothing for {pause_max:?}"));
    let marker = marker_path();
    let mut has_marker = false;
    let mut line = Vec::new();
    loop {
        line.clear();
        let read = timeout(pause_max, (&mut output).take(LINE_BYTES_MAX).read_until(b'\n', &mut line)).await;
        match read.map_err(is_silent)?.map_err(StoreError::of_listing)? as u64 {
            0 => break,
            LINE_BYTES_MAX => {
                return Err(StoreError::Listing(format!(
                    "its command prints a line of {LINE_BYTES_MAX} bytes or more"
                )));
            }
            _ => {}
        }
        let text = line.strip_suffix(b"\n").unwrap_or(&line);
        let path = StorePath::new(text.strip_prefix(b"./").unwrap_or(text));
        has_marker |= path == marker;
        if !path.has_final_slash() && path.is_within(within) {
            spool.push(&path).await?;
        }
    }
    let status =
        timeout(pause_max, child.wait()).await.map_err(is_silent)?.map_err(StoreError::of_listing)?;
    if !status.success() {
        return Err(StoreError::Listing(format!("its command has ended with {status}")));
    }
    if !has_marker {
        return Err(StoreError::Listing(format!(
            "its command must print every path, and has not printed {marker}"
        )));
    }
    Ok(())
}

/// A directory is no value. Its path ends with `/`, or the store redirects to such a path.
pub(crate) async fn read(client: &Client, path: &StorePath) -> Result<Option<Value>, StoreError> {
    if path.has_final_slash() {
        return Ok(None);
    }
    let response = client.send(Head::new(Method::GET, path), "").await?;
    let location = response.headers.get(LOCATION).and_then(|value| value.to_str().ok());
    if response.status.is_redirection()
        && location.map(StorePath::from_reference) == Some(path.with_final_slash())
    {
        return Ok(None);
    }
    let response = response.found().await?;
    response.map(|response| Value::of_response(path, response, |_| false)).transpose()
}

pub(crate) async fn write(
    client: &Client,
    path: &StorePath,
    headers: &HeaderMap,
    (upload, length): (&mut Upload, u64),
) -> Result<(), StoreError> {
    let head = Head { headers: headers.clone(), ..Head::new(Method::PUT, path) };
    client.upload(head, upload, length).await?.expect_success().await
}

/// A file server deletes a directory with all its values, so only a value gets the request.
pub(crate) async fn delete(client: &Client, path: &StorePath) -> Result<(), StoreError> {
    if read(client, path).await?.is_none() {
        return Ok(());
    }
    client.send(Head::new(Method::DELETE, path), "").await?.expect_deletion().await
}
