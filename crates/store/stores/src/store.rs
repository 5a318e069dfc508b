//! The operations on a store of any kind.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use http::{HeaderMap, HeaderValue, StatusCode};

use crate::client::Client;
use crate::error::StoreError;
use crate::listing::{Listing, Spool};
use crate::path::StorePath;
use crate::s3::{S3, S3Options};
use crate::value::{Fingerprint, Upload, Value};
use crate::{command, webdav};

/// The collection or bucket of the marker. Listings leave it out, and clients must not reach it.
pub const MARKER_DIRECTORY: &str = "ringway-marker";
/// Where a store keeps its last copies of an evicted store's values.
pub const EVICTED_DIRECTORY: &str = "/ringway-marker/evicted";
/// A longer value is no marker.
const MARKER_BYTES_MAX: u64 = 1_024;

/// How a store is listed, and how it gets its containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreKind {
    /// By `PROPFIND` and `MKCOL`.
    WebDav,
    /// By signed requests of the S3 API.
    S3(S3Options),
    /// By this shell command, which prints each path on a line. The store needs `GET`, `PUT` and `DELETE`, and no containers.
    Command(OsString),
}

/// The options of a [`Store`].
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// Where the store takes requests in plain HTTP/1.1.
    pub address: SocketAddr,
    /// Its kind.
    pub kind: StoreKind,
    /// The `Authorization` of each request, unless the kind signs them.
    pub authorization: Option<HeaderValue>,
    /// Longest time without progress of a request or a listing.
    pub timeout: Duration,
    /// Where listings have their temporary files.
    pub directory: PathBuf,
}

/// One store. It takes any number of operations at a time.
#[derive(Debug)]
pub struct Store {
    client: Client,
    options: StoreOptions,
}

impl Store {
    /// Opens no connection yet.
    #[must_use]
    pub fn new(options: StoreOptions) -> Self {
        Self { client: Client::new(options.address, options.authorization.clone(), options.timeout), options }
    }

    /// Lists a path and all below it, with their collections or buckets. Returns when the listing is complete.
    ///
    /// # Errors
    /// Some path may be missing.
    pub async fn list(&self, within: &StorePath) -> Result<Listing, StoreError> {
        let mut spool = Spool::new(&self.options.directory);
        match &self.options.kind {
            StoreKind::WebDav => webdav::list(&self.client, within, &mut spool).await?,
            StoreKind::S3(options) => self.s3(options).list(within, &mut spool).await?,
            StoreKind::Command(text) => command::list(text, within, &mut spool, self.options.timeout).await?,
        }
        Ok(spool.finish())
    }

    /// Whether listings lack each name that begins with a dot. No move would find such a value. The store needs its marker.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn hides_dot_names(&self) -> Result<bool, StoreError> {
        match &self.options.kind {
            StoreKind::WebDav => webdav::hides_dot_names(&self.client).await,
            StoreKind::S3(_) | StoreKind::Command(_) => Ok(false),
        }
    }

    /// The S3 object that would have others below its name, if this path were an object. MinIO lists no such inner object.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn outer_object(&self, path: &StorePath) -> Result<Option<StorePath>, StoreError> {
        let StoreKind::S3(options) = &self.options.kind else { return Ok(None) };
        match self.s3(options).outer_object(path).await {
            // The store takes no such name at all.
            Err(StoreError::Status { status: StatusCode::BAD_REQUEST, .. }) => Ok(None),
            result => result,
        }
    }

    /// Lets each read of an [outer object](Self::outer_object)'s bucket fail, until that object is forgotten.
    ///
    /// # Errors
    /// The store may lack the note.
    pub async fn note_outer_object(&self, outer: &StorePath) -> Result<(), StoreError> {
        let StoreKind::S3(options) = &self.options.kind else { return Ok(()) };
        self.s3(options).note_outer_object(outer).await
    }

    /// Removes the note of an outer object, after [`StoreError::Revealed`].
    ///
    /// # Errors
    /// The store may still have the note.
    pub async fn forget_outer_object(&self, outer: &StorePath) -> Result<(), StoreError> {
        let StoreKind::S3(options) = &self.options.kind else { return Ok(()) };
        self.s3(options).forget_outer_object(outer).await
    }

    /// Copies a value to the same path below [`EVICTED_DIRECTORY`], where clients and moves do not find it.
    ///
    /// # Errors
    /// The store may lack the copy.
    pub async fn set_aside(&self, path: &StorePath) -> Result<(), StoreError> {
        let Some(value) = self.fetch(path).await? else { return Ok(()) };
        let aside = StorePath::new(&[EVICTED_DIRECTORY.as_bytes(), path.as_bytes()].concat());
        self.write(&aside, value).await.map(drop)
    }

    /// Begins to read a value. `None` if the store has none at this path.
    ///
    /// # Errors
    /// The store has failed, or a copy would lack a part of the value.
    pub async fn read(&self, path: &StorePath) -> Result<Option<Value>, StoreError> {
        match &self.options.kind {
            StoreKind::WebDav => webdav::read(&self.client, path).await,
            StoreKind::S3(options) => self.s3(options).read(path).await,
            StoreKind::Command(_) => command::read(&self.client, path).await,
        }
    }

    /// Writes a value with its collections or its bucket, and reads it back.
    ///
    /// # Errors
    /// The store may have the value, a part of it, or the former one.
    pub async fn write(&self, path: &StorePath, value: Value) -> Result<Fingerprint, StoreError> {
        let Value { mut headers, length, chunks } = value;
        let mut upload = Upload::new(chunks);
        match &self.options.kind {
            StoreKind::WebDav => {
                webdav::write(&self.client, path, &mut headers, (&mut upload, length)).await?
            }
            StoreKind::S3(options) => {
                self.s3(options).write(path, &mut headers, (&mut upload, length)).await?
            }
            StoreKind::Command(_) => {
                command::write(&self.client, path, &headers, (&mut upload, length)).await?
            }
        }
        let sent = upload.finish().await.map_err(|error| StoreError::Incomplete(path.clone(), error))?;
        self.verify(path, &headers, sent).await?;
        Ok(sent)
    }

    /// What WebDAV has under this name. The result ends with `/` exactly if it is a collection.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn find(&self, path: &StorePath) -> Result<Option<StorePath>, StoreError> {
        webdav::find(&self.client, path).await
    }

    /// Creates the collections of WebDAV that a path lies in.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn create_collections(&self, path: &StorePath) -> Result<(), StoreError> {
        webdav::create_collections(&self.client, path).await
    }

    /// Deletes a value, or a collection or bucket without values. A path that does not exist is no failure. No client may
    /// write below the path meanwhile, and the store must have no name that its listings hide.
    ///
    /// # Errors
    /// The path may still exist.
    pub async fn delete(&self, path: &StorePath) -> Result<(), StoreError> {
        match &self.options.kind {
            StoreKind::WebDav => webdav::delete(&self.client, path, &self.options.directory).await,
            StoreKind::S3(options) => self.s3(options).delete(path).await,
            StoreKind::Command(_) => command::delete(&self.client, path).await,
        }
    }

    /// The text of the marker. `None` if the store has none.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn read_marker(&self) -> Result<Option<String>, StoreError> {
        let path = marker_path();
        let Some(value) = self.fetch(&path).await? else { return Ok(None) };
        if value.length > MARKER_BYTES_MAX {
            return Err(StoreError::Altered(path, "length".to_owned()));
        }
        let chunks: Vec<_> = value.chunks.try_collect().await.map_err(StoreError::NoResponse)?;
        Ok(Some(String::from_utf8_lossy(&chunks.concat()).into_owned()))
    }

    /// Replaces the marker.
    ///
    /// # Errors
    /// Like [`Self::write`].
    pub async fn write_marker(&self, text: &str) -> Result<(), StoreError> {
        self.write(&marker_path(), Value::of_bytes(text.to_owned())).await.map(drop)
    }

    /// Like [`Self::read`], without the requests that look for what no copy carries.
    async fn fetch(&self, path: &StorePath) -> Result<Option<Value>, StoreError> {
        match &self.options.kind {
            StoreKind::WebDav => webdav::fetch(&self.client, path).await,
            StoreKind::S3(options) => self.s3(options).fetch(path).await,
            StoreKind::Command(_) => command::read(&self.client, path).await,
        }
    }

    async fn verify(
        &self,
        path: &StorePath,
        headers: &HeaderMap,
        sent: Fingerprint,
    ) -> Result<(), StoreError> {
        let altered = |what: &str| StoreError::Altered(path.clone(), what.to_owned());
        let stored = self.fetch(path).await?.ok_or_else(|| altered("path"))?;
        if let Some(name) =
            headers.keys().find(|name| stored.headers.get_all(*name) != headers.get_all(*name))
        {
            return Err(altered(name.as_str()));
        }
        if stored.fingerprint().await.map_err(StoreError::NoResponse)? != sent {
            return Err(altered("bytes"));
        }
        Ok(())
    }

    fn s3<'s>(&'s self, options: &'s S3Options) -> S3<'s> {
        S3 { client: &self.client, options, directory: &self.options.directory }
    }
}

/// The name begins with a dot, so that the marker shows whether listings have such names.
pub(crate) fn marker_path() -> StorePath {
    StorePath::new(format!("{MARKER_DIRECTORY}/.id").as_bytes())
}
