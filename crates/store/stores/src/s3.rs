//! An S3 server with path-style addresses. `/BUCKET` is a bucket, and every longer path is an object.

mod uncopyable;

use std::fmt;
use std::path::Path;

use http::header::{
    CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LANGUAGE, CONTENT_LENGTH, ETAG, EXPIRES, HeaderName,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::client::{Client, Head, Response};
use crate::error::StoreError;
use crate::listing::{Listing, Spool};
use crate::path::StorePath;
use crate::value::{Upload, Value};

/// A signature is valid for this long. A store checks it at the beginning of a request.
const SIGNATURE_SECONDS: u64 = 900;
/// Largest number of parts of one upload, by the S3 API.
const PARTS_MAX: u64 = 10_000;
/// The beginnings of the names of S3's own headers that a copy keeps.
const KEPT_HEADERS: [&str; 3] =
    ["x-amz-server-side-encryption", "x-amz-storage-class", "x-amz-website-redirect-location"];
/// The beginning of the names of an object's checksums.
const CHECKSUM: &str = "x-amz-checksum-";
/// No store has this bucket, and no policy names it. So only credentials for all buckets learn that it is missing.
const MISSING_BUCKET: &[u8] = b"5f0c9b7e2a41d863-missing/";

/// How requests to an S3 server are signed and split.
#[derive(Clone, PartialEq, Eq)]
pub struct S3Options {
    /// The id of the access key.
    pub access_key: String,
    /// The secret of the access key.
    pub secret_key: String,
    /// The region in the signature.
    pub region: String,
    /// A longer value is written in parts of this size. The S3 API allows 5 MiB to 5 GiB.
    pub part_bytes: u64,
}

pub(crate) struct S3<'s> {
    pub(crate) client: &'s Client,
    pub(crate) options: &'s S3Options,
    /// Where listings have their temporary files.
    pub(crate) directory: &'s Path,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BucketPage {
    buckets: Buckets,
    continuation_token: Option<String>,
}

#[derive(Deserialize)]
struct Buckets {
    #[serde(rename = "Bucket", default)]
    all: Vec<Bucket>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Bucket {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ObjectPage {
    #[serde(default)]
    contents: Vec<Object>,
    #[serde(default)]
    common_prefixes: Vec<CommonPrefix>,
    is_truncated: bool,
    next_continuation_token: Option<String>,
    /// Present if the server has encoded the keys, as it was asked to.
    encoding_type: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Object {
    key: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CommonPrefix {
    prefix: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NewUpload {
    upload_id: String,
}

#[derive(Deserialize)]
struct BatchDelete {
    #[serde(rename = "Object")]
    objects: Vec<Object>,
}

/// The keys in the body of a `DeleteObjects` request. `None` if it is no such document.
#[must_use]
pub fn keys_of_batch_delete(body: &[u8]) -> Option<Vec<String>> {
    let batch: BatchDelete = quick_xml::de::from_reader(body).ok()?;
    Some(batch.objects.into_iter().map(|object| object.key).collect())
}

impl S3<'_> {
    pub(crate) async fn list(&self, within: &StorePath, spool: &mut Spool) -> Result<(), StoreError> {
        if *within == StorePath::root() {
            self.list_buckets(spool).await?;
            self.require_all_buckets().await?;
        } else if self.exists(&bucket_of(within)).await? {
            spool.push(&bucket_of(within)).await?;
        }
        while let Some(bucket) = spool.next_container(is_bucket).await? {
            self.walk(&bucket.with_final_slash(), within, spool).await?;
        }
        Ok(())
    }

    /// Like [`Self::fetch`], but fails if a copy would lack something.
    pub(crate) async fn read(&self, path: &StorePath) -> Result<Option<Value>, StoreError> {
        let Some(value) = self.fetch(path).await? else { return Ok(None) };
        if is_bucket(path) {
            self.check_bucket(path).await?;
        }
        self.check_acl(path).await?;
        Ok(Some(value))
    }

    pub(crate) async fn fetch(&self, path: &StorePath) -> Result<Option<Value>, StoreError> {
        if is_bucket(path) {
            return Ok(self.exists(path).await?.then(|| Value::of_bytes("")));
        }
        let mut headers = HeaderMap::new();
        headers.insert("x-amz-checksum-mode", HeaderValue::from_static("ENABLED"));
        let head = self.signed(Method::GET, path, &[], &headers)?;
        let Some(mut response) = self.client.send(head, "").await?.found().await? else {
            return Ok(None);
        };
        // SeaweedFS responds for a folder as for an empty object.
        let is_empty = response.headers.get(CONTENT_LENGTH).is_some_and(|length| length == "0");
        if is_empty && !self.is_object(path).await? {
            return Ok(None);
        }
        uncopyable::check_object(path, &response.headers)?;
        // A checksum like `…-3` is that of three parts, and a copy has other parts.
        let has_checksum_of_parts = response
            .headers
            .iter()
            .any(|(name, value)| is_checksum(name) && value.as_bytes().contains(&b'-'));
        let is_kept = |name: &HeaderName| {
            [CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LANGUAGE, EXPIRES].contains(name)
                || KEPT_HEADERS.iter().any(|start| name.as_str().starts_with(start))
                || (is_checksum(name) && !has_checksum_of_parts)
        };
        // Only some servers name the default class.
        if response.headers.get("x-amz-storage-class").is_some_and(|class| class == "STANDARD") {
            response.headers.remove("x-amz-storage-class");
        }
        Value::of_response(path, response, is_kept).map(Some)
    }

    /// Takes the checksums out of the value's headers, because only some servers keep them.
    pub(crate) async fn write(
        &self,
        path: &StorePath,
        headers: &mut HeaderMap,
        (upload, length): (&mut Upload, u64),
    ) -> Result<(), StoreError> {
        let with_checksums = headers.clone();
        for name in with_checksums.keys().filter(|name| is_checksum(name)) {
            headers.remove(name);
        }
        self.create_bucket(&bucket_of(path)).await?;
        if is_bucket(path) {
            return Ok(());
        }
        if length > self.options.part_bytes {
            return self.write_in_parts(path, headers, upload, length).await;
        }
        let head = self.signed(Method::PUT, path, &[], &with_checksums)?;
        self.client.upload(head, upload, length).await?.expect_success().await
    }

    /// SeaweedFS deletes a bucket with all its objects, so only an empty one gets the request. rclone fails for a mere prefix.
    pub(crate) async fn delete(&self, path: &StorePath) -> Result<(), StoreError> {
        if !self.exists(path).await? {
            return Ok(());
        }
        if is_bucket(path) && self.list_folder(&path.with_final_slash()).await?.next().await?.is_some() {
            return Err(StoreError::NotEmpty(path.clone()));
        }
        self.send(Method::DELETE, path, &[]).await?.expect_deletion().await
    }

    /// SeaweedFS responds to the `HEAD` of an emptied folder as for an object, so a listing must confirm it.
    async fn is_object(&self, path: &StorePath) -> Result<bool, StoreError> {
        if !self.exists(path).await? {
            return Ok(false);
        }
        let Some(page) = self.page(path, None, "1").await? else { return Ok(false) };
        Ok(page.contents.iter().any(|object| page.path_of(&bucket_of(path), &object.key) == *path))
    }

    async fn list_folder(&self, folder: &StorePath) -> Result<Listing, StoreError> {
        let mut spool = Spool::new(self.directory);
        self.walk(folder, folder, &mut spool).await?;
        Ok(spool.finish())
    }

    /// Lists one folder at a time. In a listing of several, SeaweedFS 4.18 silently skips objects that follow emptied folders.
    async fn walk(&self, top: &StorePath, within: &StorePath, spool: &mut Spool) -> Result<(), StoreError> {
        let bucket = bucket_of(top);
        let mut folders = Spool::new(self.directory);
        folders.push(top).await?;
        while let Some(folder) = folders.next_container(|_| true).await? {
            let mut token = None;
            while let Some(page) = self.page(&folder, token.as_deref(), "1000").await? {
                for object in &page.contents {
                    let path = page.path_of(&bucket, &object.key);
                    if path.is_within(within) {
                        spool.push(&path).await?;
                    }
                }
                for CommonPrefix { prefix } in &page.common_prefixes {
                    let inner = page.path_of(&bucket, prefix);
                    if !inner.as_bytes().starts_with(folder.as_bytes()) || !inner.has_final_slash() {
                        return Err(StoreError::Listing(format!("it names {inner} as a folder of {folder}")));
                    }
                    if inner != folder {
                        folders.push(&inner).await?;
                    }
                }
                if !page.is_truncated {
                    break;
                }
                token = Some(next_token(token, page.next_continuation_token)?);
            }
        }
        Ok(())
    }

    /// A server lists only the buckets that the credentials have rights to, and says nothing of the others.
    async fn require_all_buckets(&self) -> Result<(), StoreError> {
        match self.page(&StorePath::new(MISSING_BUCKET), None, "1").await {
            Err(StoreError::Credentials(..)) => {
                Err(StoreError::of_listing("the credentials must have rights to all buckets"))
            }
            result => result.map(drop),
        }
    }

    async fn list_buckets(&self, spool: &mut Spool) -> Result<(), StoreError> {
        let mut token: Option<String> = None;
        loop {
            let query = Vec::from_iter(token.as_deref().map(|token| ("continuation-token", token)));
            let page: BucketPage =
                parse(self.send(Method::GET, &StorePath::root(), &query).await?.success()?).await?;
            for bucket in page.buckets.all {
                spool.push(&StorePath::new(bucket.name.as_bytes())).await?;
            }
            if page.continuation_token.as_ref().is_none_or(String::is_empty) {
                return Ok(());
            }
            token = Some(next_token(token, page.continuation_token)?);
        }
    }

    /// The objects and folders whose paths begin like `start`. `None` if the bucket does not exist.
    async fn page(
        &self,
        start: &StorePath,
        token: Option<&str>,
        count_max: &str,
    ) -> Result<Option<ObjectPage>, StoreError> {
        let bucket = bucket_of(start);
        let prefix = String::from_utf8_lossy(&start.as_bytes()[bucket.as_bytes().len() + 1..]);
        let mut query = Vec::from_iter(token.map(|token| ("continuation-token", token)));
        query.extend([
            ("delimiter", "/"),
            ("encoding-type", "url"),
            ("list-type", "2"),
            ("max-keys", count_max),
        ]);
        if !prefix.is_empty() {
            query.push(("prefix", &prefix));
        }
        let Some(response) = self.send(Method::GET, &bucket, &query).await?.found().await? else {
            return Ok(None);
        };
        parse(response).await.map(Some)
    }

    async fn exists(&self, path: &StorePath) -> Result<bool, StoreError> {
        let Some(response) = self.send(Method::HEAD, path, &[]).await?.found().await? else {
            return Ok(false);
        };
        response.bytes().await.map(|_| true)
    }

    async fn create_bucket(&self, bucket: &StorePath) -> Result<(), StoreError> {
        if self.exists(bucket).await? {
            return Ok(());
        }
        let response = self.send(Method::PUT, bucket, &[]).await?;
        // Another copy may just have created it.
        if response.status == StatusCode::CONFLICT {
            return Ok(());
        }
        response.expect_success().await
    }

    async fn write_in_parts(
        &self,
        path: &StorePath,
        headers: &HeaderMap,
        upload: &mut Upload,
        length: u64,
    ) -> Result<(), StoreError> {
        let head = self.signed(Method::POST, path, &[("uploads", "")], headers)?;
        let NewUpload { upload_id } = parse(self.client.send(head, "").await?.success()?).await?;
        let result = self.send_parts(path, &upload_id, upload, length).await;
        if result.is_err() {
            // The parts would keep their space. The first failure is the one to report.
            let _ = self.send(Method::DELETE, path, &[("uploadId", &upload_id)]).await;
        }
        result
    }

    /// The response to the completion may be 200 with an error. The check of the written value finds that.
    async fn send_parts(
        &self,
        path: &StorePath,
        id: &str,
        upload: &mut Upload,
        length: u64,
    ) -> Result<(), StoreError> {
        let part_bytes = self.options.part_bytes.max(length.div_ceil(PARTS_MAX));
        let mut parts = String::new();
        for at in 0..length.div_ceil(part_bytes) {
            let number = (at + 1).to_string();
            let head = self.signed(
                Method::PUT,
                path,
                &[("partNumber", &number), ("uploadId", id)],
                &HeaderMap::new(),
            )?;
            let response = self
                .client
                .upload(head, upload, part_bytes.min(length - at * part_bytes))
                .await?
                .success()?;
            let tag = response.headers.get(ETAG).and_then(|tag| tag.to_str().ok()).unwrap_or_default();
            let tag = quick_xml::escape::escape(tag);
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>");
            response.bytes().await?;
        }
        let head = self.signed(Method::POST, path, &[("uploadId", id)], &HeaderMap::new())?;
        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        self.client.send(head, body).await?.expect_success().await
    }

    async fn send(
        &self,
        method: Method,
        path: &StorePath,
        query: &[(&str, &str)],
    ) -> Result<Response, StoreError> {
        self.client.send(self.signed(method, path, query, &HeaderMap::new())?, "").await
    }

    /// A request with its signature in the query. `query` is in the order of its names.
    fn signed(
        &self,
        method: Method,
        path: &StorePath,
        query: &[(&str, &str)],
        headers: &HeaderMap,
    ) -> Result<Head, StoreError> {
        // A URL has no dot segments, so its signature would be that of another object.
        let url = format!("http://{}{path}", self.client.address()).parse::<url::Url>().ok();
        let url = url.filter(|url| url.path() == path.to_string());
        let url = url.ok_or_else(|| StoreError::Uncopyable(path.clone(), "dot segments"))?;
        let host = self.client.address().to_string();
        let mut signed_headers = vec![("host", host.as_str())];
        for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("x-amz-")) {
            let value = str::from_utf8(value.as_bytes());
            signed_headers
                .push((name.as_str(), value.map_err(|_| StoreError::Uncopyable(path.clone(), "metadata"))?));
        }
        signed_headers.sort_unstable();
        let signed_method = match method {
            Method::HEAD => rusty_s3::Method::Head,
            Method::GET => rusty_s3::Method::Get,
            Method::POST => rusty_s3::Method::Post,
            Method::PUT => rusty_s3::Method::Put,
            _ => rusty_s3::Method::Delete,
        };
        let S3Options { access_key, secret_key, region, .. } = self.options;
        let url = rusty_s3::signing::sign(
            &jiff::Timestamp::now(),
            signed_method,
            url,
            access_key,
            secret_key,
            None,
            region,
            SIGNATURE_SECONDS,
            query.iter().copied(),
            signed_headers.into_iter(),
        );
        Ok(Head {
            query: url.query().map(str::to_owned),
            headers: headers.clone(),
            ..Head::new(method, path)
        })
    }
}

impl ObjectPage {
    fn path_of(&self, bucket: &StorePath, key: &str) -> StorePath {
        match self.encoding_type {
            Some(_) => StorePath::from_encoded(&format!("{bucket}/{}", key.replace('+', " "))),
            None => StorePath::new(&[bucket.as_bytes(), b"/", key.as_bytes()].concat()),
        }
    }

    fn is_last_and_empty(&self) -> bool {
        self.contents.is_empty() && self.common_prefixes.is_empty() && !self.is_truncated
    }
}

/// Shows no secret.
impl fmt::Debug for S3Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Options").field("access_key", &self.access_key).finish_non_exhaustive()
    }
}

/// No object has an empty key, so servers take `/BUCKET/` for the bucket, too.
fn is_bucket(path: &StorePath) -> bool {
    path.with_final_slash().segments().count() == 2
}

fn is_checksum(name: &HeaderName) -> bool {
    name.as_str()
        .strip_prefix(CHECKSUM)
        .is_some_and(|rest| rest.starts_with("crc") || rest.starts_with("sha"))
}

fn bucket_of(path: &StorePath) -> StorePath {
    StorePath::new(path.segments().next().unwrap_or_default())
}

/// Fails for a token that would repeat the page, or end the listing early.
fn next_token(last: Option<String>, next: Option<String>) -> Result<String, StoreError> {
    match next {
        Some(next) if !next.is_empty() && last.as_ref() != Some(&next) => Ok(next),
        _ => Err(StoreError::of_listing("a page says that more follows, and has no new token")),
    }
}

async fn parse<T: DeserializeOwned>(response: Response) -> Result<T, StoreError> {
    quick_xml::de::from_reader(&response.bytes().await?[..]).map_err(StoreError::of_listing)
}
