//! What an S3 server may keep that no copy carries. A read fails for it, so its bucket stays where it is.

use http::header::ETAG;
use http::{HeaderMap, Method, StatusCode};
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_128;

use super::{S3, bucket_of, is_bucket, parse};
use crate::client::Response;
use crate::error::StoreError;
use crate::path::StorePath;
use crate::store::MARKER_DIRECTORY;

/// The settings of a bucket that no copy carries: the query, a word that the response has if the setting is in use, and its
/// name in messages.
const BUCKET_SETTINGS: [(&str, &str, &str); 10] = [
    ("versioning", "<Status>", "versions"),
    ("object-lock", "<ObjectLockEnabled>", "locks"),
    ("policy", "Statement", "policy"),
    ("lifecycle", "<Rule>", "lifecycle rules"),
    ("cors", "<CORSRule>", "CORS rules"),
    ("tagging", "<Tag>", "tags"),
    ("encryption", "<SSEAlgorithm>", "default encryption"),
    ("notification", "<Event>", "notifications"),
    ("replication", "<Rule>", "replication rules"),
    ("website", "<WebsiteConfiguration", "website"),
];
/// The headers of an object that has more than a copy carries, each with its name in messages.
const OBJECT_SETTINGS: [(&str, &str); 3] = [
    ("x-amz-tagging-count", "tags"),
    ("x-amz-object-lock-mode", "lock"),
    ("x-amz-object-lock-legal-hold", "lock"),
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Acl {
    owner: Option<Account>,
    access_control_list: Option<Grants>,
}

#[derive(Deserialize)]
struct Grants {
    #[serde(rename = "Grant", default)]
    all: Vec<Grant>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Grant {
    grantee: Account,
}

#[derive(Default, Deserialize, PartialEq, Eq)]
#[serde(default)]
struct Account {
    #[serde(rename = "ID")]
    id: String,
    /// Names a group, such as all users.
    #[serde(rename = "URI")]
    uri: String,
}

pub(super) fn check_object(path: &StorePath, headers: &HeaderMap) -> Result<(), StoreError> {
    for (header, what) in OBJECT_SETTINGS {
        if headers.get(header).is_some_and(|value| value != "0" && value != "OFF") {
            return Err(StoreError::Uncopyable(path.clone(), what));
        }
    }
    Ok(())
}

impl S3<'_> {
    pub(crate) async fn outer_object(&self, object: &StorePath) -> Result<Option<StorePath>, StoreError> {
        for folder in object.collections().skip(1) {
            let name = StorePath::new(folder.as_bytes().strip_suffix(b"/").unwrap_or_default());
            if self.is_object(&name).await? {
                return Ok(Some(name));
            }
        }
        if is_bucket(object) || object.has_final_slash() {
            return Ok(None);
        }
        let below = self.page(&object.with_final_slash(), None, "1").await?;
        Ok(below.is_some_and(|page| !page.is_last_and_empty()).then(|| object.clone()))
    }

    pub(crate) async fn note_outer_object(&self, outer: &StorePath) -> Result<(), StoreError> {
        let head = self.signed(Method::PUT, &note_of(outer), &[], &HeaderMap::new())?;
        self.client.send(head, outer.as_bytes().to_vec()).await?.expect_success().await
    }

    pub(crate) async fn forget_outer_object(&self, outer: &StorePath) -> Result<(), StoreError> {
        self.send(Method::DELETE, &note_of(outer), &[]).await?.expect_deletion().await
    }

    pub(super) async fn check_bucket(&self, bucket: &StorePath) -> Result<(), StoreError> {
        for (query, sign, what) in BUCKET_SETTINGS {
            let Some(response) = self.setting(bucket, query).await? else { continue };
            let text = String::from_utf8_lossy(&response.bytes().await?).into_owned();
            // A server that does not know the query lists the bucket, whose keys may have any word.
            if text.contains(sign) && !text.contains("<ListBucketResult") {
                return Err(StoreError::Uncopyable(bucket.clone(), what));
            }
        }
        self.check_notes(bucket).await
    }

    /// Only the owners of an object and of its bucket may have rights.
    pub(super) async fn check_acl(&self, path: &StorePath) -> Result<(), StoreError> {
        let Some(Acl { owner, access_control_list: Some(mut grants) }) = self.acl(path).await? else {
            return Ok(());
        };
        let owner = owner.unwrap_or_default();
        grants.all.retain(|grant| grant.grantee != owner);
        if grants.all.is_empty() {
            return Ok(());
        }
        let bucket_owner = self.acl(&bucket_of(path)).await?.and_then(|acl| acl.owner).unwrap_or_default();
        if grants.all.iter().all(|grant| grant.grantee == bucket_owner) {
            return Ok(());
        }
        Err(StoreError::Uncopyable(path.clone(), "ACL"))
    }

    async fn check_notes(&self, bucket: &StorePath) -> Result<(), StoreError> {
        let folder = notes_of(bucket);
        let Some(page) = self.page(&folder, None, "1").await? else { return Ok(()) };
        let Some(note) = page.contents.first() else { return Ok(()) };
        let note = page.path_of(&bucket_of(&folder), &note.key);
        let outer = StorePath::new(&self.send(Method::GET, &note, &[]).await?.success()?.bytes().await?);
        Err(if self.is_object(&outer).await? {
            StoreError::Nested(outer)
        } else {
            StoreError::Revealed(outer)
        })
    }

    async fn acl(&self, path: &StorePath) -> Result<Option<Acl>, StoreError> {
        match self.setting(path, "acl").await? {
            // A server that does not know the query sends the object, which has an `ETag`.
            Some(response) if !response.headers.contains_key(ETAG) => parse(response).await.map(Some),
            _ => Ok(None),
        }
    }

    /// `None` if the path or the server has no such setting.
    async fn setting(&self, path: &StorePath, name: &str) -> Result<Option<Response>, StoreError> {
        let response = self.send(Method::GET, path, &[(name, "")]).await?;
        if [StatusCode::NOT_IMPLEMENTED, StatusCode::METHOD_NOT_ALLOWED].contains(&response.status) {
            return Ok(None);
        }
        response.found().await
    }
}

/// A note is an object in the marker's bucket. Its name is a hash, because servers limit the length of a name.
fn note_of(outer: &StorePath) -> StorePath {
    StorePath::from_encoded(&format!("{}{:032x}", notes_of(&bucket_of(outer)), xxh3_128(outer.as_bytes())))
}

/// The folder of a bucket's notes.
fn notes_of(bucket: &StorePath) -> StorePath {
    StorePath::from_encoded(&format!("{MARKER_DIRECTORY}/nested{}", bucket.with_final_slash()))
}
